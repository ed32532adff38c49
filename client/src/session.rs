//! Sessions: read-your-writes and monotonic reads on any replica (R5).
//!
//! A session is a client with a token that holds the highest revision seen for each shard (`annulus_types::session`).
//! The token accompanies every session read, and a replica that is behind it does not serve the read.
//!
//! # Invariants
//!
//! - Every receipt is merged into the token before its result is returned. If that fails, because the token is full or
//!   from another cluster, the call fails, since the guarantees would no longer hold.
//! - A token belongs to one cluster and is never used with another (W2).

use std::sync::Arc;

use annulus_types::{ClusterId, ErrorKind, Receipt, SessionToken};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::client::Client;
use crate::error::Error;

/// A handle whose reads see its own writes and never go back in time, within each shard. Created by
/// [`Client::session`]. Clones belong to the same session.
///
/// A read fails with [`ErrorKind::HistoryLost`] if the state that the session has seen no longer exists. The error
/// persists, so start a new session if the current state is acceptable.
#[derive(Clone, Debug)]
pub struct Session {
    pub(crate) client: Client,
}

/// The session token, shared by all clones of the session. Empty before the first reply.
#[derive(Clone, Debug, Default)]
pub(crate) struct SessionState(Arc<Mutex<Option<SessionToken>>>);

impl SessionState {
    pub(crate) fn token(&self) -> Option<SessionToken> {
        self.0.lock().clone()
    }

    /// Fails if the token belongs to another cluster.
    pub(crate) fn check(&self, cluster: ClusterId) -> Result<(), Error> {
        match &*self.0.lock() {
            Some(token) if token.cluster() != cluster => {
                Err(Error::refused(ErrorKind::WrongCluster { actual: cluster }))
            }
            _ => Ok(()),
        }
    }

    /// Records the revision of a receipt from `cluster` in the session token.
    pub(crate) fn observe(&self, cluster: ClusterId, receipt: &Receipt) -> Result<(), Error> {
        self.check(cluster)?;
        let mut session_token = self.0.lock();
        let token = session_token.get_or_insert_with(|| SessionToken::new(cluster));
        token
            .observe(receipt)
            .map_err(|problem| Error::bad_request("session_token", problem.to_string()))
    }
}

impl Session {
    pub(crate) fn new(client: &Client) -> Self {
        Self { client: client.with_session(SessionState::default()) }
    }

    /// Resumes a session from its [`Session::token`], which may come from another process. Sessions resumed from the
    /// same token are independent from then on.
    ///
    /// # Errors
    /// [`ErrorKind::BadRequest`] if the token is malformed, or [`ErrorKind::WrongCluster`] if it is from another
    /// cluster.
    pub fn from_token(client: &Client, token: &[u8]) -> Result<Self, Error> {
        if token.is_empty() {
            return Ok(Self::new(client));
        }
        let token = SessionToken::decode(token)
            .map_err(|problem| Error::bad_request("session_token", problem.to_string()))?;
        let client = client.with_session(SessionState(Arc::new(Mutex::new(Some(token)))));
        client.check_session()?;
        Ok(Self { client })
    }

    /// Returns the session's token for [`Session::from_token`]. It is empty before the first reply.
    #[must_use]
    pub fn token(&self) -> Bytes {
        self.client.session_token().map(|token| token.encode()).unwrap_or_default()
    }
}
