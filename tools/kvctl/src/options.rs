//! Options that several commands share.
//!
//! Argument structs have no doc comments, because clap would print them as the help of the enclosing command. Checks
//! that involve several options, such as `--hex` with `--base64`, happen where the options are used.

mod fence;
mod group;

use std::path::PathBuf;
use std::time::Duration;

use annulus_text::units::{ByteSize, parse_duration};
use annulus_types::Consistency;
use clap::Args;

pub use self::fence::FenceOption;
pub use self::group::{GroupName, group_id};
use crate::credentials::Credentials;
use crate::output::Format;

#[derive(Debug, Args)]
pub struct Global {
    /// Client addresses of one or more nodes, as host:port
    #[arg(
        long,
        global = true,
        env = "ANNULUS_ENDPOINTS",
        value_name = "A,…",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400",
        help_heading = "Global options"
    )]
    pub endpoints: Vec<String>,
    /// Output format [default: table on a terminal, otherwise json]
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        help_heading = "Global options"
    )]
    pub output: Option<Format>,
    /// Time limit, such as 500ms, 5s or 1m. It applies to the whole command, or to each request of a bulk or waiting command
    #[arg(
        long,
        global = true,
        value_name = "TIME",
        value_parser = parse_duration,
        default_value = "5s",
        help_heading = "Global options"
    )]
    pub timeout: Duration,
    /// Use hexadecimal for keys and values in arguments and table output
    #[arg(long, global = true, help_heading = "Global options")]
    pub hex: bool,
    /// Use base64 for keys and values in arguments and table output
    #[arg(long, global = true, help_heading = "Global options")]
    pub base64: bool,
    /// Show the stage times of a get, put or other single request, unless it fails
    #[arg(long, global = true, help_heading = "Global options")]
    pub explain: bool,
    #[command(flatten)]
    pub credentials: Credentials,
}

#[derive(Debug, Args)]
pub struct WriteOptions {
    #[command(flatten)]
    pub fence: FenceOption,
    /// Keep a session in this file, so that later reads in the session see this write. Use the file for one command at
    /// a time
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,
}

const EXPECTED_MODES: &str = "expected linearizable, session, bounded:TIME (as in bounded:500ms), any, \
    cp (linearizable) or ap (any)";

pub fn parse_consistency(text: &str) -> Result<Consistency, String> {
    match text {
        "linearizable" | "cp" | "CP" => Ok(Consistency::Linearizable),
        "session" => Ok(Consistency::Session),
        "any" | "ap" | "AP" => Ok(Consistency::Any),
        _ => match text.strip_prefix("bounded:") {
            Some(limit) => parse_duration(limit).map(Consistency::Bounded),
            None => Err(EXPECTED_MODES.to_owned()),
        },
    }
}

/// Parses a size with a unit, or a plain number of bytes.
pub fn parse_size(text: &str) -> Result<u64, String> {
    text.parse::<u64>().or_else(|_| text.parse::<ByteSize>().map(|size| size.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cp_and_ap_name_the_linearizable_and_any_replica_modes() {
        assert_eq!(parse_consistency("cp"), Ok(Consistency::Linearizable));
        assert_eq!(parse_consistency("ap"), Ok(Consistency::Any));
        assert_eq!(parse_consistency("AP"), parse_consistency("ap"));
        assert!(parse_consistency("ca").unwrap_err().contains("cp (linearizable) or ap (any)"));
    }
}
