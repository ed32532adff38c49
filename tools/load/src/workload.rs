//! The YCSB workloads, and workloads with a single kind of operation.

use annulus_runtime::Random;
use serde::Serialize;

use crate::keys::Distribution;

/// The longest scan of any workload.
const MAX_SCAN_KEYS: u64 = 100;

/// A mix of operations.
///
/// An update writes the whole value. YCSB's default updates one field of ten, which would be a read and a write in a
/// key-value store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Workload {
    /// Half reads, half updates.
    A,
    /// 95 % reads, 5 % updates.
    B,
    /// Only reads.
    C,
    /// 95 % reads of the newest keys, 5 % inserts.
    D,
    /// 95 % scans of 1 to 100 keys, 5 % inserts.
    E,
    /// Half reads, half read-modify-writes.
    F,
    /// Only updates.
    Put,
    /// Only reads.
    Get,
    /// Only inserts.
    Insert,
    /// Only scans of 100 keys.
    List,
}

/// One kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Reads a key.
    Read,
    /// Writes a key that exists.
    Update,
    /// Writes a key that does not exist.
    Insert,
    /// Reads a key, then writes it.
    ReadModifyWrite,
    /// Reads consecutive keys.
    Scan,
}

impl Kind {
    /// All kinds, in declaration order.
    pub const ALL: [Self; 5] =
        [Self::Read, Self::Update, Self::Insert, Self::ReadModifyWrite, Self::Scan];

    /// The label in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Update => "update",
            Self::Insert => "insert",
            Self::ReadModifyWrite => "read-modify-write",
            Self::Scan => "scan",
        }
    }
}

impl Workload {
    /// Picks the kind of the next operation.
    #[must_use]
    pub fn choose(self, random: &Random) -> Kind {
        let (reads_percent, other) = match self {
            Self::A => (50, Kind::Update),
            Self::B => (95, Kind::Update),
            Self::C | Self::Get | Self::List => (100, Kind::Update),
            Self::D | Self::E => (95, Kind::Insert),
            Self::F => (50, Kind::ReadModifyWrite),
            Self::Put => (0, Kind::Update),
            Self::Insert => (0, Kind::Insert),
        };
        let read = if matches!(self, Self::E | Self::List) { Kind::Scan } else { Kind::Read };
        if random.below(100) < reads_percent { read } else { other }
    }

    /// Picks the number of keys for the next scan.
    pub(crate) fn scan_keys(self, random: &Random) -> u64 {
        if self == Self::List { MAX_SCAN_KEYS } else { 1 + random.below(MAX_SCAN_KEYS) }
    }

    /// The workload's default key distribution.
    #[must_use]
    pub fn distribution(self) -> Distribution {
        match self {
            Self::A | Self::B | Self::C | Self::E | Self::F => Distribution::Zipfian,
            Self::D => Distribution::Latest,
            Self::Put | Self::Get | Self::Insert | Self::List => Distribution::Uniform,
        }
    }

    /// Whether the keys must be preloaded.
    #[must_use]
    pub fn needs_keys(self) -> bool {
        self != Self::Insert
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_mixes_match_ycsb() {
        let random = Random::seeded(3);
        for (workload, kind, percent) in [
            (Workload::A, Kind::Update, 50),
            (Workload::B, Kind::Update, 5),
            (Workload::C, Kind::Update, 0),
            (Workload::D, Kind::Insert, 5),
            (Workload::E, Kind::Insert, 5),
            (Workload::List, Kind::Scan, 100),
            (Workload::F, Kind::ReadModifyWrite, 50),
            (Workload::Put, Kind::Update, 100),
            (Workload::Get, Kind::Read, 100),
            (Workload::Insert, Kind::Insert, 100),
        ] {
            let chosen: Vec<Kind> = (0..100_000).map(|_| workload.choose(&random)).collect();
            let count = chosen.iter().filter(|next| **next == kind).count();
            assert!(count.abs_diff(percent * 1_000) < 700, "{workload:?}: {count}");
            let read = if workload == Workload::E { Kind::Scan } else { Kind::Read };
            assert!(chosen.iter().all(|next| *next == kind || *next == read));
        }
    }
}
