//! Options that several commands share.
//!
//! Argument structs have no doc comments, because clap would print them as the help of the enclosing command. Checks
//! that involve several options, such as `--hex` with `--base64`, happen where the options are used.

mod fence;
mod group;

use std::path::PathBuf;
use std::time::Duration;

pub use annulus_text::consistency::parse_consistency;
use annulus_text::units::{ByteSize, parse_duration};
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

/// Parses a size with a unit, or a plain number of bytes.
pub fn parse_size(text: &str) -> Result<u64, String> {
    ByteSize::parse_or_bytes(text).map(|size| size.0).map_err(|error| error.to_string())
}
