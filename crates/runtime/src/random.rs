//! Random numbers, seeded by the operating system in production and by a fixed seed in simulations.
//!
//! Use them only for ids and jitter. They are not cryptographically secure.

use std::sync::Arc;

use parking_lot::Mutex;

/// A shared source of random numbers. Cheap to clone; clones share their sequence.
#[derive(Clone, Debug)]
pub struct Random(Arc<Mutex<fastrand::Rng>>);

impl Random {
    /// Creates a generator seeded by the operating system.
    ///
    /// # Errors
    /// Fails if the operating system provides no randomness. There is no fallback, because ids could then collide.
    pub fn from_os() -> std::io::Result<Self> {
        let mut seed = [0; 8];
        #[expect(
            clippy::disallowed_methods,
            reason = "this is the wrapper that all other code must use"
        )]
        getrandom::fill(&mut seed).map_err(std::io::Error::other)?;
        Ok(Self::seeded(u64::from_le_bytes(seed)))
    }

    /// Creates a deterministic generator.
    #[must_use]
    pub fn seeded(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(fastrand::Rng::with_seed(seed))))
    }

    #[must_use]
    pub fn u64(&self) -> u64 {
        self.0.lock().u64(..)
    }

    /// Returns a number in `0..below`, or 0 if `below` is 0.
    #[must_use]
    pub fn below(&self, below: u64) -> u64 {
        if below == 0 { 0 } else { self.0.lock().u64(..below) }
    }

    /// Returns 16 random bytes for an id. Their entropy is limited to the seed's 64 bits.
    #[must_use]
    pub fn identity(&self) -> [u8; 16] {
        let mut rng = self.0.lock();
        let mut bytes = [0; 16];
        rng.fill(&mut bytes);
        bytes
    }
}
