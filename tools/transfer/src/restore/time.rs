//! Parses the value of `--at`: `latest`, or a time of RFC 3339 with the liberties that people take when they type one.
//!
//! Invariant: a time zone is never guessed, and a fraction is rounded down, so the result is not after the time meant.

use std::time::UNIX_EPOCH;

use annulus_client::Error;

use crate::backup::log::When;

const MAX_SHOWN_CHARS: usize = 64;

/// Accepts a space instead of `T`, omitted seconds, and the zones `Z`, `UTC`, `+02`, `+0200` and `+02:00`.
pub fn parse_when(text: &str) -> Result<When, Error> {
    let upper = text.trim().to_ascii_uppercase();
    if upper == "LATEST" {
        return Ok(When::Latest);
    }
    let problem = match local_ms(&upper) {
        Some((_, "")) => "has no time zone; add Z for UTC, or an offset such as +02:00",
        local => match local.and_then(|(ms, zone)| ms.checked_add_signed(-offset_ms(zone)?)) {
            Some(unix_ms) => return Ok(When::At(unix_ms)),
            None => {
                "is neither `latest` nor a valid time since 1970, such as 2027-01-31T14:05:00Z or \
                 '2027-01-31 16:05+02:00'"
            }
        },
    };
    let shown: String = text.chars().take(MAX_SHOWN_CHARS).collect();
    Err(Error::bad_request("at", format!("{shown:?} {problem}")))
}

/// Returns the date and time as if they were in UTC, and the text after them.
fn local_ms(text: &str) -> Option<(u64, &str)> {
    let (date, rest) = text.split_once(['T', ' ']).filter(|_| text.is_ascii())?;
    let end = rest.find(|it: char| !it.is_ascii_digit() && !":.,".contains(it));
    let (clock, zone) = rest.split_at(end.unwrap_or(rest.len()));
    let (whole, fraction) = clock.split_once(['.', ',']).unwrap_or((clock, "0"));
    let seconds = match clock.len() {
        5 => ":00",
        _ if whole.len() == 8 => "",
        _ => return None,
    };
    if date.len() != 10 || fraction.is_empty() || fraction.contains([':', '.', ',']) {
        return None;
    }
    let time = humantime::parse_rfc3339(&format!("{date}T{whole}{seconds}Z")).ok()?;
    let millis: u64 = format!("{fraction:0<3.3}").parse().ok()?;
    Some((time.duration_since(UNIX_EPOCH).ok()?.as_secs() * 1_000 + millis, zone.trim_start()))
}

fn offset_ms(zone: &str) -> Option<i64> {
    let (sign, digits) = match zone.as_bytes() {
        b"Z" | b"UTC" => return Some(0),
        [b'+', digits @ ..] => (1, digits),
        [b'-', digits @ ..] => (-1, digits),
        _ => return None,
    };
    let number = |tens: u8, ones: u8| {
        let is_number = tens.is_ascii_digit() && ones.is_ascii_digit();
        is_number.then(|| i64::from((tens - b'0') * 10 + (ones - b'0')))
    };
    let (hours, minutes) = match *digits {
        [a, b] => (number(a, b)?, 0),
        [a, b, c, d] | [a, b, b':', c, d] => (number(a, b)?, number(c, d)?),
        _ => return None,
    };
    (hours < 24 && minutes < 60).then_some(sign * (hours * 60 + minutes) * 60_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::log::time_text;

    #[test]
    fn usual_spellings_name_the_same_moment() {
        assert_eq!(parse_when(" Latest").unwrap(), When::Latest);
        for (text, millis) in [
            ("2027-01-31T14:05:00Z", 0),
            ("2027-01-31t14:05:00.5z", 500),
            ("2027-01-31 14:05 UTC", 0),
            ("2027-01-31 16:05:00.123999999999 +0200", 123),
            ("2027-01-31T19:35:00,04+05:30", 40),
            ("2027-02-01T02:05+12", 0),
            ("2027-01-31T06:05:00-08:00", 0),
        ] {
            assert_eq!(parse_when(text).unwrap(), When::At(1_801_404_300_000 + millis), "{text}");
        }
    }

    #[test]
    fn doubtful_times_are_refused_with_a_remedy() {
        let message = |text| parse_when(text).unwrap_err().to_string();
        assert!(message("2027-01-31 14:05:00").contains("has no time zone; add Z"));
        for text in [
            "",
            "14:05Z",
            "2027-01-31",
            "2027-02-30T14:05Z",
            "2027-01-31T24:05Z",
            "2027-01-31T14:05.5Z",
            "2027-01-31T14:05:00.Z",
            "2027-01-31T14:05+24:00",
            "2027-01-31 14:05 CET",
            "1970-01-01T00:00+01:00",
        ] {
            assert!(message(text).contains("such as 2027-01-31T14:05:00Z"), "{text}");
        }
    }

    #[test]
    fn every_printed_time_is_read_back_and_no_typo_panics() {
        let mut random = fastrand::Rng::with_seed(1);
        let typos: Vec<char> = "09:.,+-TZ ü".chars().collect();
        for _ in 0..5_000 {
            let unix_ms = random.u64(..253_402_300_800_000);
            let mut text = time_text(unix_ms);
            assert_eq!(parse_when(&text).unwrap(), When::At(unix_ms), "{text}");
            let start = random.usize(..text.len());
            let end = text.len().min(start + random.usize(..4));
            text.replace_range(start..end, &typos[random.usize(..typos.len())].to_string());
            assert_ne!(parse_when(&text).ok(), Some(When::Latest));
        }
    }
}
