//! Answers to command lines that mean something elsewhere: to `redis-cli`, to `etcdctl`, or with a letter more
//! or less.
//!
//! clap says that a word is unknown; a person wants to know what to type in its place. Each answer is one
//! sentence that names the nearest command there is, or says that there is none. The words are in
//! [`words`]; what is in none of its lists is compared with the names that exist.

mod words;

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

use self::words::{COMMANDS, OPTIONS, PUT_WORDS};

const VALUE_MISSING: &str =
    "the value is missing: `kvctl put K V`, or `kvctl put K -` to read it from standard input";

const NOT_UTF8: &str = "keys and values on the command line are UTF-8; --hex and --base64 are for other bytes, and \
                        `kvctl put K -` reads a value as it is from standard input";

/// What to say in place of clap's message; `None`: that one says it all.
#[must_use]
pub fn sentence(error: &clap::Error, line: &[OsString]) -> Option<String> {
    let line: Vec<_> = line.iter().skip(1).map(|word| word.to_string_lossy()).collect();
    let line: Vec<&str> = line.iter().map(|word| &**word).collect();
    let told = |kind| match error.get(kind) {
        Some(ContextValue::String(word)) => Some(word.as_str()),
        _ => None,
    };
    match error.kind() {
        ErrorKind::DisplayHelp => address(&line),
        ErrorKind::InvalidSubcommand => Some(command(told(ContextKind::InvalidSubcommand)?, &line)),
        ErrorKind::MissingRequiredArgument => {
            let missing = error.get(ContextKind::InvalidArg)?.to_string();
            let is_value = missing == "<V>" && named(&line)?.get_name() == "put";
            is_value.then(|| VALUE_MISSING.to_owned())
        }
        ErrorKind::InvalidUtf8 => Some(NOT_UTF8.to_owned()),
        ErrorKind::UnknownArgument => argument(told(ContextKind::InvalidArg)?, &line),
        _ => None,
    }
}

/// The definition of the command that a line names: the whole one, or that of a group of commands. A line
/// names a command by the first word that is one.
fn named(line: &[&str]) -> Option<clap::Command> {
    let all = crate::command();
    line.iter().find_map(|word| all.find_subcommand(word)).cloned()
}

/// `-h HOST [-p PORT]`, which asks for help here.
fn address(line: &[&str]) -> Option<String> {
    let after = |option: &str| {
        let place = line.iter().position(|word| *word == option)?;
        line.get(place + 1).copied()
    };
    let host = after("-h").filter(|host| host.contains(['.', ':']) || *host == "localhost")?;
    let port = after("-p").unwrap_or("7400");
    Some(format!("-h asks for help here; the address of a node is `--endpoints {host}:{port}`"))
}

fn command(word: &str, line: &[&str]) -> String {
    if let Some(parent) = named(line).filter(|parent| parent.has_subcommands()) {
        let names: Vec<&str> = parent.get_subcommands().map(clap::Command::get_name).collect();
        let several = format!("{}s", parent.get_name());
        let all = crate::command();
        let list = match all.find_subcommand(&several) {
            Some(_) => format!("; `kvctl {several}` lists them"),
            None => String::new(),
        };
        let names = names.join(", ");
        return format!("`kvctl {}` has no {word:?}, but {names}{list}", parent.get_name());
    }
    let small = word.to_lowercase();
    let all = crate::command();
    if all.find_subcommand(&small).is_some() {
        return format!("commands are written in small letters: `kvctl {small}`");
    }
    if let Some((_, answer)) = COMMANDS.iter().find(|(words, _)| words.contains(&&*small)) {
        return format!("there is no {word:?}: {answer}");
    }
    let names = all.get_subcommands().flat_map(clap::Command::get_name_and_visible_aliases);
    let parent = || all.get_subcommands().find(|one| one.find_subcommand(&small).is_some());
    let meant = match nearest(&small, names) {
        Some(name) => Some(name.to_owned()),
        None => parent().map(|parent| format!("{} {small}", parent.get_name())),
    };
    match meant {
        Some(name) => format!("there is no {word:?}; did you mean `kvctl {name}`?"),
        None => format!("there is no {word:?}; `kvctl --help` lists all commands"),
    }
}

fn argument(word: &str, line: &[&str]) -> Option<String> {
    let command = named(line);
    let name = command.as_ref().map_or("", clap::Command::get_name);
    if !word.starts_with('-') {
        let lower = word.to_lowercase();
        let for_put = PUT_WORDS.iter().find(|(words, _)| words.contains(&&*lower));
        return match (name, for_put) {
            ("put", Some((_, answer))) => Some(format!("{word:?} is an option here: {answer}")),
            ("put", None) => Some(format!(
                "{word:?} is one word too many; a value with spaces stands in quotes: \
                 `kvctl put K 'two words'`"
            )),
            ("delete", _) => Some(format!(
                "{word:?} is one key too many: `kvctl delete K` removes one, and `kvctl batch -f FILE` \
                 several, all or none"
            )),
            _ => None,
        };
    }
    let bare = word.split('=').next().unwrap_or(word);
    if let Some((_, answer)) = OPTIONS.iter().find(|(words, _)| words.contains(&bare)) {
        return Some(format!("there is no {bare}: {answer}"));
    }
    let all = crate::command();
    let own = command.iter().flat_map(clap::Command::get_arguments);
    let names: Vec<&str> = own.chain(all.get_arguments()).filter_map(clap::Arg::get_long).collect();
    let near = nearest(bare.trim_start_matches('-'), names)?;
    if bare.strip_prefix("--") == Some(near) {
        return Some(format!("{bare} stands behind its command: `kvctl {name} … {bare}`"));
    }
    Some(format!("there is no {bare}; did you mean --{near}?"))
}

/// The name that a word was probably meant to be: at most a third of its letters are wrong.
pub fn nearest<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let most = word.chars().count().div_ceil(3).min(3);
    let near = names.into_iter().map(|name| (strsim::osa_distance(word, name), name));
    near.filter(|(far, _)| *far <= most).min().map(|(_, name)| name)
}

#[cfg(test)]
mod tests;
