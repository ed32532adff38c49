//! Parses and evaluates `If-Match` and `If-None-Match`, as RFC 9110 says. Pure.
//!
//! Beyond the RFC, a version may lack the quotes that a shell has removed, and matches even if a compressing proxy has
//! marked it as weak.

use std::num::NonZeroU64;

use annulus_types::Error;
use annulus_types::ids::ID_LIMIT;
use axum::http::HeaderMap;

/// No shard reaches this version, so a write that expects it fails and reports the current one.
pub(super) const UNREACHABLE_VERSION: u64 = ID_LIMIT - 1;
const SPACES: [char; 2] = [' ', '\t'];
const SEPARATORS: [char; 3] = [',', ' ', '\t'];

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Condition {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

#[derive(Clone, Debug, PartialEq)]
enum Tags {
    Any,
    /// The ETags that are not versions are left out, because they match nothing.
    Versions(Vec<u64>),
}

/// The state of a key that one call of the `Kv` service can require.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Expect {
    Anything,
    Present,
    Absent,
    Version(u64),
}

impl Tags {
    fn contains(&self, current: Option<u64>) -> bool {
        match self {
            Self::Any => current.is_some(),
            Self::Versions(versions) => current.is_some_and(|current| versions.contains(&current)),
        }
    }
}

impl Condition {
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, Error> {
        let if_match = tags_of(headers, "if-match")?;
        Ok(Self { if_match, if_none_match: tags_of(headers, "if-none-match")? })
    }

    /// Whether `If-Match` holds for a key with this version, or for a missing key.
    pub(super) fn is_matched(&self, current: Option<u64>) -> bool {
        self.if_match.as_ref().is_none_or(|tags| tags.contains(current))
    }

    pub(super) fn holds(&self, current: Option<u64>) -> bool {
        self.is_matched(current)
            && self.if_none_match.as_ref().is_none_or(|tags| !tags.contains(current))
    }

    /// An expectation under which the condition holds. It is the only one, unless the condition has several ETags or
    /// excludes versions.
    pub(super) fn first_expectation(&self) -> Expect {
        let excluded = match &self.if_none_match {
            Some(Tags::Versions(versions)) if versions.is_empty() => None,
            tags => tags.as_ref(),
        };
        match (&self.if_match, excluded) {
            (None, None) => Expect::Anything,
            (None, Some(_)) => Expect::Absent,
            (Some(Tags::Any), None) => Expect::Present,
            (Some(Tags::Versions(versions)), None) if !versions.is_empty() => {
                Expect::Version(versions[0])
            }
            (Some(_), _) => Expect::Version(UNREACHABLE_VERSION),
        }
    }
}

fn tags_of(headers: &HeaderMap, name: &str) -> Result<Option<Tags>, Error> {
    let lines: Vec<_> =
        headers.get_all(name).iter().map(|line| String::from_utf8_lossy(line.as_bytes())).collect();
    if lines.is_empty() {
        return Ok(None);
    }
    let message = "must be * without quotes, or ETags such as \"12\"; `If-None-Match: *` requires a missing key";
    parse(&lines.join(",")).map(Some).ok_or_else(|| Error::bad_request(name, message))
}

fn parse(text: &str) -> Option<Tags> {
    let mut rest = text.trim_matches(SEPARATORS);
    if rest == "*" {
        return Some(Tags::Any);
    }
    let mut versions = Vec::new();
    loop {
        let (tag, after) = split_tag(rest)?;
        if let Ok(version) = tag.parse::<u64>()
            && (1..UNREACHABLE_VERSION).contains(&version)
        {
            versions.push(version);
        }
        if after.is_empty() {
            return Some(Tags::Versions(versions));
        }
        rest = after.trim_start_matches(SPACES).strip_prefix(',')?.trim_start_matches(SEPARATORS);
    }
}

/// Returns the first ETag without its quotes, and what follows it.
fn split_tag(text: &str) -> Option<(&str, &str)> {
    let text = text.strip_prefix("W/").unwrap_or(text);
    if let Some(quoted) = text.strip_prefix('"') {
        // Taking a quoted star for a foreign ETag would overwrite the key that its sender wants to keep.
        return quoted.split_once('"').filter(|(tag, _)| *tag != "*");
    }
    let (digits, after) = text.split_at(text.find(SEPARATORS).unwrap_or(text.len()));
    digits.parse::<NonZeroU64>().is_ok().then_some((digits, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_keep_their_versions_and_drop_foreign_etags() {
        for (text, versions) in [
            ("\"7\"", &[7][..]),
            ("W/\"7\", 8,,\t\"9\",", &[7, 8, 9]),
            ("\"a,\\\", \"7-gzip\", \"\", \"0\", \"99999999999999999999\", \"3\"", &[3]),
            ("\"abc\"", &[]),
        ] {
            assert_eq!(parse(text), Some(Tags::Versions(versions.to_vec())), "{text}");
        }
        for text in ["", ",", "seven", "0", "\"7", "\"7\"\"8\"", "7 8", "*, \"7\"", "\"*\"", "W/"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn first_expectation_never_admits_a_state_that_the_condition_excludes() {
        let mut rng = fastrand::Rng::with_seed(1);
        let words = ["*", "1", "\"2\"", "W/\"3\"", "\"x\"", ",", ",", " ", "\"", "é"];
        let mut tags = || {
            let text: String = (0..rng.usize(..5)).map(|_| rng.choice(words).unwrap()).collect();
            parse(&text)
        };
        for _ in 0..10_000 {
            let condition = Condition { if_match: tags(), if_none_match: tags() };
            for current in [None, Some(1), Some(2), Some(3)] {
                let is_admitted = match condition.first_expectation() {
                    Expect::Anything => true,
                    Expect::Present => current.is_some(),
                    Expect::Absent => current.is_none(),
                    Expect::Version(version) => current == Some(version),
                };
                assert!(!is_admitted || condition.holds(current), "{condition:?} at {current:?}");
            }
        }
    }
}
