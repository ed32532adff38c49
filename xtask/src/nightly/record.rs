//! `tests/nightly.tsv`: the commit, time and duration of each check's last pass.
//!
//! The file is replaced after every check, so an interrupted run loses nothing. A failure clears the commit and the
//! time, and keeps the duration for planning.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail, ensure};

use crate::step;

pub const FILE: &str = "tests/nightly.tsv";
/// Follows the commit of a run that has missed a timing bound. It then matches no commit, and counts for no release.
pub const SLOW: &str = "-slow";
const HEADER: [&str; 4] = ["check", "commit", "time", "seconds"];

#[derive(Clone, Debug, PartialEq)]
pub struct Pass {
    pub commit: String,
    pub time: SystemTime,
}

impl Pass {
    pub fn is_slow(&self) -> bool {
        self.commit.ends_with(SLOW)
    }
}

#[derive(Debug, PartialEq)]
struct Row {
    pass: Option<Pass>,
    seconds: u64,
}

#[derive(Debug, Default, PartialEq)]
pub struct Record(BTreeMap<String, Row>);

impl Record {
    pub fn read(root: &Path) -> Result<Self> {
        let text = fs::read_to_string(root.join(FILE));
        Self::parse(&text.with_context(|| format!("cannot read {FILE}"))?)
    }

    fn parse(text: &str) -> Result<Self> {
        let mut record = Self::default();
        for (line, number) in text.trim_start_matches('\u{feff}').lines().zip(1..) {
            let parsed = record.parse_line(line);
            parsed.with_context(|| format!("correct or delete line {number} of {FILE}"))?;
        }
        Ok(record)
    }

    fn parse_line(&mut self, line: &str) -> Result<()> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        if fields.is_empty() || fields == HEADER {
            return Ok(());
        }
        let [name, commit, time, seconds] = fields[..] else {
            bail!("expected the fields {}", HEADER.join(", "));
        };
        let pass = match time {
            "-" => None,
            time => Some(Pass { commit: commit.into(), time: humantime::parse_rfc3339(time)? }),
        };
        let seconds = seconds.parse().context("the seconds must be a whole number")?;
        let earlier = self.0.insert(name.into(), Row { pass, seconds });
        ensure!(earlier.is_none(), "{name} already has a row");
        Ok(())
    }

    fn text(&self) -> Result<String> {
        let mut text = HEADER.join("\t") + "\n";
        for (name, Row { pass, seconds }) in &self.0 {
            match pass {
                Some(Pass { commit, time }) => {
                    let time = humantime::format_rfc3339_seconds(*time);
                    writeln!(text, "{name}\t{commit}\t{time}\t{seconds}")?;
                }
                None => writeln!(text, "{name}\t-\t-\t{seconds}")?,
            }
        }
        Ok(text)
    }

    /// Stores a pass with its seconds, or a failure. Reads the file again, because it may have changed during the check.
    pub fn store(root: &Path, name: &str, passed: Option<(Pass, u64)>) -> Result<()> {
        let mut record = Self::read(root)?;
        if let Some((pass, seconds)) = passed {
            record.0.insert(name.into(), Row { pass: Some(pass), seconds });
        } else if let Some(row) = record.0.get_mut(name) {
            row.pass = None;
        }
        let partial = root.join(format!("{FILE}.partial"));
        fs::write(&partial, record.text()?)
            .and_then(|()| fs::rename(&partial, root.join(FILE)))
            .with_context(|| format!("cannot write {FILE}"))
    }

    pub fn pass(&self, name: &str) -> Option<&Pass> {
        self.0.get(name)?.pass.as_ref()
    }

    pub fn seconds(&self, name: &str) -> Option<u64> {
        self.0.get(name).map(|row| row.seconds)
    }

    /// Whether the check's last pass was on one of `commits`, which has a full hash on each line.
    pub fn has_passed_on(&self, name: &str, commits: &str) -> bool {
        let Some(pass) = self.pass(name) else { return false };
        commits.lines().any(|commit| commit.starts_with(&pass.commit))
    }
}

/// Returns the commit in the first row of the changelog's table of releases.
pub fn previous_release(root: &Path) -> Result<String> {
    let changelog = fs::read_to_string(root.join("CHANGELOG.md"))?;
    let row = changelog.lines().skip_while(|line| *line != "| version | commit |").nth(2);
    let commit = row.and_then(|row| row.split('|').nth(2));
    Ok(commit.context("CHANGELOG.md has no table of releases")?.trim().to_owned())
}

/// Lists the commits after the previous release.
pub fn unreleased_commits(root: &Path) -> Result<String> {
    let range = format!("{}..HEAD", previous_release(root)?);
    step::output(Command::new("git").args(["rev-list", &range]).current_dir(root))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str =
        "check\tcommit\ttime\tseconds\ncuts\t-\t-\t7\ndead\tabc1234\t2027-01-02T03:04:05Z\t61\n";

    #[test]
    fn rows_survive_a_rewrite_and_an_editor() {
        let edited = format!("\u{feff}{}\r\n", TEXT.replace('\n', " \r\n").replace('\t', "  "));
        for text in [TEXT, &edited] {
            assert_eq!(Record::parse(text).unwrap().text().unwrap(), TEXT);
        }
    }

    #[test]
    fn every_changed_character_is_refused_or_survives_a_rewrite() {
        for index in 0..TEXT.len() {
            for replacement in ["", "\t", "\n", "-", "9", "é"] {
                let mut text = TEXT.to_owned();
                text.replace_range(index..=index, replacement);
                if let Ok(record) = Record::parse(&text) {
                    assert_eq!(Record::parse(&record.text().unwrap()).unwrap(), record, "{text}");
                }
            }
        }
    }

    #[test]
    fn bad_row_is_named() {
        for row in ["=======", "cuts - - 8", "tls abc1234 today 1", "tls - - long"] {
            let error = Record::parse(&format!("{TEXT}{row}")).unwrap_err();
            assert!(error.to_string().contains("line 4 "), "{row}: {error}");
        }
    }

    #[test]
    fn only_a_pass_on_a_listed_commit_counts() {
        let record = Record::parse(TEXT).unwrap();
        assert!(record.has_passed_on("dead", "0000000ff\nabc1234ff\n"));
        assert!(!record.has_passed_on("dead", "0abc1234f\n"));
        assert!(!record.has_passed_on("cuts", "abc1234ff\n"));
    }
}
