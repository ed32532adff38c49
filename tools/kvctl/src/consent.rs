//! Confirmation of admin changes and range deletes.
//!
//! Invariant: such a command changes the cluster only with `--yes` or after the user confirms at a
//! terminal. With neither, it fails with a usage error, so scripts must be explicit. A dry run changes nothing and
//! needs no confirmation.

use std::io::{IsTerminal, Write};

use annulus_client::Error;
use clap::Args;

use crate::exit;
use crate::input::read_line;
use crate::output::Answer;

#[derive(Debug, Args)]
pub struct Consent {
    /// Show what would happen without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

impl Consent {
    #[must_use]
    pub fn needs_prompt(&self) -> bool {
        !self.dry_run && !self.yes
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Proceed,
    Prompt,
    Reject,
}

fn decide(consent: &Consent, can_prompt: bool) -> Verdict {
    if !consent.needs_prompt() {
        Verdict::Proceed
    } else if can_prompt {
        Verdict::Prompt
    } else {
        Verdict::Reject
    }
}

/// Like [`ask`], for a command that queries the cluster before it can describe its `change`.
pub async fn confirm(consent: &Consent, change: &str) -> Result<bool, Error> {
    ask(consent, std::io::stdout().is_terminal(), change).await
}

/// Returns whether the command may proceed, prompting if necessary. `terminal` is true if standard output is a
/// terminal. Prompting also requires standard input and standard error to be terminals.
///
/// # Errors
/// `BadRequest` if confirmation is needed but prompting is impossible.
pub async fn ask(consent: &Consent, terminal: bool, change: &str) -> Result<bool, Error> {
    let can_prompt = terminal && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    match decide(consent, can_prompt) {
        Verdict::Proceed => Ok(true),
        Verdict::Reject => Err(Error::bad_request(
            "yes",
            format!(
                "no terminal to confirm on: pass --yes to {change}, or --dry-run to preview the change"
            ),
        )),
        Verdict::Prompt => {
            let mut err = std::io::stderr();
            // If the prompt cannot be written, the user will not confirm, which is safe.
            let _ = write!(err, "{change}? [y/N] ").and_then(|()| err.flush());
            Ok(is_yes(&read_line().await?))
        }
    }
}

/// A user at a terminal reads the notes before the prompt. Returns those that were not shown.
#[must_use]
pub fn unread(notes: &[String]) -> String {
    let text: String = notes.iter().flat_map(|note| [note, "\n"]).collect();
    let mut err = std::io::stderr();
    if err.is_terminal() && err.write_all(text.as_bytes()).is_ok() { String::new() } else { text }
}

/// Like [`unread`], for warnings.
#[must_use]
pub fn warn(warnings: &[String]) -> String {
    let line = |text: &String| format!("warning: {}", text.replace(char::is_control, " "));
    unread(&warnings.iter().map(line).collect::<Vec<_>>())
}

fn is_yes(line: &str) -> bool {
    let word = line.trim();
    word.eq_ignore_ascii_case("y") || word.eq_ignore_ascii_case("yes")
}

/// The output when the user declines.
#[must_use]
pub fn declined() -> Answer {
    Answer { err: "nothing was changed\n".to_owned(), code: exit::NO, ..Answer::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_requires_the_yes_flag_or_a_terminal_to_confirm_on() {
        for (dry_run, yes, can_prompt, expected) in [
            (false, false, false, Verdict::Reject),
            (false, false, true, Verdict::Prompt),
            (false, true, false, Verdict::Proceed),
            (true, false, false, Verdict::Proceed),
            (true, false, true, Verdict::Proceed),
        ] {
            assert_eq!(decide(&Consent { dry_run, yes }, can_prompt), expected);
        }
    }

    #[test]
    fn only_the_replies_y_and_yes_confirm_a_change() {
        assert!(is_yes("y\n") && is_yes(" YES \r\n"));
        assert!(!is_yes("") && !is_yes("\n") && !is_yes("yeah\n") && !is_yes("n\n"));
    }
}
