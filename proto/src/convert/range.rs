//! Key ranges.

use annulus_types::{Error, KeyRange};

use crate::v1;

/// Validates a key range. An absent range means all keys.
pub fn range_of(wire: Option<v1::KeyRange>) -> Result<KeyRange, Error> {
    let v1::KeyRange { prefix, from, to } = wire.unwrap_or_default();
    let range = KeyRange::prefix(prefix).from(from);
    let range = if to.is_empty() { range } else { range.to(to) };
    range.check().map(|()| range)
}

impl From<&KeyRange> for v1::KeyRange {
    fn from(range: &KeyRange) -> Self {
        let to = match range.end() {
            // An empty field means "unbounded". No key sorts before a zero byte either.
            Some(end) if end.is_empty() => vec![0].into(),
            end => end.cloned().unwrap_or_default(),
        };
        Self { prefix: range.key_prefix().clone(), from: range.start().clone(), to }
    }
}

impl v1::ScanEntry {
    /// The size that counts against the limits of a scan. It is close to the encoded size.
    #[must_use]
    pub fn size(&self) -> usize {
        self.key.len() + self.value.len() + annulus_types::limits::SCAN_ENTRY_OVERHEAD_BYTES
    }
}

impl v1::ScanSlicesReply {
    /// The total size of the entries.
    #[must_use]
    pub fn size(&self) -> usize {
        self.entries.iter().map(v1::ScanEntry::size).sum()
    }
}
