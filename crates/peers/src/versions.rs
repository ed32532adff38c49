//! Which versions and features this program knows, and what other nodes have told of theirs.
//!
//! Nodes of several releases work in one cluster while it is upgraded. So each node tells what its program
//! knows, in every ping and every heartbeat, and nothing is used that the other side has not told:
//!
//! - a *peer feature* is a message, or a way to send one, that concerns two nodes. It is used towards a node
//!   that has told it over the present link;
//! - a *state machine version* concerns all replicas of a group: they must apply an entry by the same rules
//!   (W8). A group goes over to a higher one by an entry, see `crates/raft/src/raise.rs`.
//!
//! State machine versions:
//!
//! | version | adds |
//! | --- | --- |
//! | 1 | the rules of the first release |
//! | 2 | the manager's group admits no node whose program knows less than the version of the entry |
//!
//! A node that tells nothing runs a program of the first release: it knows version 1 and no features.

use std::time::Duration;

use annulus_proto::v1;

/// The oldest state machine version whose entries this program applies.
pub const MACHINE_OLDEST: u16 = 1;
/// The newest one, below 2^12.
pub const MACHINE_NEWEST: u16 = 2;
/// The version to which a cluster goes over by itself, once all of its nodes know it. The versions above it wait for
/// an operator.
pub const MACHINE_PROPOSED: u16 = 1;
/// Peer feature: the peer port serves `Kv`, `Routes` and `Admin` to other nodes.
pub const PEER_FORWARDING: u64 = 1 << 0;
/// The peer features that this program understands, one bit each.
const FEATURES: u64 = PEER_FORWARDING;

/// What a node's program knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Abilities {
    /// The highest state machine version.
    pub machine_version: u16,
    /// Peer features, one bit each.
    pub features: u64,
}

impl Abilities {
    /// Those of this program.
    pub const OWN: Self = Self { machine_version: MACHINE_NEWEST, features: FEATURES };

    /// What a ping or a heartbeat told. A version beyond all that can be counts as the highest that can be.
    #[must_use]
    pub fn told(machine_version: u32, features: u64) -> Self {
        let machine_version = u16::try_from(machine_version).unwrap_or(u16::MAX);
        Self { machine_version: machine_version.max(MACHINE_OLDEST), features }
    }
}

/// A lease as nodes tell it.
#[must_use]
pub fn lease_ms(lease: Duration) -> u64 {
    u64::try_from(lease.as_millis()).unwrap_or(u64::MAX)
}

impl From<&v1::Ping> for Abilities {
    fn from(ping: &v1::Ping) -> Self {
        Self::told(ping.machine_version, ping.features)
    }
}

impl From<&v1::HeartbeatRequest> for Abilities {
    fn from(heartbeat: &v1::HeartbeatRequest) -> Self {
        Self::told(heartbeat.machine_version, heartbeat.features)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_stands_for_the_first_release() {
        let silent = Abilities::from(&v1::Ping::default());
        assert_eq!(silent, Abilities { machine_version: 1, features: 0 });
        assert_eq!(Abilities::told(7, 5), Abilities { machine_version: 7, features: 5 });
        assert_eq!(Abilities::told(70_000, 0).machine_version, u16::MAX);
    }
}
