//! `expire` and `persist`: set or remove the TTL of a key without sending its value.

use std::time::Duration;

use annulus_client::{Error, MayHaveApplied, Revision};
use annulus_text::units::parse_duration;
use clap::Args;

use crate::commands::put::put_answer;
use crate::context::Context;
use crate::options::WriteOptions;
use crate::output::Answer;
use crate::session::CommandSession;

pub const HELP: &str = "\
The key must not be attached to a lease. If its TTL changes, it gets a new version, and watchers see a put.

Examples:
  kvctl expire session:1 30m
  kvctl expire session:1 30m --if-version 12
  kvctl get session:1 --receipt
  kvctl persist session:1";

#[derive(Debug, Args)]
pub struct Expire {
    #[command(flatten)]
    pub target: TtlTarget,
    /// Time from now after which the key expires, such as 500ms, 30s, 5m, 1h or 7d
    #[arg(value_name = "TIME", value_parser = parse_duration, allow_negative_numbers = true)]
    pub ttl: Duration,
}

#[derive(Debug, Args)]
pub struct TtlTarget {
    /// Key whose TTL to change
    #[arg(value_name = "K", allow_negative_numbers = true)]
    pub key: String,
    /// Change the TTL only if the key is at this version
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_version: Option<u64>,
    #[command(flatten)]
    pub write: WriteOptions,
}

pub async fn set_ttl(
    context: &Context,
    args: &TtlTarget,
    ttl: Option<Duration>,
) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(&args.key)?;
    let fence = args.write.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.write.session.as_deref()).await?;
    let mut call = match ttl {
        Some(ttl) => stored.session.expire(key.clone(), ttl),
        None => stored.session.persist(key.clone()),
    };
    if let Some(version) = args.if_version {
        call = call.if_version(Revision(version));
    }
    if let Some(fence) = fence {
        call = call.fence(fence);
    }
    let written = call.deadline(context.mutation_budget()).await?;
    stored.save(MayHaveApplied::Yes).await?;
    Ok(put_answer(context.format, &key, written.version, &written.receipt))
}
