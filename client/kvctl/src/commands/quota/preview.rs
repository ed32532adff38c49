//! Describes a change of a quota before it is made.
//!
//! Invariant: the loss of a cache is part of the change's own sentence, so it is in the prompt, in the error of a
//! command without `--yes`, and in the result. A partial measurement is never presented as the whole loss.

use std::fmt;

use annulus_proto::v1;
use annulus_text::units::{ByteSize, counted, human_bytes};
use serde::Serialize;

use crate::values::{Encoding, invisible_chars};

/// A number of keys, and the size of these keys and their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Amount {
    pub keys: u64,
    pub bytes: u64,
    pub is_lower_bound: bool,
}

impl Amount {
    pub const UNKNOWN: Self = Self { keys: 0, bytes: 0, is_lower_bound: true };

    pub fn reaches(self, quota: &v1::Quota) -> bool {
        quota.max_keys.is_some_and(|max| self.keys >= max)
            || quota.max_bytes.is_some_and(|max| self.bytes >= max)
    }

    /// The part that is above the limits, if the evicted keys are of average size.
    fn excess(self, quota: &v1::Quota) -> Self {
        let over = |used: u64, max: Option<u64>| max.map_or(0, |max| used.saturating_sub(max));
        let (keys, bytes) = (over(self.keys, quota.max_keys), over(self.bytes, quota.max_bytes));
        let scaled = |amount: u64, part: u64, whole: u64| {
            (u128::from(amount) * u128::from(part)).div_ceil(whole.max(1).into()) as u64
        };
        Self {
            keys: keys.max(scaled(self.keys, bytes, self.bytes)),
            bytes: bytes.max(scaled(self.bytes, keys, self.keys)),
            ..self
        }
    }
}

impl From<&v1::QuotaUsage> for Amount {
    fn from(usage: &v1::QuotaUsage) -> Self {
        Self { keys: usage.keys, bytes: usage.bytes, is_lower_bound: !usage.is_complete }
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", counted(self.keys, "key"), human_bytes(self.bytes))
    }
}

#[derive(Debug)]
pub struct Preview {
    /// Follows the word "would".
    pub change: String,
    /// Present for a cache.
    pub loss: Option<Amount>,
    pub warnings: Vec<String>,
}

impl Preview {
    pub fn of_removal(encoding: Encoding, old: &v1::Quota) -> Self {
        let prefix = prefix_text(encoding, &old.prefix);
        let change = format!("remove the quota of {prefix} ({})", limits_text(old));
        Self { change, loss: None, warnings: Vec::new() }
    }

    /// Describes replacing `old` by `new` on a prefix that holds `used`.
    pub fn of_set(
        encoding: Encoding,
        old: Option<&v1::Quota>,
        new: &v1::Quota,
        used: Amount,
    ) -> Self {
        let (prefix, limits) = (prefix_text(encoding, &new.prefix), limits_text(new));
        let mut change = match old.filter(|old| *old != new) {
            Some(old) => {
                format!("change the quota of {prefix} from {} to {limits}", limits_text(old))
            }
            None => format!("set the quota of {prefix} to {limits}"),
        };
        let loss = new.evict.then(|| used.excess(new));
        change.extend(loss.map(|loss| match (loss.keys, loss.is_lower_bound) {
            (0, false) => ", which deletes no keys yet".to_owned(),
            (0, true) => ", which may delete an unknown number of keys".to_owned(),
            (_, false) => format!(", which deletes about {loss} of {used}"),
            (_, true) => format!(", which deletes at least {loss}"),
        }));
        let mut warnings = Vec::from_iter(prefix_warning(encoding, &new.prefix));
        if let Some(old) = old {
            let dropped = [
                ("--bytes", old.max_bytes.is_some() && new.max_bytes.is_none()),
                ("--keys", old.max_keys.is_some() && new.max_keys.is_none()),
                ("--evict", old.evict && !new.evict),
            ];
            warnings.extend(dropped.iter().filter(|(_, is_dropped)| *is_dropped).map(
                |(flag, _)| format!("the quota loses its {flag}, because `set` replaces all of it"),
            ));
        }
        if !new.evict && used.reaches(new) {
            let held = match new.max_keys {
                Some(max) if used.keys >= max => counted(used.keys, "key"),
                _ => human_bytes(used.bytes),
            };
            let bound = if used.is_lower_bound { "at least " } else { "" };
            warnings.push(format!(
                "the prefix already holds {bound}{held}, so its writes will be refused at once"
            ));
        }
        Self { change, loss, warnings }
    }
}

