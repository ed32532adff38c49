//! Sessions that span commands (`--session`). The file holds only the session token. It is read before the command's
//! first request and replaced after the response.
//!
//! Only one command at a time may use a file. With two, the last to finish overwrites the other's token.
//!
//! An unreadable or invalid file fails the command before anything is sent. An unwritable file replaces the result with
//! an error, because the next command would lose the session guarantee. After a write, that error reports that the
//! write was applied.

use std::path::Path;

use annulus_client::{Client, Error, Fence, MayHaveApplied, Session, Txn};
use annulus_types::limits::SESSION_TOKEN_BYTES;

use crate::context::Context;
use crate::input::{read_file_if_any, replace_file};

/// The option name used in errors.
const FIELD: &str = "session";

/// A command's session, and the file that stores it, if any.
#[derive(Debug)]
pub struct CommandSession<'a> {
    pub session: Session,
    pub client: Client,
    file: Option<&'a Path>,
}

impl<'a> CommandSession<'a> {
    /// Connects and resumes the session in `file`, or starts a new one if the file does not exist. Without `file`, the
    /// session lasts for this command only.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, or the file does not hold a session token of this cluster.
    pub async fn open(context: &Context, file: Option<&'a Path>) -> Result<Self, Error> {
        let token = match file {
            Some(path) => Some(read_file_if_any(FIELD, path, SESSION_TOKEN_BYTES as u64).await?),
            None => None,
        };
        let client = context.connect().await?;
        let session = Session::from_token(&client, &token.unwrap_or_default())?;
        Ok(Self { session, client, file })
    }

    /// Starts a transaction. Without a file it bypasses the session, so that a status request can replace a lost reply.
    pub fn txn(&self, fence: Option<Fence>) -> Txn {
        let txn = if self.file.is_some() { self.session.txn() } else { self.client.txn() };
        fence.into_iter().fold(txn, Txn::fence)
    }

    /// Saves the session token. `applied` is whether the command has changed data, and goes into the error if the file
    /// cannot be written.
    pub async fn save(&self, applied: MayHaveApplied) -> Result<(), Error> {
        let Some(path) = self.file else { return Ok(()) };
        replace_file(FIELD, path, self.session.token())
            .await
            .map_err(|error| Error { may_have_applied: applied, ..error })
    }
}
