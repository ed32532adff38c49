//! Sizes as people type them: `10GB`, `10 GiB`, `2Gi` or `1.5GiB`, in upper or lower case.
//!
//! `GB` is decimal, and `Gi` and `GiB` are binary. `G` alone is refused, because it is decimal in Kubernetes and Redis
//! but binary in Docker. The arithmetic is exact, and its result is rounded to the nearest byte. The parser of
//! `bytesize` is not used, because it computes with floats and saturates on overflow.

use std::fmt;
use std::str::FromStr;

use bytesize::{GIB, KIB, MIB};

use super::count::{is_separator, plain_digits, separator_advice, trim};
use super::write_exact;

/// The units that `Display` prints, largest first. Older releases accept no others.
pub(super) const SIZE_UNITS: &[(&str, u64)] = &[("GiB", GIB), ("MiB", MIB), ("KiB", KIB), ("B", 1)];
/// The prefixes of the first to fifth power of 1000 or 1024.
const PREFIXES: [char; 5] = ['K', 'M', 'G', 'T', 'P'];

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SizeError {
    /// This text is not a number with a known unit.
    Malformed(String),
    /// The text has several readings, or one that is unlikely to be intended. This message gives the remedy.
    Unclear(String),
    TooLarge,
}

impl fmt::Display for SizeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(text) => {
                write!(f, "expected a size such as 512MiB, 1.5GiB or 10GB, got {text:?}")
            }
            Self::Unclear(message) => f.write_str(message),
            Self::TooLarge => f.write_str("must be less than 16384PiB (2^64 bytes)"),
        }
    }
}

impl std::error::Error for SizeError {}

impl ByteSize {
    /// Parses a size that may also be a plain number, for a flag or setting whose name says that it counts bytes.
    ///
    /// # Errors
    /// Fails if `text` is malformed, ambiguous or too large.
    pub fn parse_or_bytes(text: &str) -> Result<Self, SizeError> {
        parse(text, true)
    }

    /// The size for a message, such as `10GB` where `Display` prints `9765625KiB`. It parses back to the same size, but
    /// not in older releases.
    #[must_use]
    pub fn legible(self) -> String {
        let mut best = self.to_string();
        let is_short = best.bytes().filter(u8::is_ascii_digit).count() <= 4;
        if is_short || self.0 < 1_000_000 {
            return best;
        }
        for (power, prefix) in (1..).zip(PREFIXES) {
            for (base, suffix) in [(1_024_u128, "iB"), (1_000, "B")] {
                let factor = base.pow(power);
                let hundredths = (u128::from(self.0) * 100 + factor / 2) / factor;
                let number = format!("{}.{:02}", hundredths / 100, hundredths % 100);
                let number = number.trim_end_matches('0').trim_end_matches('.');
                let text = format!("{number}{prefix}{suffix}");
                let is_plain = (100..1_000_000).contains(&hundredths);
                if is_plain && text.len() < best.len() && text.parse() == Ok(self) {
                    best = text;
                }
            }
        }
        best
    }
}

impl FromStr for ByteSize {
    type Err = SizeError;

    /// Only zero may lack a unit.
    fn from_str(text: &str) -> Result<Self, SizeError> {
        parse(text, false)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_exact(f, self.0, SIZE_UNITS)
    }
}

fn parse(text: &str, is_unit_optional: bool) -> Result<ByteSize, SizeError> {
    let malformed = || SizeError::Malformed(text.to_owned());
    let trimmed = trim(text);
    let unsigned = trimmed.strip_prefix('+').unwrap_or(trimmed);
    let number = unsigned.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &unsigned[number.len()..];
    let number = trim(number);

    let Some((whole, fraction)) = split_decimal(number) else {
        return Err(number_advice(number, unit).map_or_else(malformed, SizeError::Unclear));
    };
    let is_zero = whole.bytes().chain(fraction.bytes()).all(|digit| digit == b'0');
    if unit.is_empty() && !is_zero && !(is_unit_optional && fraction.is_empty()) {
        let example = if fraction.is_empty() { "B for bytes" } else { "GiB" };
        return Err(SizeError::Unclear(format!(
            "missing unit: write, for example, {number}MiB or {number}{example}"
        )));
    }
    let Some(factor) = factor(unit) else {
        return Err(prefix_advice(number, unit).map_or_else(malformed, SizeError::Unclear));
    };
    let bytes = multiply(&whole, &fraction, factor).ok_or(SizeError::TooLarge)?;
    // Rounding must not produce zero, which turns some limits off.
    if !is_zero && (bytes == 0 || (factor == 1 && !fraction.is_empty())) {
        return Err(SizeError::Unclear(format!(
            "{number}{unit} is not a whole number of bytes; check the unit"
        )));
    }
    Ok(ByteSize(bytes))
}

