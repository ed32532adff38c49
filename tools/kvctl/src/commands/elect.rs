//! `elect`: campaigns in an election, or shows or follows its leader.

use std::io::{ErrorKind, Write as _};
use std::time::Duration;

use annulus_client::{Error, LeaseLoss, Revision};
use annulus_text::json::BytesField;
use annulus_transfer::files::io_error;
use clap::Args;
use serde::Serialize;

use crate::commands::lease::{parse_ttl, report_loss};
use crate::commands::lock::explain;
use crate::context::Context;
use crate::exit;
use crate::output::{Answer, Format, print};
use crate::signals::{Signals, code_of_signal};

pub const HELP: &str = "With V, the command waits until it is the leader, prints one line, and leads until it is stopped.
To run a program as the leader, use `kvctl lock`.

Examples:
  kvctl elect scheduler host-1 --ttl 10s
  kvctl elect scheduler
  kvctl elect scheduler --observe

Exit codes:
  1  there is no leader
  4  the leadership was lost";

#[derive(Debug, Args)]
pub struct Elect {
    /// Key of the election
    #[arg(value_name = "K")]
    key: String,
    /// Campaign with this value, such as a name or address. Without it, print the current leader
    #[arg(value_name = "V")]
    value: Option<String>,
    /// How long the leadership outlives a dead leader: 1s to 24h
    #[arg(long, value_name = "TIME", value_parser = parse_ttl, default_value = "30s")]
    ttl: Duration,
    /// Print the current leader and then every change
    #[arg(long, conflicts_with = "value")]
    observe: bool,
}

/// JSON output of `elect`.
#[derive(Debug, Serialize)]
struct LeaderView {
    /// The fencing token; null if there is no leader.
    token: Option<u64>,
    #[serde(flatten)]
    value: Option<BytesField>,
}

pub async fn elect(context: &Context, args: &Elect) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(&args.key)?;
    let value = args.value.as_deref().map(|it| context.encoding.decode("value", it)).transpose()?;
    let election = context.connect_for_bulk().await?.election(key);
    if args.observe {
        let mut observer = election.observe();
        loop {
            let leader = observer.next().await?;
            let line = leader_answer(context, leader.as_ref().map(|it| (&*it.value, it.token))).out;
            match std::io::stdout().write_all(&line) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(Answer::default()),
                Err(error) => return Err(io_error("write to", "standard output", &error)),
            }
        }
    }
    let Some(value) = value else {
        let leader = election.leader().await?;
        return Ok(leader_answer(context, leader.as_ref().map(|it| (&*it.value, it.token))));
    };
    let mut signals = Signals::listen()?;
    let campaign = election.campaign(value.clone()).ttl(args.ttl);
    let mut code = exit::NO;
    let give_up = async { code = code_of_signal(signals.next().await.as_raw()) };
    let Some(leadership) = Box::pin(campaign.acquire_until(give_up)).await? else {
        return Ok(Answer { code, ..Answer::default() });
    };
    // The leadership does not depend on anybody reading the output.
    let announce = async {
        let _ = print(
            std::io::stdout(),
            leader_answer(context, Some((&value, leadership.token()))).out,
        )
        .await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = announce => {}
        loss = leadership.lost() => {
            if loss == LeaseLoss::Ended {
                // Exiting could cancel the revocation, and the ticket would then block others until it expires.
                let _ = leadership.resign().await;
            }
            return Ok(report_loss(&format!("lost the leadership: {}", explain(loss))));
        }
        _ = signals.next() => {}
    }
    leadership.resign().await?;
    Ok(Answer::default())
}

fn leader_answer(context: &Context, leader: Option<(&[u8], Revision)>) -> Answer {
    let value = leader.map(|(value, _)| BytesField::new("value", value));
    let view = LeaderView { token: leader.map(|(_, token)| token.0), value };
    let shown = leader.map(|(value, token)| (context.encoding.show(value).0, token));
    let answer = Answer::one(context.format, &view, |_| match (shown, context.format) {
        (Some((value, _)), Format::Value) => format!("{value}\n"),
        (Some((value, token)), _) => format!("{value} leads with token {token}\n"),
        (None, Format::Value) => "\n".to_owned(),
        (None, _) => "no leader\n".to_owned(),
    });
    Answer { code: if leader.is_some() { exit::DONE } else { exit::NO }, ..answer }
}
