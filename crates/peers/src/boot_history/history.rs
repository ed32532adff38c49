//! The in-memory boot history, its checks and its file format. Only [`History::read`] does I/O. The parent module
//! explains the rules (N1) and handles persistence.
//!
//! # File format
//!
//! ```text
//! file `peers` in the data directory, big-endian:
//!   version u8 = 1
//!   | per node, by id: node u32 | admitted incarnation u64 (0: unknown)
//!                      | count u8 | `count` previous incarnations, u64 each, oldest first
//!                      | boot u8 (0: none, 1: known, 2: known and dead); unless 0:
//!                        | incarnation u64 | boot counter u64 | boot id u64 | segment u64 | offset u64
//!   | crc32 of all preceding bytes u32
//! ```
//!
//! Segment and offset are the highest log position that the boot reported. "Dead" records case 4 of the parent module.
//! Every format version must keep the version and checksum in the same place.

use std::cmp::Ordering as Order;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use annulus_proto::v1;
use annulus_runtime::Disk;
use annulus_runtime::disk::read_file;
use annulus_types::NodeId;
use annulus_wal::Position;
use bytes::{Buf as _, BufMut as _};

use super::UnreadableHistory;

pub(super) const FILE: &str = "peers";
pub(super) const VERSION: u8 = 1;
/// The maximum number of replaced data directory ids kept per node. The oldest is dropped first.
pub(super) const MAX_PREVIOUS_INCARNATIONS: usize = 64;
const MAX_NODE_BYTES: usize = 4 + 8 + 1 + MAX_PREVIOUS_INCARNATIONS * 8 + 1 + 5 * 8;
/// The maximum number of nodes. Bounds memory and file size, and is far above any real cluster size.
pub(super) const MAX_NODES: usize = 4096;
/// The size of the largest valid file: a version byte, the node records and a checksum.
pub(super) const MAX_FILE_BYTES: usize = 1 + MAX_NODES * MAX_NODE_BYTES + 4;

/// A node's report about its data directory and current boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootReport {
    /// The random id of the data directory.
    pub incarnation: u64,
    /// The number of times the data directory has been opened.
    pub boot_counter: u64,
    pub boot_id: u64,
    /// The position up to which the log is durable.
    pub position: Position,
    /// The position at which log recovery ended in this boot.
    pub recovered: Position,
}