/// Returns the digits before and after the decimal point. The latter are empty if there is no point.
fn split_decimal(number: &str) -> Option<(String, String)> {
    match number.split_once('.') {
        None => Some((plain_digits(number)?, String::new())),
        Some(("", fraction)) => Some(("0".to_owned(), plain_digits(fraction)?)),
        Some((whole, fraction)) => Some((plain_digits(whole)?, plain_digits(fraction)?)),
    }
}

/// The number of bytes in `unit`.
fn factor(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_uppercase();
    if matches!(&*unit, "" | "B" | "BYTE" | "BYTES") {
        return Some(1);
    }
    let (power, suffix) = (1..)
        .zip(PREFIXES)
        .find_map(|(power, prefix)| Some((power, unit.strip_prefix(prefix)?)))?;
    match suffix {
        "B" => Some(1_000_u64.pow(power)),
        "I" | "IB" => Some(1_024_u64.pow(power)),
        _ => None,
    }
}

/// Multiplies a decimal number by `factor`, and rounds half up. Returns `None` on overflow.
fn multiply(whole: &str, fraction: &str, factor: u64) -> Option<u64> {
    // Long multiplication from the last digit is exact for a fraction of any length. It counts half bytes, so that the
    // result can be rounded.
    let mut half_bytes = 0;
    for digit in fraction.bytes().rev() {
        half_bytes = (u64::from(digit - b'0') * 2 * factor + half_bytes) / 10;
    }
    whole.parse::<u64>().ok()?.checked_mul(factor)?.checked_add(half_bytes.div_ceil(2))
}

/// Says how to write a number that has a decimal comma, or separators between its thousands.
fn number_advice(number: &str, unit: &str) -> Option<String> {
    if let Some(advice) = separator_advice("", number, unit) {
        return Some(advice);
    }
    let with_point = number.replace(',', ".");
    if split_decimal(&with_point).is_some() {
        return Some(format!("use a decimal point: {with_point}{unit}"));
    }
    plain_digits(&number.replace(is_separator, ""))?;
    Some("only underscores may separate digits, as in 1_024.5MiB".to_owned())
}

