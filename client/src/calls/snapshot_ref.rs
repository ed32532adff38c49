//! The checks, header and errors that all reads of a snapshot share.

use annulus_proto::convert::{Header, SnapshotToken};
use annulus_types::{Consistency, ErrorKind};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::Error;

/// The snapshot that a call reads.
#[derive(Debug)]
pub(crate) struct SnapshotRef {
    pub(crate) token: SnapshotToken,
    /// The user for whom a node reads it.
    pub(crate) on_behalf_of: String,
    /// Dropping this closes the snapshot, unless it has reported an explicit close.
    pub(crate) closer: Mutex<Option<oneshot::Sender<()>>>,
}

impl SnapshotRef {
    /// Adds the snapshot, if there is one, to a header.
    pub(crate) fn extend(snapshot: Option<&Self>, header: Header) -> Header {
        let Some(Self { token, on_behalf_of, .. }) = snapshot else { return header };
        Header { snapshot: Some(token.clone()), on_behalf_of: on_behalf_of.clone(), ..header }
    }

    /// Refuses the options that would ask for other data than the snapshot has.
    pub(crate) fn check(
        consistency: &Consistency,
        strict: bool,
    ) -> Result<(), annulus_types::Error> {
        if strict || *consistency != Consistency::Any {
            let field = if strict { "strict" } else { "consistency" };
            return Err(annulus_types::Error::bad_request(field, "cannot be set for a snapshot"));
        }
        Ok(())
    }

    /// Restates the errors of routing and of older nodes, for a read that was valid when it was sent.
    pub(crate) fn explain(error: Error) -> Error {
        match &error.kind {
            ErrorKind::BadRequest { field, .. } if field == "consistency" => {
                Error::refused(ErrorKind::Unimplemented)
            }
            ErrorKind::BadRequest { field, message } if field == "node" => {
                annulus_types::Error::snapshot_ended(message).into()
            }
            ErrorKind::NoQuorum => {
                let reason = "a node that keeps a part of the snapshot is unreachable; retry, or open a new snapshot";
                annulus_types::Error::not_ready(reason).into()
            }
            _ => error,
        }
    }
}
