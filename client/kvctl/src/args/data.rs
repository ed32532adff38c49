//! The command lines that read and write keys.

use std::path::PathBuf;
use std::time::Duration;

use annulus_types::Consistency;
use clap::Args;

use super::{parse_consistency, parse_duration};

#[derive(Debug, Args)]
pub struct Put {
    /// The key
    #[arg(value_name = "K", allow_negative_numbers = true)]
    pub key: String,
    /// The value; - reads its bytes from standard input, as they are; behind -- it is a dash
    #[arg(value_name = "V", allow_negative_numbers = true)]
    pub value: String,
    /// It stands behind `--`.
    #[arg(skip)]
    pub is_literal: bool,
    /// Only when the key does not exist
    #[arg(long, conflicts_with = "if_version")]
    pub if_absent: bool,
    /// Only when the key is at this version
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_version: Option<u64>,
    /// The key expires after this time: 500ms, 30s, 5m, 1h, 7d. Without it the key never expires, even if it
    /// had a TTL before
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Keeps a session in this file: what this and later commands read is never older than what they have
    /// seen. One command at a time
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Get {
    /// The key, or several
    #[arg(value_name = "K", required = true, allow_negative_numbers = true)]
    pub keys: Vec<String>,
    /// linearizable: the newest acknowledged value; session: at least what --session has seen;
    /// bounded:TIME: nothing acknowledged longer ago than that is missing; any: whatever a whole replica
    /// holds [default: linearizable, with --session session]
    #[arg(long, value_name = "MODE", value_parser = parse_consistency)]
    pub consistency: Option<Consistency>,
    /// Keeps a session in this file: what this and later commands read is never older than what they have
    /// seen. One command at a time; makes session the default mode
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,
    /// Also says who answered and on whose word (JSON always does)
    #[arg(long)]
    pub receipt: bool,
    /// Only the bytes of the value, whatever the output format; a receipt goes to standard error
    #[arg(long)]
    pub raw: bool,
}

#[derive(Debug, Args)]
pub struct Delete {
    /// The key
    #[arg(value_name = "K", allow_negative_numbers = true)]
    pub key: String,
    /// Only when the key is at this version
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_version: Option<u64>,
    /// Keeps a session in this file: what this and later commands read is never older than what they have
    /// seen. One command at a time
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Batch {
    /// The changes and their conditions; - reads standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Keeps a session in this file: what this and later commands read is never older than what they have
    /// seen. One command at a time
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
    /// The consistency asked for.
    #[must_use]
    pub fn mode(&self) -> Consistency {
        match (&self.consistency, &self.session) {
            (Some(consistency), _) => consistency.clone(),
            (None, Some(_)) => Consistency::Session,
            (None, None) => Consistency::Linearizable,
        }
    }
}