/// For example `prefix "shop/"`.
pub fn prefix_text(encoding: Encoding, prefix: &[u8]) -> String {
    match encoding.show(prefix) {
        (text, false) => format!("prefix {text:?}"),
        (text, true) => format!("prefix {text:?} (base64)"),
    }
}

/// For example `10GiB and 5000 keys with eviction`.
fn limits_text(quota: &v1::Quota) -> String {
    let bytes = quota.max_bytes.map(|max| ByteSize(max).to_string());
    let keys = quota.max_keys.map(|max| counted(max, "key"));
    match Vec::from_iter(bytes.into_iter().chain(keys)).join(" and ") {
        limits if limits.is_empty() => "counting only".to_owned(),
        limits if quota.evict => limits + " with eviction",
        limits => limits,
    }
}

/// Points out a prefix that probably selects other keys than the user means.
fn prefix_warning(encoding: Encoding, prefix: &[u8]) -> Option<String> {
    let (Encoding::Text, Ok(text)) = (encoding, std::str::from_utf8(prefix)) else { return None };
    if text.ends_with('*') {
        Some(
            "a prefix is not a pattern, so this one covers only keys that contain the *".to_owned(),
        )
    } else if text.ends_with(char::is_alphanumeric) {
        let neighbour = format!("{text}2/");
        Some(format!(
            "prefix {text:?} also covers keys such as {neighbour:?}; end it with the separator of your keys"
        ))
    } else {
        invisible_chars(prefix).map(|what| format!("the prefix {what}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USED: Amount = Amount { keys: 100, bytes: 100 << 10, is_lower_bound: false };

    fn quota(max_bytes: Option<u64>, max_keys: Option<u64>, evict: bool) -> v1::Quota {
        v1::Quota { prefix: "c/".into(), max_bytes, max_keys, evict }
    }

    #[test]
    fn cache_states_the_loss_of_its_stricter_limit() {
        let partial = Amount { is_lower_bound: true, ..USED };
        for (max_bytes, max_keys, used, effect) in [
            (None, Some(75), USED, "deletes about 25 keys (25.0 KiB) of 100 keys (100.0 KiB)"),
            (Some(10 << 10), Some(75), USED, "deletes about 90 keys (90.0 KiB) of"),
            (Some((100 << 10) - 1), None, USED, "deletes about 1 key (1 B) of"),
            (None, Some(100), USED, "deletes no keys yet"),
            (None, Some(75), partial, "deletes at least 25 keys (25.0 KiB)"),
            (None, Some(100), partial, "may delete an unknown number of keys"),
            (Some(1), Some(1), Amount::UNKNOWN, "may delete an unknown number of keys"),
        ] {
            let new = quota(max_bytes, max_keys, true);
            let preview = Preview::of_set(Encoding::Text, None, &new, used);
            assert!(preview.change.contains(&format!("eviction, which {effect}")), "{preview:?}");
            assert_eq!(preview.warnings, [""; 0]);
        }
    }

    #[test]
    fn dropped_options_and_a_reached_limit_are_announced() {
        let (old, new) = (quota(Some(1 << 30), Some(500), true), quota(None, Some(100), false));
        let preview = Preview::of_set(Encoding::Text, Some(&old), &new, USED);
        assert_eq!(
            preview.change,
            "change the quota of prefix \"c/\" from 1GiB and 500 keys with eviction to 100 keys"
        );
        assert_eq!(
            preview.warnings,
            [
                "the quota loses its --bytes, because `set` replaces all of it",
                "the quota loses its --evict, because `set` replaces all of it",
                "the prefix already holds 100 keys, so its writes will be refused at once",
            ]
        );
        assert_eq!(preview.loss, None);
    }

    #[test]
    fn surprising_prefixes_cause_a_warning() {
        let warning = |prefix: &str| prefix_warning(Encoding::Text, prefix.as_bytes());
        for (prefix, words) in [
            ("shop", "such as \"shop2/\""),
            ("redis/1", "such as \"redis/12/\""),
            ("shop/*", "not a pattern"),
            ("shop/\r", "carriage return"),
        ] {
            assert!(warning(prefix).unwrap().contains(words), "{prefix}");
        }
        assert_eq!(["shop/", "user:", "{a}"].map(warning), [None, None, None]);
        assert_eq!(prefix_warning(Encoding::Hex, b"a"), None);
    }
}
