//! Number formatting.

use indicatif::HumanCount;

/// Adds thousands separators: `1234567` becomes `1,234,567`.
pub(super) fn grouped(number: u64) -> String {
    HumanCount(number).to_string()
}

/// A count with thousands separators and its noun: `1 file`, `2,000 files`.
pub(super) fn grouped_count(number: u64, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", grouped(number))
}

/// Formats microseconds as seconds with one decimal place.
pub(super) fn seconds(us: u64) -> String {
    let tenths = us.saturating_add(50_000) / 100_000;
    format!("{}.{} s", grouped(tenths / 10), tenths % 10)
}

/// Formats microseconds as whole milliseconds.
pub(super) fn millis(us: u64) -> String {
    format!("{} ms", grouped(us.saturating_add(500) / 1000))
}

pub(super) fn per_second(count: u64, us: u64) -> u64 {
    count.saturating_mul(1_000_000) / us.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_and_get_thousands_separators() {
        assert_eq!(
            grouped_count(1, "file") + ", " + &grouped_count(2000, "file"),
            "1 file, 2,000 files"
        );
        assert_eq!([49_999, 1_949_999, 61_000_000].map(seconds), ["0.0 s", "1.9 s", "61.0 s"]);
        assert_eq!(millis(812_499), "812 ms");
        assert_eq!((per_second(300, 100_000), per_second(1, 0)), (3000, 1_000_000));
    }
}
