//! Deterministic, seeded implementations of the disk and network traits of `annulus-runtime`, for tests and simulation.

mod disk;
mod network;

pub use disk::{DiskCounters, DiskUsage, SimDisk};
pub use network::{Cut, SimNetwork, SimWorld};
