//! The second pass of recovery, which applies batches to the in-memory index, oldest first.

use std::ops::Range;

use super::parts::{Bad, Part};
use super::{Rewrite, UNREADABLE_LEN};
use crate::format::batch::{Item, Manifest};
use crate::format::record::Change;
use crate::format::{HEADER_BYTES, Location, content_at, file_name};
use crate::index::Index;
use crate::ledger::Ledger;
use crate::weaken::{Weaken, Weakened};
use crate::{Damage, EntryId, StreamId};

pub(super) struct Replay {
    pub(super) index: Index,
    /// The hard state at the last position known to be durable, once replay has reached it.
    pub(super) at_mark: Option<Ledger>,
    pub(super) rewrites: Vec<Rewrite>,
    pub(super) corrupt_segment: Option<u64>,
    pub(super) weakened: Weakened,
}

impl Replay {
    pub(super) fn pass_mark(&mut self) {
        if self.at_mark.is_none() {
            self.at_mark = Some(self.index.ledger.clone());
        }
    }

    pub(super) fn part(&mut self, number: u64, part: &Part) {
        let damage_here =
            |reason: String| Damage { file: file_name(number), offset: part.offset(), reason };
        match part {
            Part::Intact(batch) => {
                for record in &batch.records {
                    let applied = self.apply(record.stream, &record.change, Some(record.location));
                    if let Err(reason) = applied {
                        self.damage(record.stream, damage_here(reason));
                    }
                }
            }
            Part::Bad(Bad { manifest: Some(manifest), .. }) => {
                self.corrupt_segment = Some(number);
                let damage = damage_here("a batch fails its check".to_owned());
                self.damage_listed(number, manifest, part.end(), &damage);
            }
            Part::Bad(_) => {
                self.damage_all(&damage_here(
                    "a batch and its manifests are unreadable".to_owned(),
                ));
            }
        }
    }

    /// Handles a corrupt batch whose list of affected replicas (its manifest) is still readable (L4).
    fn damage_listed(&mut self, segment: u64, manifest: &Manifest, end: u64, damage: &Damage) {
        for item in &manifest.items {
            if self.index.ledger.tombstones.contains(&item.stream) {
                continue;
            }
            if item.vital && !self.add_unreadable_entries(item, segment, damage.offset..end) {
                self.damage(item.stream, damage.clone());
            }
            if item.stream == StreamId::NODE || self.weakened.is(Weaken::IgnoreManifests) {
                continue;
            }
            // For a corrupt log, only the vote is applied.
            let state = Change::State(item.state.clone());
            if let Err(reason) = self.apply(item.stream, &state, None) {
                self.damage(item.stream, Damage { reason, ..damage.clone() });
                // Cannot fail, because the log is now marked corrupt.
                let _ = self.apply(item.stream, &state, None);
            }
        }
    }

    /// Adds a replica's entries in a corrupt batch to the index, if the manifest proves their ids (L4). Their location
    /// holds no record, so reading one marks the replica corrupt. Usually the engine has applied them already.
    fn add_unreadable_entries(&mut self, item: &Item, segment: u64, batch: Range<u64>) -> bool {
        // Entries that may not be durable must be rewritten (L2). A segment's first batch may hide that the log was
        // corrupt before.
        if self.at_mark.is_some() || batch.start == HEADER_BYTES {
            return false;
        }
        let Some(before) = self.index.ledger.streams.get(&item.stream) else { return false };
        let (Some(mut prev), Some(first), Some(last)) = (before.last, item.first, item.state.last)
        else {
            return false;
        };
        // The log ends with an entry of the same leader, so by log matching it has that leader's entries in between.
        let only_appends = Some(first.index) == prev.index.checked_add(1)
            && last
                .index
                .checked_sub(first.index)
                .is_some_and(|more| more < batch.end - batch.start)
            && (first.term, first.leader) == (last.term, last.leader)
            && item.state.membership == before.membership
            && (item.state.purged == before.purged
                || item
                    .state
                    .purged
                    .is_some_and(|it| self.index.id_at(item.stream, it.index) == Some(it)));
        let location = Location { segment, at: content_at(batch.start), len: UNREADABLE_LEN };
        only_appends
            && (first.index..=last.index).all(|index| {
                let id = EntryId { index, ..first };
                let prev = Some(std::mem::replace(&mut prev, id));
                let entry = Change::Entry { id, prev, membership: false };
                self.apply(item.stream, &entry, Some(location)).is_ok()
            })
    }

    /// Marks every replica created so far as corrupt, including unknown ones.
    pub(super) fn damage_all(&mut self, damage: &Damage) {
        let known: Vec<StreamId> = self.index.ledger.streams.keys().copied().collect();
        for stream in known.into_iter().chain([StreamId::NODE]) {
            self.damage(stream, damage.clone());
        }
    }

    fn damage(&mut self, stream: StreamId, damage: Damage) {
        if !self.index.ledger.damage.contains_key(&stream) {
            let Damage { file, offset, reason } = &damage;
            tracing::error!(%stream, %file, offset, %reason, "the log is corrupt");
        }
        // Cannot fail, because a corruption mark is valid in any state.
        let _ = self.apply(stream, &Change::Damaged(damage), None);
    }

    fn apply(
        &mut self,
        stream: StreamId,
        change: &Change,
        location: Option<Location>,
    ) -> Result<(), String> {
        self.index.apply(stream, change, None, location)?;
        let ignored = self.index.ledger.damage.contains_key(&stream)
            && matches!(change, Change::Entry { .. });
        if self.at_mark.is_some() && !ignored {
            let payload = location.filter(|_| matches!(change, Change::Entry { .. }));
            self.rewrites.push(Rewrite { stream, change: change.clone(), payload });
        }
        Ok(())
    }

    /// Detects entries missing at the start of a log, which is possible only after all purges have been replayed.
    pub(super) fn find_gaps(&mut self, oldest: &str) {
        for (stream, reason) in self.index.gaps() {
            self.damage(stream, Damage { file: oldest.to_owned(), offset: 0, reason });
        }
    }
}
