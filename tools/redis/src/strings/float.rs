//! The arithmetic of `INCRBYFLOAT`.
//!
//! Redis adds `long double`s and prints 17 decimal places, so that 0.1 + 0.2 is 0.3. An `f64` would print
//! 0.30000000000000004. The gateway therefore adds decimals with 17 places, and uses an `f64` only for numbers that
//! have too many digits for that.

use crate::reply::Outcome;

const PLACES: usize = 17;
const ONE: u128 = 10_u128.pow(PLACES as u32);
/// Redis rejects a number of this length.
const TOO_LONG_BYTES: usize = 5 * 1024;

pub fn add(left: &[u8], right: &[u8]) -> Outcome<String> {
    let ((left, left_float), (right, right_float)) = (parse(left)?, parse(right)?);
    if let Some(sum) = left.zip(right).and_then(|(left, right)| left.checked_add(right)) {
        let (sign, units) = (if sum < 0 { "-" } else { "" }, sum.unsigned_abs());
        let text = format!("{sign}{}.{:0width$}", units / ONE, units % ONE, width = PLACES);
        return Ok(text.trim_end_matches('0').trim_end_matches('.').to_owned());
    }
    let sum = left_float + right_float;
    if !sum.is_finite() {
        return Err("ERR increment would produce NaN or Infinity".to_owned());
    }
    Ok(sum.to_string())
}

/// Returns the number as a decimal if it fits, and as a float.
fn parse(text: &[u8]) -> Outcome<(Option<i128>, f64)> {
    let text = str::from_utf8(text).ok().filter(|text| text.len() < TOO_LONG_BYTES).unwrap_or("");
    // Redis accepts the word for infinity, but not a number that overflows to it.
    let is_word = !text.bytes().any(|byte| byte.is_ascii_digit());
    match text.parse::<f64>() {
        Ok(float) if float.is_finite() || (float.is_infinite() && is_word) => {
            Ok((decimal(text), float))
        }
        _ => Err("ERR value is not a valid float".to_owned()),
    }
}

/// Converts a valid float to units of the last place, rounded to the nearest.
fn decimal(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let shift = i32::from(exponent.parse::<i16>().ok()?) + PLACES as i32 - fraction.len() as i32;
    match (10_i128.checked_pow(shift.unsigned_abs()), shift < 0) {
        (scale, false) => digits.checked_mul(scale?),
        (Some(scale), true) => Some(digits / scale + digits % scale / (scale / 2)),
        (None, true) => Some(0),
    }
}
