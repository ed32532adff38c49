//! Counts as people type them: `1000000` or `1_000_000`.
//!
//! A comma or a point separates thousands in some locales and decimals in others, so a count contains neither. The
//! error names the possible readings.

use std::fmt;
use std::ops::RangeInclusive;

/// Parses a whole number, which may have a sign. A number beyond `i128` saturates, so callers must check the range.
///
/// # Errors
/// A message for the user if `text` is malformed or ambiguous.
pub fn parse_count(text: &str) -> Result<i128, String> {
    let trimmed = trim(text);
    let unsigned = trimmed.strip_prefix(['+', '-']).unwrap_or(trimmed);
    let sign = if trimmed.starts_with('-') { "-" } else { "" };
    let Some(digits) = plain_digits(unsigned) else {
        return Err(separator_advice(sign, unsigned, "").unwrap_or_else(|| {
            format!("expected a whole number, as in 5000 or 1_000_000, got {text:?}")
        }));
    };
    let magnitude = digits.parse().unwrap_or(i128::MAX);
    Ok(if sign.is_empty() { magnitude } else { -magnitude })
}

/// Returns a parser of the counts in `range`, which serves as the `value_parser` of a flag.
pub fn count_in<T>(range: RangeInclusive<T>) -> impl Fn(&str) -> Result<T, String> + Clone
where
    T: TryFrom<i128> + PartialOrd + fmt::Display + Clone,
{
    move |text| match T::try_from(parse_count(text)?) {
        Ok(count) if range.contains(&count) => Ok(count),
        _ => Err(format!("{} is not in {}..={}", trim(text), range.start(), range.end())),
    }
}

/// Removes the whitespace and the zero-width characters that surround pasted text.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}'))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the digits of `text`, if it consists of digits with single underscores between them.
pub(super) fn plain_digits(text: &str) -> Option<String> {
    text.split('_').all(is_digits).then(|| text.replace('_', ""))
}

pub(super) fn is_separator(c: char) -> bool {
    matches!(c, ',' | '.' | '\'' | '’') || c.is_whitespace()
}

/// Says how to write `number`, if its digits are in groups of three, as in `1,000` or `1 000 000`.
pub(super) fn separator_advice(sign: &str, number: &str, unit: &str) -> Option<String> {
    let groups: Vec<&str> = number.split(is_separator).collect();
    let (first, rest) = groups.split_first()?;
    let is_grouped = groups.iter().all(|group| is_digits(group))
        && first.len() <= 3
        && !first.starts_with('0')
        && !rest.is_empty()
        && rest.iter().all(|group| group.len() == 3);
    // In `1,000.500` the two separators have different meanings.
    let mut separators = number.chars().filter(|c| is_separator(*c));
    let separator = separators.next()?;
    if !is_grouped || separators.any(|other| other != separator) {
        return None;
    }
    let thousands = format!("{sign}{}{unit}", groups.concat());
    let remedy = format!("write {thousands} or {sign}{}{unit}", groups.join("_"));
    if let ([decimals], ',' | '.') = (rest, separator) {
        let decimal = format!("{first}.{decimals}");
        let decimal = decimal.trim_end_matches('0').trim_end_matches('.');
        return Some(format!(
            "{sign}{number}{unit} could mean {thousands} or {sign}{decimal}{unit}; for the former, {remedy}"
        ));
    }
    Some(format!("only underscores may separate digits; {remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_may_have_underscores_a_sign_and_surrounding_space() {
        for (text, count) in [
            ("1_000_000", 1_000_000),
            ("10_00", 1_000),
            ("+5", 5),
            ("-1_000", -1_000),
            ("-0", 0),
            ("007", 7),
            ("\u{feff} 12\u{a0}\r\n", 12),
        ] {
            assert_eq!(parse_count(text), Ok(count), "{text:?}");
        }
    }

    #[test]
    fn refusals_name_the_readings_or_the_remedy() {
        for (text, message) in [
            ("1,000", "1,000 could mean 1000 or 1; for the former, write 1000 or 1_000"),
            ("10.000", "could mean 10000 or 10;"),
            ("-1,500", "could mean -1500 or -1.5;"),
            ("1,000,000", "write 1000000 or 1_000_000"),
            ("1\u{202f}000", "write 1000 or 1_000"),
            ("1'000", "write 1000 or 1_000"),
        ] {
            let error = parse_count(text).unwrap_err();
            assert!(error.contains(message), "{text:?}: {error}");
        }
        for text in
            ["", "-", "+-1", "_1", "1_", "1__0", "1.5", "1,5", "1,000.500", "10k", "1e6", "١"]
        {
            let error = parse_count(text).unwrap_err();
            assert!(error.starts_with("expected a whole number"), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_count_outside_its_range_is_refused_with_the_range() {
        let parse = count_in(1..=1_000_u32);
        assert_eq!(parse("1_000"), Ok(1_000));
        for text in ["0", "-1", "1_001", "4294967297", &"9".repeat(50)] {
            assert_eq!(parse(text), Err(format!("{text} is not in 1..=1000")));
        }
    }

    #[test]
    fn random_text_is_read_as_the_standard_parser_reads_it_without_underscores() {
        let mut rng = fastrand::Rng::with_seed(1);
        let alphabet: Vec<char> = "0011223456789__+-,. \u{a0}k".chars().collect();
        for _ in 0..20_000 {
            let length = rng.usize(..10);
            let text: String = (0..length).map(|_| alphabet[rng.usize(..alphabet.len())]).collect();
            match parse_count(&text) {
                Ok(count) => {
                    assert_eq!(text.trim().replace('_', "").parse(), Ok(count), "{text:?}")
                }
                Err(error) => assert!(text.parse::<i128>().is_err(), "{text:?}: {error}"),
            }
        }
    }
}
