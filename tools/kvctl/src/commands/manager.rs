//! `manager export`: saves the manager's state to a file.

use std::path::PathBuf;

use annulus_client::Error;
use annulus_transfer::files::{check_local, io_error, write_private};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::commands::admin::admin;
use crate::context::Context;
use crate::output::Answer;

pub const HELP: &str = "Example:\n  kvctl manager export manager.state";

#[derive(Debug, Args)]
pub struct Manager {
    #[command(subcommand)]
    pub command: ManagerCommand,
}

#[derive(Debug, Subcommand)]
pub enum ManagerCommand {
    /// Save the manager's state to a file, for disaster recovery
    Export(ManagerExport),
}

#[derive(Debug, Args)]
pub struct ManagerExport {
    /// Output file; overwritten if it exists
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

#[derive(Debug, Serialize)]
struct ExportView {
    file: String,
    bytes: usize,
}

/// Runs `kvctl manager`.
pub async fn manager(context: &Context, args: &Manager) -> Result<Answer, Error> {
    let ManagerCommand::Export(args) = &args.command;
    check_local("file", &args.file)?;
    let exported = admin(context).await?.export_manager().await?;
    write_private(&args.file, &exported.state)
        .map_err(|error| io_error("write", args.file.display(), &error))?;
    let view = ExportView { file: args.file.display().to_string(), bytes: exported.state.len() };
    Ok(Answer::one(context.format, &view, |view| {
        format!("{} bytes written to {}\n", view.bytes, view.file)
    }))
}
