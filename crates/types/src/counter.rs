//! The rules of counters. Nodes apply them, and `transact` must compute the same results in the client.

use crate::Error;

/// The length of `i64::MIN` in decimal. No longer value is a number, even with leading zeros.
const MAX_NUMBER_BYTES: usize = 20;

#[must_use]
pub fn parse_number(value: &[u8]) -> Option<i64> {
    if value.len() > MAX_NUMBER_BYTES {
        return None;
    }
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// # Errors
/// `BadRequest` if no number lies within the bounds.
pub fn check_bounds(min: Option<i64>, max: Option<i64>) -> Result<(), Error> {
    match (min, max) {
        (Some(min), Some(max)) if min > max => {
            Err(Error::bad_request("max", format!("must be at least min ({min}), got {max}")))
        }
        _ => Ok(()),
    }
}

/// The sum, unless it overflows or is outside the inclusive bounds.
#[must_use]
pub fn sum_within(number: i64, delta: i64, min: Option<i64>, max: Option<i64>) -> Option<i64> {
    let bounds = min.unwrap_or(i64::MIN)..=max.unwrap_or(i64::MAX);
    number.checked_add(delta).filter(|sum| bounds.contains(sum))
}
