//! The headings under which `kvctl --help` lists the commands.
//!
//! clap has only one heading for all subcommands. The help is therefore rendered from a copy of the definition that
//! hides them and has the list as text. Parsing, error messages and completions use the unchanged definition.

use clap::Command;

/// Every command is under exactly one heading.
const GROUPS: &[(&str, &[&str])] = &[
    ("Keys", &["put", "get", "delete", "scan", "count", "incr", "append", "expire", "persist"]),
    ("Transactions and outcomes", &["txn", "batch", "op"]),
    ("Coordination", &["watch", "lease", "lock", "unlock", "elect"]),
    ("Copies and backups", &["import", "export", "mirror", "backup", "restore"]),
    (
        "Inspection",
        &["status", "doctor", "hot", "nodes", "groups", "shards", "ring", "explain", "verify"],
    ),
    ("Placement and scaling", &["node", "leader", "rebalance", "moves", "what-if", "autoscale"]),
    ("Administration", &["settings", "quota", "auth", "upgrade", "recover", "manager"]),
    ("Tools", &["bench", "completions", "version", "help"]),
];

/// clap leaves `<COMMAND>` out of the usage if all subcommands are hidden.
const TEMPLATE: &str = "\
{about-with-newline}
{usage-heading} {usage} <COMMAND>

{before-help}{all-args}{after-help}";

/// Changes the top-level help of `kvctl` to list the commands under headings.
pub fn with_headings(kvctl: Command) -> Command {
    // Building adds the `help` command.
    let mut built = kvctl.clone();
    built.build();
    let width = built.get_subcommands().map(|it| it.get_name().len()).max().unwrap_or(0);
    let section = |(heading, names): &(&str, &[&str])| {
        let commands = names.iter().filter_map(|name| built.find_subcommand(name));
        let lines: Vec<String> = commands.map(|command| line(command, width)).collect();
        format!("{heading}:\n{}", lines.join("\n"))
    };
    let sections: Vec<String> = GROUPS.iter().map(section).collect();
    kvctl
        .mut_subcommands(|command| command.hide(true))
        .before_help(sections.join("\n\n"))
        .help_template(TEMPLATE)
}

fn line(command: &Command, width: usize) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let aliases = match command.get_visible_aliases().collect::<Vec<_>>().as_slice() {
        [] => String::new(),
        [alias] => format!(" [alias: {alias}]"),
        aliases => format!(" [aliases: {}]", aliases.join(", ")),
    };
    format!("  {:width$}  {about}{aliases}", command.get_name())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    fn help(line: &[&str]) -> String {
        let words: Vec<OsString> = line.iter().map(OsString::from).collect();
        crate::cli::parse(&words).unwrap_err().to_string()
    }

    #[test]
    fn every_command_is_under_exactly_one_heading() {
        let mut kvctl = crate::command();
        kvctl.build();
        let mut defined: Vec<&str> = kvctl.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|group| group.1).copied().collect();
        defined.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, defined);
    }

    #[test]
    fn only_the_top_level_help_has_the_headings() {
        for line in [&["kvctl"][..], &["kvctl", "-h"], &["kvctl", "--help"], &["kvctl", "help"]] {
            let text = help(line);
            assert!(text.contains("Usage: kvctl [OPTIONS] <COMMAND>\n\nKeys:\n  put "), "{text}");
            assert!(text.contains("[aliases: del, rm]"), "{text}");
            assert!(text.contains("\nGlobal options:\n") && !text.contains("Commands:"), "{text}");
        }
        let text = help(&["kvctl", "settings", "--help"]);
        assert!(text.contains("Commands:\n  get ") && !text.contains("Keys:"), "{text}");
    }
}
