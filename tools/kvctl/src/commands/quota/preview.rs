//! Describes a change of a quota before it is made.
//!
//! Invariant: the loss of a cache is part of the change's own sentence, so it is in the prompt, in the error of a
//! command without `--yes`, and in the result. A partial measurement is never presented as the whole loss.

use annulus_proto::v1;
use annulus_text::encoding::{Encoding, invisible_chars};
use annulus_text::units::{counted, human_bytes};
use annulus_transfer::usage::{Amount, limits_text, loss_text};

/// A cache with room for fewer keys per group can lose a large part of them to one round of eviction.
const FEW_KEYS_PER_GROUP: u64 = 10;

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
        change.extend(loss.map(|loss| loss_text(loss, used)));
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
                "the prefix already holds {bound}{held}, so its writes will be refused"
            ));
        }
        Self { change, loss, warnings }
    }
}

/// Says that a cache may lose far more than its excess, if its limits leave few keys to each of the `groups`.
pub fn small_cache_warning(quota: &v1::Quota, used: Amount, groups: u64) -> Option<String> {
    let by_size = quota.max_bytes.zip(used.bytes.checked_div(used.keys));
    let by_size = by_size.and_then(|(max, average)| max.checked_div(average));
    let room = quota.max_keys.into_iter().chain(by_size).min()?;
    (quota.evict && groups > 1 && room < FEW_KEYS_PER_GROUP * groups).then(|| {
        format!(
            "the limit leaves room for about {} in {groups} groups, which each evict by themselves, so the cache \
             may lose most of its keys whenever it exceeds the limit",
            counted(room, "key")
        )
    })
}

/// For example `prefix "shop/"`.
pub fn prefix_text(encoding: Encoding, prefix: &[u8]) -> String {
    match encoding.show(prefix) {
        (text, false) => format!("prefix {text:?}"),
        (text, true) => format!("prefix {text:?} (base64)"),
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

    fn held(is_complete: bool) -> Amount {
        Amount::from(&v1::QuotaUsage {
            keys: 100,
            bytes: 100 << 10,
            is_complete,
            ..Default::default()
        })
    }

    fn quota(max_bytes: Option<u64>, max_keys: Option<u64>, evict: bool) -> v1::Quota {
        v1::Quota { prefix: "c/".into(), max_bytes, max_keys, evict }
    }

    #[test]
    fn cache_states_the_loss_of_its_stricter_limit() {
        let (whole, partial) = (held(true), held(false));
        for (max_bytes, max_keys, used, effect) in [
            (None, Some(75), whole, "deletes about 25 keys (25.0 KiB) of 100 keys (100.0 KiB)"),
            (Some(10 << 10), Some(75), whole, "deletes about 90 keys (90.0 KiB) of"),
            (Some((100 << 10) - 1), None, whole, "deletes about 1 key (1 B) of"),
            (None, Some(100), whole, "deletes no keys yet"),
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
    fn cache_with_few_keys_per_group_may_lose_most_of_them() {
        let warning = |quota: v1::Quota, groups| small_cache_warning(&quota, held(true), groups);
        for small in [quota(None, Some(10), true), quota(Some(10 << 10), Some(500), true)] {
            assert!(warning(small, 3).unwrap().contains("about 10 keys in 3 groups"));
        }
        assert_eq!(warning(quota(None, Some(30), true), 3), None);
        assert_eq!(warning(quota(None, Some(10), false), 3), None);
        assert_eq!(warning(quota(None, Some(1), true), 1), None);
    }

    #[test]
    fn dropped_options_and_a_reached_limit_are_announced() {
        let (old, new) = (quota(Some(1 << 30), Some(500), true), quota(None, Some(100), false));
        let preview = Preview::of_set(Encoding::Text, Some(&old), &new, held(true));
        assert_eq!(
            preview.change,
            "change the quota of prefix \"c/\" from 1GiB and 500 keys with eviction to 100 keys"
        );
        assert_eq!(
            preview.warnings,
            [
                "the quota loses its --bytes, because `set` replaces all of it",
                "the quota loses its --evict, because `set` replaces all of it",
                "the prefix already holds 100 keys, so its writes will be refused",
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
