//! Parses the timeout of a request and derives the node's time limit from it. Pure.
//!
//! Like other gRPC servers, the node ignores a malformed timeout. Callers of this module then apply their own default.

use std::time::Duration;

use annulus_proto::metadata::WORK_TIMEOUT;
use tonic::metadata::MetadataMap;

/// The maximum time that is reserved for the reply to reach the caller.
const MAX_REPLY_MARGIN: Duration = Duration::from_millis(200);

/// The shorter of the gRPC timeout and the work timeout, or `None` if the request has no valid timeout.
#[must_use]
pub fn deadline_of(metadata: &MetadataMap) -> Option<Duration> {
    ["grpc-timeout", WORK_TIMEOUT].into_iter().filter_map(|key| timeout_of(metadata, key)).min()
}

/// Parses a number and a unit, in the format of `grpc-timeout`.
fn timeout_of(metadata: &MetadataMap, key: &str) -> Option<Duration> {
    let text = metadata.get(key)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(amount.saturating_mul(3600)),
        "M" => Duration::from_secs(amount.saturating_mul(60)),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    })
}

/// The part of a timeout that the node may use, so that the reply still arrives in time.
#[must_use]
pub fn working_limit(timeout: Duration) -> Duration {
    timeout.saturating_sub((timeout / 10).min(MAX_REPLY_MARGIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_parsed_in_every_unit_and_ignored_if_malformed() {
        let read = |text: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", text.parse().unwrap());
            deadline_of(&metadata)
        };
        assert_eq!(read("2M"), Some(Duration::from_secs(120)));
        assert_eq!(read("250m"), Some(Duration::from_millis(250)));
        assert_eq!(read("7n"), Some(Duration::from_nanos(7)));
        for malformed in ["", "S", "5", "-1S", "5s"] {
            assert_eq!(read(malformed), None, "{malformed:?}");
        }
        assert_eq!(deadline_of(&MetadataMap::new()), None);
        assert_eq!(working_limit(Duration::from_secs(1)), Duration::from_millis(900));
        assert_eq!(working_limit(Duration::from_secs(60)), Duration::from_millis(59_800));
    }
}
