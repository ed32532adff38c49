//! The writes that are still running although their clients have hung up.
//!
//! A client that times out often reconnects and goes on. Redis would have applied its earlier write by then, so later
//! jobs wait for that write, which could otherwise undo them. A job waits only for jobs with lower numbers, so there
//! is no deadlock.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// A job, as other connections see it.
#[derive(Debug)]
pub struct Ticket {
    pub connection: i64,
    /// Orders the jobs of all connections by their arrival.
    number: u64,
    /// Has no permits, and is closed when the job has finished.
    pub finished: Semaphore,
}

#[derive(Debug, Default)]
pub struct LateWrites(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    next_number: u64,
    /// By key and number.
    writes: BTreeMap<(Bytes, u64), Arc<Ticket>>,
}

impl Table {
    /// Finds an unfinished write that the job of `ticket` must wait for. A connection orders its own jobs itself.
    fn earlier(&self, key: &Bytes, ticket: &Ticket) -> Option<&Arc<Ticket>> {
        self.writes
            .range((key.clone(), 0)..(key.clone(), ticket.number))
            .map(|(_, write)| write)
            .find(|write| write.connection != ticket.connection && !write.finished.is_closed())
    }
}

impl LateWrites {
    /// Numbers a new job. Also returns whether it must wait.
    pub fn admit(&self, connection: i64, keys: &[Bytes]) -> (Arc<Ticket>, bool) {
        let mut table = self.0.lock();
        table.next_number += 1;
        let ticket = Ticket { connection, number: table.next_number, finished: Semaphore::new(0) };
        let must_wait = !table.writes.is_empty()
            && keys.iter().any(|key| table.earlier(key, &ticket).is_some());
        (Arc::new(ticket), must_wait)
    }

    /// Waits until the earlier late writes of `keys` have finished.
    pub async fn wait(&self, keys: &[Bytes], ticket: &Ticket) {
        for key in keys {
            while let Some(write) = self.earlier(key, ticket) {
                let _closed = write.finished.acquire().await;
            }
        }
    }

    pub fn insert(&self, keys: &[Bytes], ticket: &Arc<Ticket>) {
        let entries = keys.iter().map(|key| ((key.clone(), ticket.number), Arc::clone(ticket)));
        self.0.lock().writes.extend(entries);
    }

    pub fn remove(&self, keys: &[Bytes], ticket: &Ticket) {
        let mut table = self.0.lock();
        for key in keys {
            table.writes.remove(&(key.clone(), ticket.number));
        }
    }

    fn earlier(&self, key: &Bytes, ticket: &Ticket) -> Option<Arc<Ticket>> {
        self.0.lock().earlier(key, ticket).cloned()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_later_jobs_of_other_connections_wait_for_a_late_write() {
        let (late, keys) = (LateWrites::default(), [Bytes::from("a"), Bytes::from("b")]);
        let [older, write] = [1, 2].map(|connection| late.admit(connection, &keys).0);
        late.insert(&keys[1..], &write);
        assert!(late.wait(&keys, &older).now_or_never().is_some());
        assert!(!late.admit(2, &keys).1 && !late.admit(3, &keys[..1]).1);

        let (later, must_wait) = late.admit(3, &keys);
        let mut waiting = Box::pin(late.wait(&keys, &later));
        assert!(must_wait && (&mut waiting).now_or_never().is_none());
        write.finished.close();
        assert!(waiting.now_or_never().is_some());

        late.remove(&keys[1..], &write);
        assert!(late.0.lock().writes.is_empty());
    }
}
