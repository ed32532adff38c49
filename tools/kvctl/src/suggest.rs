//! Suggestions for typos and for command lines meant for `redis-cli` or `etcdctl`.
//!
//! clap only reports that a word is unknown. A suggestion names the closest `kvctl` equivalent, or says that there is
//! none. Words of other tools are listed in [`words`]. Any other word is matched against the existing names by edit
//! distance.

mod words;

use std::ffi::OsString;

use annulus_text::spelling::nearest;
use annulus_text::units::parse_count;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use self::words::{COMMANDS, OPTIONS, PUT_WORDS};

const VALUE_MISSING: &str =
    "missing value: use `kvctl put K V`, or `kvctl put K -` to read it from standard input";

const NOT_UTF8: &str = "keys and values on the command line must be UTF-8; use --hex or --base64 for other bytes, or \
    `kvctl put K -` to read a value verbatim from standard input";

/// A message to print instead of clap's, or `None` if clap's is sufficient. `all` defines the command line.
#[must_use]
pub fn suggestion(all: &clap::Command, error: &clap::Error, line: &[OsString]) -> Option<String> {
    let line: Vec<_> = line.iter().skip(1).map(|word| word.to_string_lossy()).collect();
    let line: Vec<&str> = line.iter().map(|word| &**word).collect();
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(word)) => Some(word.as_str()),
        _ => None,
    };
    match error.kind() {
        ErrorKind::DisplayHelp => address(&line),
        ErrorKind::InvalidSubcommand => {
            Some(command(all, context(ContextKind::InvalidSubcommand)?, &line))
        }
        ErrorKind::MissingRequiredArgument => {
            let missing = error.get(ContextKind::InvalidArg)?.to_string();
            let is_value = missing == "<V>" && find_command(all, &line)?.get_name() == "put";
            is_value.then(|| VALUE_MISSING.to_owned())
        }
        ErrorKind::InvalidUtf8 => Some(NOT_UTF8.to_owned()),
        ErrorKind::UnknownArgument => argument(all, context(ContextKind::InvalidArg)?, &line),
        _ => None,
    }
}

/// The definition of the first top-level command that appears in `line`.
fn find_command(all: &clap::Command, line: &[&str]) -> Option<clap::Command> {
    line.iter().find_map(|word| all.find_subcommand(word)).cloned()
}

/// Detects `-h HOST [-p PORT]` from `redis-cli`. In `kvctl`, `-h` means help.
fn address(line: &[&str]) -> Option<String> {
    let after = |option: &str| {
        let place = line.iter().position(|word| *word == option)?;
        line.get(place + 1).copied()
    };
    let host = after("-h").filter(|host| host.contains(['.', ':']) || *host == "localhost")?;
    let port = after("-p").unwrap_or("7400");
    Some(format!("-h prints help; to connect to a node, use `--endpoints {host}:{port}`"))
}

fn command(all: &clap::Command, word: &str, line: &[&str]) -> String {
    if let Some(top) = find_command(all, line).filter(clap::Command::has_subcommands) {
        // Subcommands nest at most twice, as in `auth user add`.
        let mut inner = line.iter().filter_map(|word| top.find_subcommand(word));
        let (parent, path) = match inner.find(|inner| inner.has_subcommands()) {
            Some(inner) => (inner, format!("{} {}", top.get_name(), inner.get_name())),
            None => (&top, top.get_name().to_owned()),
        };
        let names: Vec<&str> = parent.get_subcommands().map(clap::Command::get_name).collect();
        let plural = format!("{}s", parent.get_name());
        let list = match all.find_subcommand(&plural) {
            Some(_) => format!("; to list {plural}, use `kvctl {plural}`"),
            None => String::new(),
        };
        let names = names.join(", ");
        return format!(
            "`kvctl {path}` has no subcommand {word:?}; expected one of: {names}{list}"
        );
    }
    let lowercase = word.to_lowercase();
    if all.find_subcommand(&lowercase).is_some() {
        return format!("commands are lowercase: `kvctl {lowercase}`");
    }
    if let Some((_, hint)) = COMMANDS.iter().find(|(words, _)| words.contains(&&*lowercase)) {
        return format!("unknown command {word:?}: {hint}");
    }
    let names = all.get_subcommands().flat_map(clap::Command::get_name_and_visible_aliases);
    let parent = || all.get_subcommands().find(|one| one.find_subcommand(&lowercase).is_some());
    let intended = match nearest(&lowercase, names) {
        Some(name) => Some(name.to_owned()),
        None => parent().map(|parent| format!("{} {lowercase}", parent.get_name())),
    };
    match intended {
        Some(name) => format!("unknown command {word:?}; did you mean `kvctl {name}`?"),
        None => format!("unknown command {word:?}; `kvctl --help` lists all commands"),
    }
}

fn argument(all: &clap::Command, word: &str, line: &[&str]) -> Option<String> {
    let command = find_command(all, line);
    let name = command.as_ref().map_or("", clap::Command::get_name);
    if !word.starts_with('-') {
        let lower = word.to_lowercase();
        let for_put = PUT_WORDS.iter().find(|(words, _)| words.contains(&&*lower));
        return match (name, for_put) {
            ("put", Some((_, hint))) => Some(format!("unexpected argument {word:?}: {hint}")),
            ("put", None) => Some(format!(
                "unexpected argument {word:?}; quote a value that contains spaces: `kvctl put K 'two words'`"
            )),
            ("delete", _) => Some(format!(
                "unexpected argument {word:?}: `kvctl delete K` takes one key; use `--prefix P` or \
                    `kvctl txn -f FILE` to delete several"
            )),
            _ => None,
        };
    }
    // clap takes a negative number with underscores for a short option, and reports its first digit.
    let mut numbers = line.iter().filter(|other| other.starts_with(word) && other.contains('_'));
    if let Some(number) = numbers.find_map(|other| parse_count(other).ok()) {
        return Some(format!("write a negative number without underscores: {number}"));
    }
    let bare = word.split('=').next().unwrap_or(word);
    if let Some((_, hint)) = OPTIONS.iter().find(|(words, _)| words.contains(&bare)) {
        return Some(format!("unknown option {bare}: {hint}"));
    }
    let own = command.iter().flat_map(clap::Command::get_arguments);
    let names: Vec<&str> = own.chain(all.get_arguments()).filter_map(clap::Arg::get_long).collect();
    let near = nearest(bare.trim_start_matches('-'), names)?;
    if bare.strip_prefix("--") == Some(near) {
        return Some(format!("{bare} must come after the command: `kvctl {name} … {bare}`"));
    }
    Some(format!("unknown option {bare}; did you mean --{near}?"))
}

#[cfg(test)]
mod tests;