/// Names both readings of a unit that is only a prefix, such as `G`.
fn prefix_advice(number: &str, unit: &str) -> Option<String> {
    let prefix = unit.to_ascii_uppercase().parse().ok().filter(|c| PREFIXES.contains(c))?;
    Some(format!(
        "{number}{unit} could mean {number}{prefix}B (powers of 1000) or {number}{prefix}iB (powers of 1024); \
         write one of these"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::human_bytes;
    use super::*;

    #[test]
    fn sizes_are_read_as_people_type_them() {
        for (text, bytes) in [
            ("10GB", 10_000_000_000),
            ("10gb", 10_000_000_000),
            ("1kB", 1_000),
            ("10 GiB", 10 << 30),
            (" 10\u{a0}GIB\r\n", 10 << 30),
            ("2Gi", 2 << 30),
            ("512mi", 512 << 20),
            ("1.5GiB", 3 << 29),
            (".5GiB", 1 << 29),
            ("1.2GiB", 1_288_490_189),
            ("2TiB", 2 << 40),
            ("1_000_000B", 1_000_000),
            ("100 bytes", 100),
            ("0", 0),
            ("18446744073709551615B", u64::MAX),
            ("18446.744073709551615PB", u64::MAX),
            ("1.0004999999999999999999999999999999999999999KB", 1_000),
            ("1.0005KB", 1_001),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text:?}");
        }
    }

    #[test]
    fn refusals_name_the_readings_or_the_remedy() {
        for (text, message) in [
            ("512", "512MiB or 512B for bytes"),
            ("1.5", "1.5MiB or 1.5GiB"),
            ("10G", "10GB (powers of 1000) or 10GiB (powers of 1024)"),
            ("512m", "512MB (powers of 1000) or 512MiB"),
            ("1,000", "could mean 1000 or 1;"),
            ("1,500 MiB", "could mean 1500MiB or 1.5MiB;"),
            ("1,5GiB", "use a decimal point: 1.5GiB"),
            ("1,000,000B", "write 1000000B or 1_000_000B"),
            ("1,024.5MiB", "only underscores"),
            ("1.5B", "not a whole number of bytes"),
            ("0.0001KiB", "not a whole number of bytes"),
            ("16384PiB", "less than 16384PiB"),
            ("18446.744073709551616PB", "less than 16384PiB"),
            ("18446744073709551616B", "less than 16384PiB"),
        ] {
            let error = text.parse::<ByteSize>().unwrap_err().to_string();
            assert!(error.contains(message), "{text:?}: {error}");
        }
        for text in ["", "GiB", "-1GiB", "1e3MB", "50%", "1Gbit", "1GiB2", "1GiB 512MiB", "1_GiB"] {
            assert_eq!(text.parse::<ByteSize>(), Err(SizeError::Malformed(text.to_owned())));
        }
    }

    #[test]
    fn a_plain_number_is_bytes_only_on_request() {
        for (text, bytes) in [("5", 5), ("+5", 5), ("1_000", 1_000), ("1KiB", 1_024)] {
            assert_eq!(ByteSize::parse_or_bytes(text), Ok(ByteSize(bytes)), "{text}");
        }
        for text in ["1.5", "1.000", "1,000", "10k", "-5"] {
            assert!(ByteSize::parse_or_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn messages_show_a_size_as_it_was_probably_typed() {
        for text in
            ["0B", "20000B", "1536KiB", "1024GiB", "1MB", "16MB", "10GB", "1.2GiB", "1234567B"]
        {
            assert_eq!(text.parse::<ByteSize>().unwrap().legible(), text);
        }
    }

    #[test]
    fn random_decimals_are_rounded_to_the_nearest_byte() {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..10_000 {
            let power = rng.u32(1..=5);
            let (base, suffix) = [(1_000_u128, "B"), (1_024, "i"), (1_024, "iB")][rng.usize(..3)];
            let thousandths = u128::from(rng.u64(..) >> rng.u32(..64));
            let prefix = PREFIXES[power as usize - 1];
            let text =
                format!("{}.{:03} {prefix}{suffix}", thousandths / 1_000, thousandths % 1_000);
            let text = if rng.bool() { text.to_lowercase() } else { text };
            let expected = u64::try_from((thousandths * base.pow(power) + 500) / 1_000);
            let expected = expected.map(ByteSize).map_err(|_| SizeError::TooLarge);
            assert_eq!(text.parse(), expected, "{text}");
        }
    }

    #[test]
    fn every_printed_size_can_be_typed_back() {
        let mut rng = fastrand::Rng::with_seed(2);
        for _ in 0..2_000 {
            let size = ByteSize(rng.u64(..1_000) * rng.u64(1_000..=1_024).pow(rng.u32(..5)));
            assert_eq!(size.to_string().parse(), Ok(size));
            assert_eq!(size.legible().parse(), Ok(size));
            let rounded: ByteSize = human_bytes(size.0).parse().unwrap();
            assert!(rounded.0.abs_diff(size.0) <= size.0 / 19, "{size} became {rounded}");
        }
    }

    #[test]
    fn random_text_is_refused_or_keeps_the_meaning_of_a_plain_number() {
        let mut rng = fastrand::Rng::with_seed(3);
        let alphabet: Vec<char> = "00112345_+-,. \u{a0}’éKgiB".chars().collect();
        for _ in 0..20_000 {
            let length = rng.usize(..8);
            let text: String = (0..length).map(|_| alphabet[rng.usize(..alphabet.len())]).collect();
            let size = ByteSize::parse_or_bytes(&text);
            if let Ok(bytes) = text.parse() {
                assert_eq!(size, Ok(ByteSize(bytes)), "{text:?}");
            }
            assert!(size.is_err() || !text.contains([',', '-']), "{text:?}");
        }
    }
}
