//! `completions`: generates shell completion scripts from the clap definition.
//!
//! The scripts do not contact the cluster, so they cannot complete keys, nodes or shards. They complete `kvctl`, not
//! `annulus kvctl`.

use clap::{Args, ValueEnum};
use clap_complete::{Shell, generate};

use crate::output::Answer;

pub const HELP: &str = "\
Examples:
  kvctl completions bash > ~/.local/share/bash-completion/completions/kvctl
  kvctl completions zsh > ~/.zfunc/_kvctl
  kvctl completions fish > ~/.config/fish/completions/kvctl.fish";

#[derive(Debug, Args)]
pub struct Completions {
    /// Shell to print the script for
    #[arg(value_enum, value_name = "SHELL")]
    pub shell: ShellName,
}

/// The shells that have a completion script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ShellName {
    Bash,
    Zsh,
    Fish,
}

/// Runs `kvctl completions`. Ignores the output format, because a shell reads the result.
pub fn script(shell: ShellName, mut command: clap::Command) -> Answer {
    let shell = match shell {
        ShellName::Bash => Shell::Bash,
        ShellName::Zsh => Shell::Zsh,
        ShellName::Fish => Shell::Fish,
    };
    let mut out = Vec::new();
    generate(shell, &mut command, "kvctl", &mut out);
    Answer { out, ..Answer::default() }
}

#[cfg(test)]
mod tests;
