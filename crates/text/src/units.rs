//! Durations, byte sizes and counts, shared by `kvctl` and the node configuration.
//!
//! Parsing never guesses a unit, and never rounds a duration. `Display` prints a whole number with one unit,
//! because older releases must be able to parse printed configuration and flags.

mod count;
mod size;

use std::fmt;
use std::str::FromStr;

pub use self::count::{count_in, parse_count};
pub use self::size::{ByteSize, SizeError};

/// The units that are printed, largest first. Older releases do not accept hours or days.
const TIME_UNITS: &[(&str, u64)] = &[("m", 60_000), ("s", 1_000), ("ms", 1)];

/// The maximum length of a duration, excluding leading zeros. `humantime` panics if several terms add up to exactly
/// 2^64 seconds, which takes more characters than this.
const MAX_DURATION_CHARS: usize = 20;

/// A whole number of milliseconds, written as `100ms`, `1.5s`, `1h30m` or `7d`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Duration(u64);

impl Duration {
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    #[must_use]
    pub fn get(self) -> std::time::Duration {
        std::time::Duration::from_millis(self.0)
    }
}

impl FromStr for Duration {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // Parse `ms` here: `humantime` converts them to nanoseconds, which overflow before a `u64` of milliseconds
        // does.
        if let Some(millis) = parse_exact(text, &[("ms", 1)]) {
            return Ok(Self(millis));
        }
        if parse_exact(text, &[("", 1)]).is_some() {
            return Err(format!(
                "missing unit: use {text}s for seconds or {text}ms for milliseconds"
            ));
        }
        let expected = |form| format!("expected {form}, got {text:?}");
        let bad_form = || expected("a number with ms, s, m, h or d, as in 500ms, 1.5s or 1h30m");
        let out_of_range = || expected("a whole number of milliseconds below 2^64");

        // `humantime` would also read `1M` as a month and `1 5s` as 15 seconds.
        let mut units = text.split(|c: char| c.is_ascii_digit() || c == '.');
        if !units.all(|unit| matches!(unit, "" | "ms" | "s" | "m" | "h" | "d"))
            || text.trim_start_matches('0').len() > MAX_DURATION_CHARS
        {
            return Err(bad_form());
        }
        let nanos = humantime::parse_duration(text).map_err(|_| bad_form())?.as_nanos();
        if !nanos.is_multiple_of(1_000_000) {
            return Err(out_of_range());
        }
        u64::try_from(nanos / 1_000_000).map(Self).map_err(|_| out_of_range())
    }
}

impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_exact(f, self.0, TIME_UNITS)
    }
}

/// A count with its noun: `1 key`, `2 keys`.
#[must_use]
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a human-readable size, rounded to one decimal place: `1.5 KiB`.
#[must_use]
pub fn human_bytes(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// Parses a whole number followed by one of `units`.
fn parse_exact(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let (_, factor) = units.iter().find(|(name, _)| *name == unit)?;
    number.parse::<u64>().ok()?.checked_mul(*factor)
}

/// Writes `amount` in the largest unit that divides it.
fn write_exact(f: &mut fmt::Formatter<'_>, amount: u64, units: &[(&str, u64)]) -> fmt::Result {
    let divides = |factor: u64| amount >= factor && amount.is_multiple_of(factor);
    let found = units.iter().find(|(_, factor)| divides(*factor)).or(units.last());
    let (unit, factor) = found.copied().unwrap_or(("", 1));
    write!(f, "{}{unit}", amount / factor)
}

/// Parses a duration that is greater than zero.
///
/// # Errors
/// A message for the user if `text` is malformed or zero.
pub fn parse_duration(text: &str) -> Result<std::time::Duration, String> {
    let duration = text.parse::<Duration>()?.get();
    if duration.is_zero() { Err("must be greater than zero".to_owned()) } else { Ok(duration) }
}

/// Parses the spellings of a boolean that clap's `BoolishValueParser` accepts in flags.
#[must_use]
pub fn parse_bool(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_and_printed_with_units() {
        for (text, millis, printed) in [
            ("0m", 0, "0ms"),
            ("999ms", 999, "999ms"),
            ("1000ms", 1_000, "1s"),
            ("90s", 90_000, "90s"),
            ("0000000000000000000002m", 120_000, "2m"),
            ("1h", 3_600_000, "60m"),
            ("7d", 604_800_000, "10080m"),
            ("18446744073709551615ms", u64::MAX, "18446744073709551615ms"),
            ("1.5s", 1_500, "1500ms"),
            ("1h30m", 5_400_000, "90m"),
        ] {
            assert_eq!(text.parse(), Ok(Duration(millis)), "{text}");
            assert_eq!(Duration(millis).to_string(), printed);
        }
    }

    #[test]
    fn sizes_are_parsed_and_printed_with_units() {
        for (text, bytes, printed) in [
            ("0GiB", 0, "0B"),
            ("1023B", 1023, "1023B"),
            ("4096B", 4096, "4KiB"),
            ("1536KiB", 1536 << 10, "1536KiB"),
            ("16MiB", 16 << 20, "16MiB"),
            ("1024MiB", 1 << 30, "1GiB"),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
            assert_eq!(ByteSize(bytes).to_string(), printed);
        }
    }

    #[test]
    fn durations_that_are_ambiguous_or_would_need_rounding_are_rejected() {
        let malformed = ["", "0", "1", "1.5", "1m30", "ms", "s1", "-1s", "+1ms", "1 5s", "1S"];
        let lossy = ["1M", "1y", "500us", "1.5ms", "1.0001s", "18446744073709552s"];
        for text in malformed.into_iter().chain(lossy).chain(["18446744073709551615s1000ms"]) {
            assert!(text.parse::<Duration>().is_err(), "{text}");
        }
    }

    #[test]
    fn whole_numbers_parse_exactly_and_round_trip() {
        fn check<T>(units: &[(&str, u64)], new: fn(u64) -> T)
        where
            T: FromStr<Err: fmt::Debug + PartialEq> + fmt::Display + fmt::Debug + PartialEq,
        {
            let mut rng = fastrand::Rng::with_seed(1);
            for (unit, factor) in units.iter().cycle().take(10_000) {
                let number = rng.u64(..) >> rng.u32(..64);
                let text = format!("{number}{unit}");
                let expected = number.checked_mul(*factor).map(new);
                assert_eq!(text.parse().ok(), expected, "{text}");
                if let Some(value) = expected {
                    assert_eq!(value.to_string().parse(), Ok(value));
                }
            }
        }
        check(&[TIME_UNITS, &[("h", 3_600_000), ("d", 86_400_000)]].concat(), Duration);
        check(size::SIZE_UNITS, ByteSize);
    }
}
