//! Lets the other operations recognise a standby, which only `restore --follow` may write to.
//!
//! Invariant: no message about a standby advises `--force` or deleting its marker, because that would destroy it.

use std::time::Duration;

use annulus_client::Error;
use annulus_health::{RESTORE_MARKER, standby_as_of_ms};

use crate::connection::{Connection, may_read};

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the cluster is a standby, as far as the caller can find out quickly. Only access control keeps out every
/// writer, so this merely catches mistakes.
pub async fn is_standby(connection: &Connection) -> bool {
    let marker = Box::pin(async {
        let caller = connection.caller().await;
        if caller.is_some_and(|it| it.enabled && !may_read(&it.grants, RESTORE_MARKER)) {
            return None;
        }
        connection.client.get(RESTORE_MARKER).await.ok()?.value
    });
    let marker = tokio::time::timeout(connection.timeout.min(CHECK_TIMEOUT), marker).await;
    marker.ok().flatten().is_some_and(|marker| standby_as_of_ms(&marker).is_some())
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
