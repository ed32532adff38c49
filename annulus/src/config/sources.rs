//! Loads the configuration from the file, the environment and the flags.
//!
//! Each value is parsed separately, so one invalid value does not hide others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use annulus_runtime::RealDisk;
use annulus_runtime::disk::read_input;
use annulus_text::decode::decode_text;
use annulus_text::units::{count_in, parse_bool};
use toml::{Table, Value};

use super::flags::Flags;
use super::problem::{ConfigErrors, Problem};
use super::schema::Config;
use super::settings::{defaults, settings};

/// The size limit of the configuration file. A file with every setting takes less than 2 KiB.
pub(super) const MAX_FILE_BYTES: u64 = 1024 * 1024;

impl Config {
    /// Loads and validates the configuration. The file is `file`, else `--config`, else `ANNULUS_CONFIG`. It is
    /// optional, but must exist if it is named.
    ///
    /// # Errors
    /// Returns all unparsable values, each with its source, and all violated limits. Limits are not checked if the file
    /// could not be read.
    pub fn load(
        file: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        flags: Flags,
    ) -> Result<Self, ConfigErrors> {
        let env: BTreeMap<String, String> = env.collect();
        let named = env.get("ANNULUS_CONFIG").map(Path::new);
        let mut problems = Vec::new();
        let mut given = Vec::new();
        if let Some(path) = file.or(flags.config.as_deref()).or(named) {
            match from_file(path) {
                Ok(all) => given = all,
                Err(problem) => problems.push(problem),
            }
        }
        let file_was_read = problems.is_empty();
        given.extend(from_env(&env));

        // Parse each value separately, so that all invalid ones are reported.
        let mut merged = Table::new();
        for one in given {
            match one.check() {
                Ok(()) => put(&mut merged, &one.path, one.value),
                Err(problem) => problems.push(problem),
            }
        }
        let parsed: Result<Self, toml::de::Error> = merged.try_into();
        let mut config = match parsed {
            Ok(config) => config,
            Err(error) => {
                let reason = error.message().to_owned();
                problems.push(Problem { setting: "configuration".to_owned(), reason });
                return Err(ConfigErrors { problems });
            }
        };
        flags.apply(&mut config);

        if file_was_read && let Err(broken) = config.validate() {
            // Unparsable settings fell back to their defaults, so limit errors about them would mislead.
            let named: BTreeSet<String> =
                problems.iter().map(|problem| problem.setting.clone()).collect();
            let others = broken.problems.into_iter();
            problems.extend(others.filter(|problem| !named.contains(&problem.setting)));
        }
        if problems.is_empty() { Ok(config) } else { Err(ConfigErrors { problems }) }
    }
}

/// A setting's value from the configuration file or an environment variable.
pub(super) struct SourcedValue {
    /// The keys of the enclosing tables, followed by the setting's own key.
    path: Vec<String>,
    pub(super) value: Value,
    /// The file's path or the variable's name.
    origin: String,
}

impl SourcedValue {
    /// Checks the name, type and format of this value in isolation.
    fn check(&self) -> Result<(), Problem> {
        let mut alone = Table::new();
        put(&mut alone, &self.path, self.value.clone());
        let read: Result<Config, toml::de::Error> = alone.try_into();
        read.map(drop).map_err(|error| Problem {
            setting: self.path.join("."),
            reason: format!("invalid value {} in {}: {}", self.value, self.origin, error.message()),
        })
    }
}

/// Inserts a value at `path`, and creates missing tables on the way.
fn put(table: &mut Table, path: &[String], value: Value) {
    let Some((key, rest)) = path.split_first() else { return };
    if rest.is_empty() {
        table.insert(key.clone(), value);
        return;
    }
    let below = table.entry(key.clone()).or_insert_with(|| Value::Table(Table::new()));
    if !below.is_table() {
        *below = Value::Table(Table::new());
    }
    if let Value::Table(below) = below {
        put(below, rest, value);
    }
}

/// Collects the values of a table recursively. An empty table counts as a value, so that it is rejected if its name is
/// unknown.
fn leaves(above: &[String], table: &Table, origin: &str, given: &mut Vec<SourcedValue>) {
    for (key, value) in table {
        let mut path = above.to_vec();
        path.push(key.clone());
        match value {
            Value::Table(below) if !below.is_empty() => leaves(&path, below, origin, given),
            value => {
                given.push(SourcedValue { path, value: value.clone(), origin: origin.to_owned() })
            }
        }
    }
}

pub(super) fn from_file(path: &Path) -> Result<Vec<SourcedValue>, Problem> {
    let wrong = |reason: String| Problem { setting: path.display().to_string(), reason };
    let bytes = read_input(&RealDisk, path, MAX_FILE_BYTES)
        .map_err(|error| wrong(format!("cannot be read: {error}")))?;
    let text =
        decode_text(&bytes).map_err(|error| wrong(format!("is not a text file: {error}")))?;
    let table: Result<Table, toml::de::Error> = text.parse();
    let table = table
        .map_err(|error| wrong(format!("is not valid TOML: {}", error.to_string().trim_end())))?;
    let mut given = Vec::new();
    leaves(&[], &table, &path.display().to_string(), &mut given);
    Ok(given)
}

/// Collects the settings in `env`, and ignores other variables.
fn from_env(env: &BTreeMap<String, String>) -> Vec<SourcedValue> {
    let defaults = defaults();
    let mut given = Vec::new();
    for setting in settings() {
        let variable = setting.variable();
        let (Some(text), Some(default)) = (env.get(&variable), setting.default_in(&defaults))
        else {
            continue;
        };
        // A TOML table has no environment variable of its own; only its settings do.
        if !default.is_table() {
            let value = value_of(text, default);
            given.push(SourcedValue { path: setting.path, value, origin: variable });
        }
    }
    given
}

/// Converts a variable to the type of its default. Text that does not convert stays a string and is rejected later.
fn value_of(text: &str, default: &Value) -> Value {
    let as_text = || Value::String(text.to_owned());
    match default {
        Value::Integer(_) => {
            count_in(i64::MIN..=i64::MAX)(text).map_or_else(|_| as_text(), Value::Integer)
        }
        Value::Boolean(_) => parse_bool(text).map_or_else(as_text, Value::Boolean),
        Value::Array(_) => {
            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            Value::Array(items.map(|item| Value::String(item.to_owned())).collect())
        }
        _ => as_text(),
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::logging::LogLevel;
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    #[test]
    fn flags_and_variables_accept_the_usual_spellings() {
        for (flag, level, expected) in [
            ("1", "warning", (true, LogLevel::Warn)),
            ("TRUE", "WARN", (true, LogLevel::Warn)),
            ("on", "err", (true, LogLevel::Error)),
            ("0", "Info", (false, LogLevel::Info)),
            ("No", "DEBUG", (false, LogLevel::Debug)),
        ] {
            let flags = |more: &str| {
                let line = format!("annulus --node-id 1 --data-dir d {more}");
                Line::parse_from(line.split_whitespace()).flags
            };
            let env = [("ANNULUS_REQUEST_METRICS", flag), ("ANNULUS_LOG_LEVEL", level)];
            let env = env.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let from_env = Config::load(None, env.into_iter(), flags("")).unwrap();
            assert_eq!((from_env.request_metrics, from_env.log_level), expected);
            let given = flags(&format!("--request-metrics {flag} --log-level {level}"));
            assert_eq!(Config::load(None, std::iter::empty(), given), Ok(from_env));
        }
    }
}
