//! Leader election. The leader is the holder of a lock, and the lock's value names it.

use annulus_types::{ErrorKind, Revision};
use bytes::Bytes;

use super::Acquire;
use crate::client::Client;
use crate::error::Error;
use crate::watch::{ChangeKind, WatchEvent, Watcher};

impl Client {
    /// Returns a handle to the election that uses the lock `key`.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::Error> {
    /// let leadership = client.election("{scheduler}/leader").campaign("host-1").await?;
    /// client.put("{scheduler}/plan", "...").fence(leadership.fence()).await?;
    /// leadership.resign().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn election(&self, key: impl Into<Bytes>) -> Election {
        Election { client: self.clone(), key: key.into() }
    }
}

/// An election, created by [`Client::election`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Election {
    client: Client,
    key: Bytes,
}

/// The leader of an [`Election`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The value that it campaigned with.
    pub value: Bytes,
    /// Its fencing token.
    pub token: Revision,
}

impl Election {
    /// Becomes a candidate. The resulting lock is the leadership, and lasts until it is resigned, dropped or lost.
    pub fn campaign(&self, value: impl Into<Bytes>) -> Acquire {
        self.client.lock(self.key.clone()).value(value)
    }

    /// Returns the current leader, if there is one.
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn leader(&self) -> Result<Option<Leader>, Error> {
        let found = self.client.get(self.key.clone()).await?;
        Ok(found.value.map(|value| Leader { value, token: found.version }))
    }

    /// Follows the changes of leader.
    #[must_use]
    pub fn observe(&self) -> Observer {
        let election = self.clone();
        Observer { election, watcher: None, is_listed: false, current: None, reported: None }
    }
}

/// Follows the leader of an election, created by [`Election::observe`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Observer {
    election: Election,
    watcher: Option<Watcher>,
    is_listed: bool,
    current: Option<Leader>,
    /// The last result of `next`.
    reported: Option<Option<Leader>>,
}

impl Observer {
    /// Returns the current leader on the first call, and then waits for each change. `None` means that there is no
    /// leader. An observer that falls behind the retained history skips to the current leader. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the watch cannot be started or is refused. Calling it again starts a new watch.
    pub async fn next(&mut self) -> Result<Option<Leader>, Error> {
        loop {
            let Some(watcher) = &mut self.watcher else {
                let Election { client, key } = &self.election;
                self.watcher = Some(client.watch(key.clone()).initial().await?);
                (self.is_listed, self.current) = (false, None);
                continue;
            };
            match watcher.next().await {
                Ok(WatchEvent::Change(change)) => {
                    let leader = Leader { value: change.value, token: change.version };
                    self.current = (change.kind == ChangeKind::Put).then_some(leader);
                }
                Ok(WatchEvent::Synced) => self.is_listed = true,
                Ok(WatchEvent::Progress(_)) => {}
                Err(error) => {
                    self.watcher = None;
                    match error.kind {
                        ErrorKind::Compacted { .. } | ErrorKind::HistoryLost => continue,
                        _ => return Err(error),
                    }
                }
            }
            if self.is_listed && self.reported.as_ref() != Some(&self.current) {
                self.reported = Some(self.current.clone());
                return Ok(self.current.clone());
            }
        }
    }
}