impl BootReport {
    /// Extracts the report from a ping. The data directory id (`incarnation`) comes from the frame header.
    #[must_use]
    pub fn from_ping(incarnation: u64, ping: &v1::Ping) -> Self {
        let v1::Ping { boot_counter, boot_id, .. } = *ping;
        let position = |at: Option<&v1::LogPosition>| {
            at.map_or_else(Position::default, |at| Position {
                segment: at.segment,
                offset: at.offset,
            })
        };
        Self {
            incarnation,
            boot_counter,
            boot_id,
            position: position(ping.position.as_ref()),
            recovered: position(ping.recovered.as_ref()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownBoot {
    pub(super) incarnation: u64,
    pub(super) boot_counter: u64,
    pub(super) boot_id: u64,
    /// The highest log position that this boot reported.
    pub(super) position: Position,
    /// Whether this data directory is permanently rejected, even after further restarts.
    pub(super) is_dead: bool,
}

impl KnownBoot {
    pub(super) fn begin(reported: BootReport) -> Self {
        let BootReport { incarnation, boot_counter, boot_id, position, .. } = reported;
        Self { incarnation, boot_counter, boot_id, position, is_dead: false }
    }

    fn is_same_boot(&self, reported: &BootReport) -> bool {
        let boot = (reported.incarnation, reported.boot_counter, reported.boot_id);
        boot == (self.incarnation, self.boot_counter, self.boot_id)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeHistory {
    /// The data directory id that the manager admitted, if known. No other directory is then accepted.
    pub(super) admitted: Option<u64>,
    /// The ids of data directories that were admitted and later replaced, oldest first.
    pub(super) previous: Vec<u64>,
    /// The node's latest known boot (process run). It used the admitted data directory, if there is one.
    pub(super) known: Option<KnownBoot>,
}

fn format_position(Position { segment, offset }: Position) -> String {
    format!("segment {segment}, byte {offset}")
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Unchanged,
    /// The report was recorded. `must_sync` is true for a new boot, and false for just a higher log position.
    Newer {
        must_sync: bool,
    },
    /// The log position went backwards without a restart. The data directory is now permanently rejected.
    RolledBack {
        reason: String,
    },
    /// The report contradicts the history. `dead` means that the rejection is permanent.
    Refused {
        reason: String,
        dead: bool,
    },
}

/// The boot history of each peer, as plain in-memory state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct History(pub(super) BTreeMap<NodeId, NodeHistory>);

impl NodeHistory {
    /// If the manager admitted another data directory, returns the rejection reason and whether it is permanent.
    fn exclusion_reason(&self, node: NodeId, incarnation: u64) -> Option<(String, bool)> {
        if self.previous.contains(&incarnation) {
            let reason = format!(
                "data directory {incarnation:016x} of node {node} has been replaced by another one"
            );
            return Some((reason, true));
        }
        let admitted = self.admitted.filter(|admitted| *admitted != incarnation)?;
        let reason = format!(
            "node {node} is admitted with data directory {admitted:016x}, not {incarnation:016x}"
        );
        Some((reason, false))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.admitted.unwrap_or(0));
        // The length is at most `MAX_PREVIOUS_INCARNATIONS`, so it fits.
        out.put_u8(u8::try_from(self.previous.len()).unwrap_or(u8::MAX));
        for previous in &self.previous {
            out.put_u64(*previous);
        }
        let Some(known) = &self.known else { return out.put_u8(0) };
        out.put_u8(1 + u8::from(known.is_dead));
        out.put_u64(known.incarnation);
        out.put_u64(known.boot_counter);
        out.put_u64(known.boot_id);
        out.put_u64(known.position.segment);
        out.put_u64(known.position.offset);
    }

    fn take(rows: &mut &[u8]) -> Option<Self> {
        let admitted = Some(rows.try_get_u64().ok()?).filter(|admitted| *admitted != 0);
        let count = usize::from(rows.try_get_u8().ok()?);
        if count > MAX_PREVIOUS_INCARNATIONS {
            return None;
        }
        let mut previous = Vec::with_capacity(count);
        for _ in 0..count {
            previous.push(rows.try_get_u64().ok()?);
        }
        let is_dead = match rows.try_get_u8().ok()? {
            0 => return Some(Self { admitted, previous, known: None }),
            1 => false,
            2 => true,
            _ => return None,
        };
        let known = KnownBoot {
            incarnation: rows.try_get_u64().ok()?,
            boot_counter: rows.try_get_u64().ok()?,
            boot_id: rows.try_get_u64().ok()?,
            position: Position {
                segment: rows.try_get_u64().ok()?,
                offset: rows.try_get_u64().ok()?,
            },
            is_dead,
        };
        Some(Self { admitted, previous, known: Some(known) })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecodeError {
    Corrupt,
    /// The file is intact but has an unsupported version.
    Version(u8),
}

impl History {
    /// Checks and records a boot report. For a pong, `at_ping` is the boot as known when the ping was sent.
    pub(super) fn check(
        &mut self,
        node: NodeId,
        reported: BootReport,
        at_ping: Option<KnownBoot>,
    ) -> Verdict {
        if self.is_full_for(node) {
            let reason =
                format!("the boot history is full: {MAX_NODES} other nodes are already recorded");
            return Verdict::Refused { reason, dead: false };
        }
        let past = self.0.entry(node).or_default();
        if let Some((reason, dead)) = past.exclusion_reason(node, reported.incarnation) {
            return Verdict::Refused { reason, dead };
        }
        let dead = |reason| Verdict::Refused { reason, dead: true };
        let Some(known) = &mut past.known else {
            past.known = Some(KnownBoot::begin(reported));
            return Verdict::Newer { must_sync: true };
        };
        let boot = reported.boot_counter;
        if reported.incarnation != known.incarnation {
            let reason = format!(
                "node {node} is known with data directory {:016x}, not {:016x}",
                known.incarnation, reported.incarnation
            );
            return Verdict::Refused { reason, dead: false };
        }
        if known.is_dead {
            let boot = known.boot_counter;
            return dead(format!(
                "the log of this data directory was rolled back during boot {boot}"
            ));
        }
        match boot.cmp(&known.boot_counter) {
            Order::Less => {
                let seen = known.boot_counter;
                dead(format!(
                    "this is boot {boot} of the data directory, but boot {seen} was already seen"
                ))
            }
            Order::Equal if reported.boot_id != known.boot_id => {
                dead(format!("another process already reported boot {boot} of this data directory"))
            }
            Order::Equal => {
                if let Some(at_ping) = at_ping
                    && at_ping.is_same_boot(&reported)
                    && reported.position < at_ping.position
                {
                    known.is_dead = true;
                    let reason = format!(
                        "boot {boot} of the data directory reports a durable log up to {}, but earlier reported {}",
                        format_position(reported.position),
                        format_position(at_ping.position)
                    );
                    return Verdict::RolledBack { reason };
                }
                if reported.position <= known.position {
                    return Verdict::Unchanged;
                }
                known.position = reported.position;
                Verdict::Newer { must_sync: false }
            }
            Order::Greater if reported.recovered < known.position => dead(format!(
                "boot {boot} of the data directory recovered a log that ends at {}, but an earlier boot reported a \
                    durable log up to {}",
                format_position(reported.recovered),
                format_position(known.position)
            )),
            Order::Greater => {
                *known = KnownBoot::begin(reported);
                Verdict::Newer { must_sync: true }
            }
        }
    }

    fn is_full_for(&self, node: NodeId) -> bool {
        self.0.len() >= MAX_NODES && !self.0.contains_key(&node)
    }

    /// Records an admitted data directory id, and returns whether anything changed. Ignores an id that was replaced.
    pub(super) fn admit(&mut self, node: NodeId, incarnation: u64) -> bool {
        // Zero means that the manager does not know the node's data directory id.
        if incarnation == 0 || self.is_full_for(node) {
            return false;
        }
        let past = self.0.entry(node).or_default();
        if past.admitted == Some(incarnation) || past.previous.contains(&incarnation) {
            return false;
        }
        if let Some(previous) = past.admitted.replace(incarnation) {
            if past.previous.len() >= MAX_PREVIOUS_INCARNATIONS {
                past.previous.remove(0);
            }
            past.previous.push(previous);
        }
        past.known = past.known.filter(|known| known.incarnation == incarnation);
        true
    }

    pub(super) fn is_replaced(&self, node: NodeId, incarnation: u64) -> bool {
        let admitted = self.0.get(&node).and_then(|past| past.admitted);
        admitted.is_some_and(|admitted| admitted != incarnation)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        for (node, past) in &self.0 {
            out.put_u32(node.0);
            past.encode(&mut out);
        }
        let crc = crc32fast::hash(&out);
        out.put_u32(crc);
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (body, crc) = bytes.split_last_chunk::<4>().ok_or(DecodeError::Corrupt)?;
        if crc32fast::hash(body) != u32::from_be_bytes(*crc) {
            return Err(DecodeError::Corrupt);
        }
        let (version, mut nodes) = body.split_first().ok_or(DecodeError::Corrupt)?;
        if *version != VERSION {
            return Err(DecodeError::Version(*version));
        }
        let mut history = Self::default();
        while !nodes.is_empty() {
            let node = NodeId(nodes.try_get_u32().map_err(|_| DecodeError::Corrupt)?);
            let past = NodeHistory::take(&mut nodes).ok_or(DecodeError::Corrupt)?;
            history.0.insert(node, past);
        }
        Ok(history)
    }

    /// Loads the history file. A missing or corrupt file yields an empty history.
    pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, UnreadableHistory> {
        Ok(Self::read_intact(disk, dir)?.unwrap_or_else(|| {
            tracing::warn!(
                file = %dir.join(FILE).display(),
                "discarding the corrupt boot history of peers; other nodes have their own copy"
            );
            Self::default()
        }))
    }

    /// Returns `None` if the file is corrupt.
    pub(super) fn read_intact(
        disk: &dyn Disk,
        dir: &Path,
    ) -> Result<Option<Self>, UnreadableHistory> {
        let path = dir.join(FILE);
        let file = || path.display().to_string();
        let unread =
            |error: io::Error| UnreadableHistory { file: file(), reason: error.to_string() };
        if !disk.exists(&path).map_err(unread)? {
            return Ok(Some(Self::default()));
        }
        let bytes = read_file(disk, &path, MAX_FILE_BYTES as u64).map_err(unread)?;
        match Self::decode(&bytes) {
            Ok(history) => Ok(Some(history)),
            Err(DecodeError::Version(version)) => {
                let reason =
                    format!("unsupported format version {version}; use the release that wrote it");
                Err(UnreadableHistory { file: file(), reason })
            }
            Err(DecodeError::Corrupt) => Ok(None),
        }
    }
}
