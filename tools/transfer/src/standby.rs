//! Lets the other operations recognise a standby, which only `restore --follow` may write to.
//!
//! Invariant: no message about a standby advises `--force` or deleting its marker, because that would destroy it.

use annulus_client::{Error, ErrorKind};
use annulus_types::reserved::{RESTORE_MARKER, standby_as_of_ms};

use crate::connection::{Connection, may_read};

/// Whether the cluster is a standby. For a caller who may not read the marker, it is none.
pub async fn check_standby(connection: &Connection) -> Result<bool, Error> {
    let caller = Box::pin(connection.caller()).await;
    if caller.is_some_and(|it| it.enabled && !may_read(&it.grants, RESTORE_MARKER)) {
        return Ok(false);
    }
    match connection.client.get(RESTORE_MARKER).await {
        Ok(found) => Ok(found.value.as_deref().and_then(standby_as_of_ms).is_some()),
        Err(error) if error.kind == ErrorKind::Forbidden => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether the cluster is a standby, as far as the caller can find out within the timeout. Only access control keeps
/// out every writer, so this merely catches mistakes.
pub async fn is_standby(connection: &Connection) -> bool {
    let check = Box::pin(check_standby(connection));
    matches!(tokio::time::timeout(connection.timeout, check).await, Ok(Ok(true)))
}

/// `action` follows the word "cannot".
pub fn cannot(action: &str) -> Error {
    let message = format!(
        "the cluster is a standby, and cannot {action} until `kvctl restore DEST --promote` has finished"
    );
    Error::bad_request("cluster", message)
}

pub async fn refuse_writes(connection: &Connection) -> Result<(), Error> {
    if is_standby(connection).await { Err(cannot("take other writes")) } else { Ok(()) }
}
