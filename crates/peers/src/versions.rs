//! The versions and features that this release supports, and those that peers advertise.
//!
//! Different releases run side by side during a rolling upgrade. Each node therefore advertises its capabilities in
//! every ping and heartbeat, and uses only what the other side has advertised:
//!
//! - A *peer feature* is a message or transport between two nodes. It is used only with a peer that advertised it on
//!   the current connection.
//! - A *state machine version* applies to all replicas of a group, which must apply each entry by the same rules (W8).
//!   A group upgrades by committing a log entry; see `annulus-raft`. [`annulus_types::features`] lists what each
//!   version adds.
//!
//! A node that advertises nothing runs release 0.1.1, which has version 1 and no features.

use std::time::Duration;

use annulus_proto::v1;

/// The oldest state machine version that this release can apply.
pub const MIN_MACHINE_VERSION: u16 = 1;
/// The newest state machine version that this release can apply. Must be below 2^12. New clusters start with it.
pub const MAX_MACHINE_VERSION: u16 = 8;
/// An existing cluster upgrades to this version automatically once all its nodes support it. Higher versions require
/// `kvctl upgrade finish`.
pub const DEFAULT_MACHINE_VERSION: u16 = 1;
/// Peer feature: the peer port serves `Kv`, `Routes` and `Admin` to other nodes.
pub const PEER_FORWARDING: u64 = 1 << 0;
/// The bit set of peer features that this release supports.
const FEATURES: u64 = PEER_FORWARDING;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The highest supported state machine version.
    pub machine_version: u16,
    /// The bit set of supported peer features.
    pub features: u64,
}

impl Capabilities {
    /// The capabilities of this release.
    pub const OWN: Self = Self { machine_version: MAX_MACHINE_VERSION, features: FEATURES };

    /// Converts the values from a ping or heartbeat, clamping the version to the valid range.
    #[must_use]
    pub fn from_wire(machine_version: u32, features: u64) -> Self {
        let machine_version = u16::try_from(machine_version).unwrap_or(u16::MAX);
        Self { machine_version: machine_version.max(MIN_MACHINE_VERSION), features }
    }
}

#[must_use]
pub fn lease_ms(lease: Duration) -> u64 {
    u64::try_from(lease.as_millis()).unwrap_or(u64::MAX)
}

impl From<&v1::Ping> for Capabilities {
    fn from(ping: &v1::Ping) -> Self {
        Self::from_wire(ping.machine_version, ping.features)
    }
}

impl From<&v1::HeartbeatRequest> for Capabilities {
    fn from(heartbeat: &v1::HeartbeatRequest) -> Self {
        Self::from_wire(heartbeat.machine_version, heartbeat.features)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_that_advertises_no_capabilities_is_treated_as_the_first_release() {
        let silent = Capabilities::from(&v1::Ping::default());
        assert_eq!(silent, Capabilities { machine_version: 1, features: 0 });
        assert_eq!(Capabilities::from_wire(7, 5), Capabilities { machine_version: 7, features: 5 });
        assert_eq!(Capabilities::from_wire(70_000, 0).machine_version, u16::MAX);
    }
}
