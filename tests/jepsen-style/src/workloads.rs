//! Workloads generate and record the client operations of a run.
//!
//! - [`register`]: reads, writes, deletes and compare-and-swaps of shared keys, with some reads at followers.
//! - [`set`]: elements added to separate keys and to shared lists.
//! - [`counter`]: increments of shared counters.
//! - [`bank`]: transfers between accounts, as atomic batches. A run adds [`snapshots`] to it.
//! - [`modes`]: `session`, `bounded` and `any` reads of keys with one writer each.
//! - [`watch`], [`lease`], [`lock`] and [`append`]: the coordination features. The simulation runs these too.
//! - [`transfer`], [`cycle`] and [`booking`]: transactions across tags, which the simulation also runs.
//!
//! Each client is a closed loop with one operation in flight. Except for counters and balances, a key never gets the
//! same value twice, so checkers can tell writes apart.
//!
//! Invariants:
//! - An operation is recorded as *failed* only if its error guarantees that it was not and will not be applied. After
//!   any other error it is *unknown* (W4).
//! - Every key and range that a workload sends comes from [`Run::key`], because the cluster may hold a user's data.
//!   Histories name keys without the run's prefix.

pub mod append;
pub mod bank;
pub mod booking;
mod calls;
pub(crate) mod context;
pub mod counter;
pub mod cycle;
pub mod lease;
pub mod lock;
pub mod modes;
pub(crate) mod paced;
pub mod register;
pub mod set;
pub mod snapshots;
pub(crate) mod together;
pub mod transfer;
pub mod watch;

use std::io::Write;

use annulus_runtime::Clock;

pub use self::context::{ClientContext, Counts, Run, Shape, Workload};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Register,
    Set,
    Counter,
    Bank,
    Modes,
    Watch,
    Lease,
    Lock,
    Append,
    Transfer,
    Cycle,
    Booking,
}

impl Kind {
    /// Every workload with its command-line name.
    pub const NAMES: [(&'static str, Self); 12] = [
        ("register", Self::Register),
        ("set", Self::Set),
        ("counter", Self::Counter),
        ("bank", Self::Bank),
        ("modes", Self::Modes),
        ("watch", Self::Watch),
        ("lease", Self::Lease),
        ("lock", Self::Lock),
        ("append", Self::Append),
        ("transfer", Self::Transfer),
        ("cycle", Self::Cycle),
        ("booking", Self::Booking),
    ];

    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::NAMES.iter().find(|(known, _)| *known == name).map(|(_, kind)| *kind)
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(_, known)| *known == self).map_or("?", |(name, _)| name)
    }

    /// Creates the workload, which writes its history to `sink`.
    #[must_use]
    pub fn begin(
        self,
        shape: Shape,
        clock: Clock,
        sink: Box<dyn Write + Send>,
    ) -> Box<dyn Workload> {
        match self {
            Self::Register => Box::new(register::Register::new(clock, sink)),
            Self::Set => Box::new(set::Set::new(clock, sink)),
            Self::Counter => Box::new(counter::Counter::new(clock, sink)),
            Self::Bank => Box::new(bank::Bank::new(clock, sink)),
            Self::Modes => Box::new(modes::Modes::new(shape, clock, sink)),
            Self::Watch => Box::new(watch::Watches::new(clock, sink)),
            Self::Lease => Box::new(lease::Leases::new(clock, sink)),
            Self::Lock => Box::new(lock::Locks::new(clock, sink)),
            Self::Append => Box::new(append::Appends::new(clock, sink)),
            Self::Transfer => Box::new(transfer::Transfers::new(clock, sink)),
            Self::Cycle => Box::new(cycle::Cycles::new(clock, sink)),
            Self::Booking => Box::new(booking::Bookings::new(clock, sink)),
        }
    }
}
