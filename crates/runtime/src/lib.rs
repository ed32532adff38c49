//! Abstractions over the operating system. [`Env`] bundles the clock, randomness, network, disk and tasks. It is
//! created once, in `main` or by a simulation, and passed to every component.
//!
//! Implementations are chosen at run time rather than by generics or cargo features, so one build serves both
//! production and simulation. `clippy.toml` bans the APIs that would bypass them. The simulated disk and network are in
//! `tests/simulated`.

pub mod blocking;
pub mod clock;
mod dial;
pub mod disk;
pub mod logging;
pub mod names;
pub mod network;
mod pool;
pub mod random;
mod round;
pub mod shutdown;
pub mod tasks;
pub mod threads;
mod weaken;

use std::sync::Arc;

pub use blocking::Blocking;
pub use clock::{BootTime, Clock};
pub use disk::{Disk, DiskFile, DiskLock, Open, RealDisk, Space};
pub use network::{ByteStream, Listener, Network, RealNetwork, Stream};
pub use pool::ThreadPool;
pub use random::Random;
pub use round::wake_after_round;
pub use tasks::{OnEnd, Tasks};

/// The note that a program adds to every speed that it reports. `None` in an optimised build.
pub const UNOPTIMISED_NOTE: Option<&str> = if cfg!(debug_assertions) {
    Some("unoptimised: this build is several times slower than one from `cargo install`")
} else {
    None
};

/// A component's only access to the operating system.
#[derive(Clone, Debug)]
pub struct Env {
    pub clock: Clock,
    pub random: Random,
    pub network: Arc<dyn Network>,
    pub disk: Arc<dyn Disk>,
    pub tasks: Tasks,
    /// Runs work that would block an async task.
    pub blocking: Blocking,
}

impl Env {
    /// Creates an environment backed by the operating system. Fails if that provides no randomness.
    pub fn real() -> std::io::Result<Self> {
        Ok(Self {
            clock: Clock::real(),
            random: Random::from_os()?,
            network: Arc::new(RealNetwork),
            disk: Arc::new(RealDisk),
            tasks: Tasks::new(),
            blocking: Blocking::Aside,
        })
    }
}
