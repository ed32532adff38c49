//! The error of a backup for which a node lacks disk space.
//!
//! `DiskFull` cannot carry a node or a size. A node therefore refuses with `NotReady`, and an older coordinator reports
//! that node's groups as leaderless. Only the text shows the cause, so it is used only to word the error.

use annulus_client::{Error, ErrorKind};
use annulus_types::disk::NO_ROOM_REMEDY;

use crate::errors;
use crate::output::{Answer, Format};

const LEADERLESS: &str = "no leader is available";

/// Formats `error` as `DiskFull` if a node's disk is its cause.
pub fn answer(error: &Error, format: Format) -> Option<Answer> {
    let ErrorKind::NotReady { reason } = &error.kind else { return None };
    if !reason.contains(NO_ROOM_REMEDY) {
        return None;
    }
    let causes: Vec<_> = reason.split("; ").filter(|part| !part.contains(LEADERLESS)).collect();
    let message = causes.join("; ").replace(char::is_control, " ");
    Some(errors::refusal(&Error::refused(ErrorKind::DiskFull), format, message, ()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_node_is_reported_as_disk_full_and_not_as_a_missing_leader() {
        let json = |reason| answer(&Error::refused(ErrorKind::NotReady { reason }), Format::Json);
        let leaderless = "the backup failed 10 times: no leader is available for groups 1, 2";
        let full = "node 1: the backup needs 9 free bytes in /data, but only 5 are free; free up space or \
                    enlarge the disk";
        let answer = json(format!("{leaderless}; {full}")).unwrap();
        let error: serde_json::Value = serde_json::from_str(&answer.err).unwrap();
        assert_eq!((answer.code, &error["kind"]), (3, &"DiskFull".into()));
        assert_eq!(error["message"], full);
        assert!(json(format!("{leaderless}; node 1: no reply in time")).is_none());
    }
}
