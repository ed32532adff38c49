//! Tests of the completion scripts.

use std::collections::BTreeSet;

use super::*;

#[test]
fn each_script_includes_every_command() {
    for shell in [ShellName::Bash, ShellName::Zsh, ShellName::Fish] {
        let Answer { out, code, .. } = script(shell, crate::command());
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
        let text = String::from_utf8(script(shell, crate::command()).out).unwrap();
        for word in ["consistency", "endpoints", "drain", "jsonl", "token-file", "whoami"] {
            assert!(text.contains(word), "{shell:?}: {word}");
        }
    }
}
