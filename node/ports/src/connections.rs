//! Counts the open connections of a port.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Clones share the count.
#[derive(Clone, Default)]
pub struct Connections(Arc<AtomicU64>);

/// Counts until it is dropped.
pub(crate) struct OpenConnection(Connections);

impl Connections {
    pub(crate) fn add(&self) -> OpenConnection {
        self.0.fetch_add(1, Ordering::Relaxed);
        OpenConnection(self.clone())
    }

    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
