//! The Annulus load generator. It drives a key-value store, measures it, and validates what it reads.
//!
//! A [`Target`] is an Annulus cluster behind one shared client, another store, or a baseline that does the minimum work
//! of any store on this machine. All targets use the same loop ([`drive()`]), keys and values ([`Space`]) and
//! histograms ([`record`]), so their results are comparable.
//!
//! # Measurements
//! - A *closed loop* keeps a fixed number of operations in flight. It shows the peak throughput, but its latencies omit
//!   the requests that would have arrived during a stall (coordinated omission).
//! - An *open loop* schedules operations at a fixed rate. Latency counts from the scheduled time, so a stall affects
//!   every operation that was due during it. Operations that were due but never started are counted as unsent. The
//!   cause is the in-flight limit, or the load generator itself.
//! - *Per-operation* costs are the costs of the store's processes during the measurement, divided by the number of
//!   successful operations.
//!
//! # Validation
//! Every value identifies its key and the write that produced it. A read is a violation if it returns another key's
//! value, a version older than one acknowledged before the read started, or a write that was rejected as not applied.
//! A scan must also return its keys in order, and omit none that was acknowledged before it started.

#![deny(missing_docs)]

pub mod cost;
pub mod drive;
pub mod keys;
mod listing;
mod pace;
mod plot;
pub mod record;
pub mod report;
pub mod space;
mod tags;
pub mod target;
pub mod workload;

pub use cost::Meter;
pub use drive::{Outcome, Plan, Second, drive, fill, remove};
pub use keys::Distribution;
pub use report::Report;
pub use space::{Space, Violation};
pub use tags::Tags;
pub use target::{Cluster, Failure, Found, Target};
pub use workload::Workload;
