//! Arguments of `put`, `get`, `delete` and `batch`.

use std::path::PathBuf;
use std::time::Duration;

use annulus_types::{Consistency, LeaseId};
use clap::Args;

use super::{Consent, FenceOption, parse_consistency, parse_duration};

#[derive(Debug, Args)]
pub struct Put {
    /// Key to set
    #[arg(value_name = "K", allow_negative_numbers = true)]
    pub key: String,
    /// Value to store; - reads it verbatim from standard input (after --, it is a literal dash)
    #[arg(value_name = "V", allow_negative_numbers = true)]
    pub value: String,
    /// Whether the value follows `--`, in which case `-` does not mean standard input.
    #[arg(skip)]
    pub is_literal: bool,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with = "if_version")]
    pub if_absent: bool,
    /// Write only if the key is at this version
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_version: Option<u64>,
    /// Expire the key after this time, such as 500ms, 30s, 5m, 1h or 7d. Without --ttl the key never expires, even if
    /// it had a TTL before
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Delete the key when this lease ends; see `kvctl lease`
    #[arg(long, value_name = "ID", conflicts_with = "ttl")]
    pub lease: Option<LeaseId>,
    #[command(flatten)]
    pub fence: FenceOption,
    /// Keep a session in this file, so that later reads in the session see this write. Use the file for one command at
    /// a time
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Get {
    /// Keys to read
    #[arg(value_name = "K", required = true, allow_negative_numbers = true)]
    pub keys: Vec<String>,
    /// Read consistency. linearizable: the latest acknowledged value; session: at least as new as anything --session
    /// has seen; bounded:TIME: at most TIME out of date; any: from any replica that has caught up at least once
    /// [default: linearizable, or session with --session]
    #[arg(long, value_name = "MODE", value_parser = parse_consistency)]
    pub consistency: Option<Consistency>,
    /// Keep a session in this file, so that reads never return older data than the session has seen. Makes session the
    /// default consistency. Use the file for one command at a time
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,
    /// Also show which replica served the read, and how (always included in JSON)
    #[arg(long)]
    pub receipt: bool,
    /// Print only the value's bytes, whatever the output format; --receipt then prints to standard error
    #[arg(long)]
    pub raw: bool,
}

/// The options of `delete` that select a range instead of one key.
const RANGE_OPTIONS: [&str; 4] = ["prefix", "from", "to", "all"];

#[derive(Debug, Args)]
#[command(mut_arg("fence", |fence| fence.conflicts_with_all(RANGE_OPTIONS)))]
pub struct Delete {
    /// Key to delete
    #[arg(
        value_name = "K",
        allow_negative_numbers = true,
        required_unless_present_any = RANGE_OPTIONS,
        conflicts_with_all = RANGE_OPTIONS,
        conflicts_with = "dry_run"
    )]
    pub key: Option<String>,
    /// Delete only if the key is at this version
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..),
        conflicts_with_all = RANGE_OPTIONS
    )]
    pub if_version: Option<u64>,
    #[command(flatten)]
    pub fence: FenceOption,
    /// Keep a session in this file, so that later reads in the session see this write. Use the file for one command at
    /// a time
    #[arg(long, value_name = "FILE", conflicts_with_all = RANGE_OPTIONS)]
    pub session: Option<PathBuf>,
    /// Delete the keys that start with this text; it is not a pattern
    #[arg(long, value_name = "P")]
    pub prefix: Option<String>,
    /// Delete this key and those after it, in byte order
    #[arg(long, value_name = "K")]
    pub from: Option<String>,
    /// Delete the keys before this one, in byte order
    #[arg(long, value_name = "K")]
    pub to: Option<String>,
    /// Delete every key in the cluster
    #[arg(long)]
    pub all: bool,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct Batch {
    /// File with the changes and conditions; - reads standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    #[command(flatten)]
    pub fence: FenceOption,
    /// Keep a session in this file, so that later reads in the session see this write. Use the file for one command at
    /// a time
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,
}

impl Put {
    /// Whether the value comes from standard input.
    #[must_use]
    pub fn reads_input(&self) -> bool {
        self.value == "-" && !self.is_literal
    }
}

impl Get {
    /// The requested consistency, or the default.
    #[must_use]
    pub fn mode(&self) -> Consistency {
        match (&self.consistency, &self.session) {
            (Some(consistency), _) => consistency.clone(),
            (None, Some(_)) => Consistency::Session,
            (None, None) => Consistency::Linearizable,
        }
    }
}
