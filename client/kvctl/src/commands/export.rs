//! `export`.

use annulus_client::Error;
use clap::Args;

use crate::commands::Context;
use crate::output::Answer;

pub const HELP: &str = "";

#[derive(Debug, Args)]
pub struct Export {}

pub async fn export(_: &Context, _: &Export) -> Result<Answer, Error> {
    Err(Error::bad_request("command", "not available yet"))
}
