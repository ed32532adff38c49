//! The members of a broadcast, and how far each has come. Never waits.
//!
//! # Invariants
//!
//! - A part is admitted only if it has every event that was published. It may be ahead, and then gets copies without
//!   the events that it has.
//! - A member gets every update, or is dismissed with the cursors from before the first one that it misses.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use annulus_proto::v1;
use annulus_types::Revision;
use prost::Message as _;

use super::mailbox::{Body, Mailbox};
use super::outlet::{Control, Outlet};

/// For each shard, a revision and the number of events of the next one, as in a cursor.
pub(super) type Reached = Arc<[(Revision, u32)]>;

/// A part as its broadcast sees it. `C` is the part's caller.
pub(super) struct Member<C> {
    part: u64,
    /// The encoded size of `part`.
    part_bytes: usize,
    caller: C,
    control: Arc<Control>,
    pub(super) mailbox: Arc<Mailbox>,
    /// The part's revisions when it joined.
    start: Vec<Revision>,
    end: Arc<OnceLock<Reached>>,
}

/// A part's side of its [`Member`].
pub(super) struct Seat {
    key: (u64, u64),
    /// Set when the member is dismissed.
    pub(super) end: Arc<OnceLock<Reached>>,
}

pub(super) struct Audience<C> {
    reached: Reached,
    /// For each shard, the revision of the last published event, or else that of the start.
    floors: Vec<Revision>,
    /// By session, and then in order of admission.
    members: BTreeMap<(u64, u64), Member<C>>,
    pub(super) admissions: u64,
}

impl<C> Member<C> {
    pub(super) fn new(outlet: &Outlet, caller: C) -> Self {
        Self {
            part: outlet.part,
            part_bytes: v1::WatchUpdate { part: outlet.part, ..Default::default() }.encoded_len(),
            caller,
            control: Arc::clone(&outlet.control),
            mailbox: Arc::clone(&outlet.mailbox),
            start: Vec::new(),
            end: Arc::default(),
        }
    }

    /// The rest of `update`, if the member had passed some of it when it joined.
    fn trimmed(&self, update: &v1::WatchUpdate) -> Option<v1::WatchUpdate> {
        let start = |batch: &v1::WatchBatch| self.start[batch.index as usize];
        let overlaps = |batch: &v1::WatchBatch| match batch.events.first() {
            Some(event) => event.version <= start(batch).0,
            None => end_of(batch).0 < start(batch),
        };
        let mut rest = update.batches.iter().any(overlaps).then(|| update.clone())?;
        rest.batches.retain_mut(|batch| {
            let start = start(batch);
            batch.events.retain(|event| event.version > start.0);
            end_of(batch).0 >= start
        });
        Some(rest)
    }
}

impl<C> Audience<C> {
    pub(super) fn new(start: Vec<Revision>) -> Self {
        let reached = start.iter().map(|revision| (*revision, 0)).collect();
        Self { reached, floors: start, members: BTreeMap::new(), admissions: 0 }
    }

    pub(super) fn size(&self) -> usize {
        self.members.len()
    }

    /// Admits a part that has sent all events up to `start`, unless it is behind.
    pub(super) fn admit(&mut self, member: Member<C>, start: Vec<Revision>) -> Option<Seat> {
        if start.iter().zip(&self.floors).any(|(start, floor)| start < floor) {
            return None;
        }
        self.admissions += 1;
        let seat =
            Seat { key: (member.mailbox.session, self.admissions), end: Arc::clone(&member.end) };
        self.members.insert(seat.key, Member { start, ..member });
        Some(seat)
    }

    /// Dismisses a member, unless this or an earlier audience has already done so.
    pub(super) fn release(&mut self, seat: &Seat) {
        if seat.end.get().is_none() {
            self.dismiss(seat.key);
        }
    }

    /// Queues an update for all members, and dismisses those that lack room or access.
    pub(super) fn publish(&mut self, update: &v1::WatchUpdate, may_read: impl Fn(&C) -> bool) {
        let (mut dismissed, mut in_step) = (Vec::new(), Vec::new());
        for (key, member) in &self.members {
            if !member.control.has_room() || !may_read(&member.caller) {
                dismissed.push(*key);
            } else if let Some(rest) = member.trimmed(update) {
                if !rest.batches.is_empty() && !offer(&Body::new(&rest), &[(*key, member)]) {
                    dismissed.push(*key);
                }
            } else {
                in_step.push((*key, member));
            }
        }
        let body = Body::new(update);
        for session in in_step.chunk_by(|(a, _), (b, _)| a.0 == b.0) {
            if !offer(&body, session) {
                dismissed.extend(session.iter().map(|(key, _)| *key));
            }
        }
        dismissed.into_iter().for_each(|key| self.dismiss(key));
        let reached = Arc::make_mut(&mut self.reached);
        for batch in &update.batches {
            reached[batch.index as usize] = end_of(batch);
            if let Some(event) = batch.events.last() {
                self.floors[batch.index as usize] = Revision(event.version);
            }
        }
    }

    fn dismiss(&mut self, key: (u64, u64)) {
        if let Some(member) = self.members.remove(&key) {
            member.end.get_or_init(|| Arc::clone(&self.reached));
            member.control.signal.notify.notify_one();
        }
    }
}

impl<C> Drop for Audience<C> {
    fn drop(&mut self) {
        while let Some((key, _)) = self.members.first_key_value() {
            self.dismiss(*key);
        }
    }
}

/// Queues an update for some members of one session, and returns whether there was room.
fn offer<C>(body: &Body, members: &[((u64, u64), &Member<C>)]) -> bool {
    let parts = members.iter().map(|(_, member)| member.part).collect();
    let is_queued = members[0].1.mailbox.offer(body, parts);
    if is_queued {
        members.iter().for_each(|(_, it)| it.control.spend(it.part_bytes + body.bytes.len()));
    }
    is_queued
}

fn end_of(batch: &v1::WatchBatch) -> (Revision, u32) {
    batch.cursor.as_ref().map(|it| (Revision(it.revision()), it.delivered)).unwrap_or_default()
}
