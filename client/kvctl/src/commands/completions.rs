//! `completions`: generates shell completion scripts from the clap definition.
//!
//! The scripts do not contact the cluster, so they cannot complete keys, nodes or shards. They complete `kvctl`, not
//! `annulus kvctl`.

use clap_complete::{Shell, generate};

use crate::args::ShellName;
use crate::output::Answer;

/// Runs `kvctl completions`. Ignores the output format, because a shell reads the result.
pub fn script(shell: ShellName) -> Answer {
    let shell = match shell {
        ShellName::Bash => Shell::Bash,
        ShellName::Zsh => Shell::Zsh,
        ShellName::Fish => Shell::Fish,
    };
    let mut out = Vec::new();
    generate(shell, &mut crate::command(), "kvctl", &mut out);
    Answer { out, ..Answer::default() }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_script_includes_every_command() {
        for shell in [ShellName::Bash, ShellName::Zsh, ShellName::Fish] {
            let Answer { out, code, .. } = script(shell);
            let text = String::from_utf8(out).unwrap();
            assert_eq!(code, 0);
            // Compare whole words, because `op` is a substring of `option`.
            let is_apart = |c: char| !c.is_ascii_alphanumeric() && c != '-';
            let words: BTreeSet<&str> = text.split(is_apart).collect();
            for command in crate::command().get_subcommands() {
                assert!(words.contains(command.get_name()), "{shell:?}: {}", command.get_name());
            }
            assert!(words.contains("kvctl") && words.contains("completions"), "{shell:?}");
        }
    }

    #[test]
    fn each_script_includes_options_and_subcommands() {
        for shell in [ShellName::Bash, ShellName::Zsh, ShellName::Fish] {
            let text = String::from_utf8(script(shell).out).unwrap();
            for word in ["consistency", "endpoints", "drain", "jsonl", "token-file", "whoami"] {
                assert!(text.contains(word), "{shell:?}: {word}");
            }
        }
    }
}
