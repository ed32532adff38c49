//! Reads and encodes events once for all parts with the same filter and shards, across sessions.
//!
//! While a broadcast has members, a task reads tracks of its own and publishes each update to the `audience`. The
//! members' tasks do not run for these updates.
//!
//! A broadcast waits neither for a member nor for memory, and reports no errors. It dismisses its members instead. Each
//! then reads for itself, and so meets the shortage or error if that concerns it.
//!
//! The watchers of one Rust client also share one copy of each event on the network. A watch from Python or stock stubs
//! shares it only as far as the node that it contacts, which encodes a reply for each watch.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_auth::{Access, Caller};
use annulus_runtime::{OnEnd, Tasks};
use annulus_types::Error;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::audience::{Audience, Member, Seat};
use super::cursor::Filter;
use super::feed::Feed;
use super::listeners::{Interest, Signal};
use super::mailbox::count_events;
use super::outlet::Holding;
use super::track::{CURSOR_INTERVAL, Track, add_cursors, read_woken};

/// An update has a fixed cost for each member, so a large broadcast collects events for a moment after each one.
const MEMBERS_PER_PAUSE_MS: usize = 200;
const MAX_PAUSE_MS: usize = 10;

/// The filter and tokens of a part.
type Topic = Arc<(Filter, Vec<u32>)>;

/// The broadcasts of a node.
#[derive(Default)]
pub(super) struct Broadcasts(Mutex<BTreeMap<Topic, Weak<Broadcast>>>);

/// Every open part holds the broadcast of its topic, whether or not it is a member.
pub(super) struct Broadcast {
    all: Arc<Broadcasts>,
    topic: Topic,
    /// Cleared only by the task, when it ends.
    running: Mutex<Option<Running>>,
}

struct Running {
    audience: Audience<Caller>,
    feeds: Vec<Arc<Feed>>,
    signal: Arc<Signal>,
}

/// A part's place in a broadcast. Nothing more is queued for the part once this is dropped.
pub(super) struct Membership<'a> {
    broadcast: &'a Broadcast,
    seat: Seat,
}

impl Broadcasts {
    pub(super) fn get(self: &Arc<Self>, filter: &Filter, tokens: &[u32]) -> Arc<Broadcast> {
        let topic = Arc::new((filter.clone(), tokens.to_vec()));
        let mut all = self.0.lock();
        let known = all.entry(Arc::clone(&topic)).or_default();
        known.upgrade().unwrap_or_else(|| {
            let new =
                Arc::new(Broadcast { all: Arc::clone(self), topic, running: Mutex::default() });
            *known = Arc::downgrade(&new);
            new
        })
    }
}

impl Broadcast {
    /// Whether the topic has another part, or a task already.
    pub(super) fn is_shared(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }

    /// Takes over from a part that has queued all events up to its cursors. Returns `None` if the part is behind.
    pub(super) fn join(
        self: &Arc<Self>,
        tasks: &Tasks,
        member: Member<Caller>,
        tracks: &mut [Track],
    ) -> Result<Option<Membership<'_>>, Error> {
        let mut start = Vec::with_capacity(tracks.len());
        for track in &mut *tracks {
            track.cursor.skip_to(track.listener.quiet_until()?);
            let Some(revision) = track.cursor.whole_revision() else { return Ok(None) };
            start.push(revision);
        }
        let feeds = tracks.iter().map(|track| &track.listener.feed);
        let seat = {
            let mut running = self.running.lock();
            let running = running.get_or_insert_with(|| Running {
                audience: Audience::new(start.clone()),
                feeds: feeds.clone().cloned().collect(),
                signal: self.spawn(tasks, tracks, Holding::new(&member.mailbox.memory)),
            });
            // The revisions of a shard that was replaced need not be comparable.
            let is_same = feeds.zip(&running.feeds).all(|(a, b)| Arc::ptr_eq(a, b));
            is_same.then(|| running.audience.admit(member, start)).flatten()
        };
        let Some(seat) = seat else { return Ok(None) };
        tracks.iter().for_each(|track| track.listener.set_muted(true));
        Ok(Some(Membership { broadcast: self, seat }))
    }

    /// Starts the task at the cursors of `tracks`, and returns its signal.
    fn spawn(self: &Arc<Self>, tasks: &Tasks, tracks: &[Track], holding: Holding) -> Arc<Signal> {
        let signal = Arc::<Signal>::default();
        let copy = |(index, track): (usize, &Track)| {
            let listener = track.listener.sibling(Interest::new(&self.topic.0, &signal, index));
            Track::new(index, track.token, listener, track.cursor.clone())
        };
        let tracks = tracks.iter().enumerate().map(copy).collect();
        let (broadcast, own_signal) = (Arc::clone(self), Arc::clone(&signal));
        tasks.spawn("watch broadcast", OnEnd::Ignore, async move {
            broadcast.run(tracks, &own_signal, holding).await;
            *broadcast.running.lock() = None;
        });
        signal
    }

    /// Publishes updates until a read fails, memory is short or no member is left.
    async fn run(
        &self,
        mut tracks: Vec<Track>,
        signal: &Signal,
        mut holding: Holding,
    ) -> Option<()> {
        let (filter, range) = (&self.topic.0, self.topic.0.range());
        // A member's own task ends it after a revocation, but may not have run yet.
        let may_read = |caller: &Caller| match filter.is_prefix {
            true => caller.check_range("watch", Access::Read, &range).is_ok(),
            false => filter.check_access(caller).is_ok(),
        };
        let (mut cursors_due, mut admissions) = (Instant::now() + CURSOR_INTERVAL, 0);
        loop {
            let pause_ms = {
                let mut update =
                    read_woken(&mut tracks, filter, signal, &mut holding).await.ok()?;
                let _charge = holding.release(0);
                let mut running = self.running.lock();
                let audience = &mut running.as_mut()?.audience;
                if cursors_due <= Instant::now() {
                    cursors_due = Instant::now() + CURSOR_INTERVAL;
                    // A new member may lack cursors that the others were sent before it joined.
                    add_cursors(&mut tracks, audience.admissions > admissions, &mut update).ok()?;
                    admissions = audience.admissions;
                }
                if holding.lacks_memory() || audience.size() == 0 {
                    return None;
                }
                if update.batches.is_empty() {
                    0
                } else {
                    let is_behind = !signal.woken.lock().is_empty();
                    audience.publish(&update, may_read);
                    let collects = !is_behind && count_events(&update) > 0;
                    if collects { audience.size() / MEMBERS_PER_PAUSE_MS } else { 0 }
                }
            };
            if pause_ms > 0 {
                sleep(Duration::from_millis(pause_ms.min(MAX_PAUSE_MS) as u64)).await;
            }
            if signal.woken.lock().is_empty() {
                // A timeout only means that the cursors are due.
                let _ = timeout_at(cursors_due, signal.notify.notified()).await;
            }
            // One log entry wakes the feeds of many shards. Let them all run first.
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for Broadcast {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        // A new part may have replaced the entry just now.
        if all.get(&self.topic).is_some_and(|known| known.strong_count() == 0) {
            all.remove(&self.topic);
        }
    }
}

impl Membership<'_> {
    pub(super) fn is_dismissed(&self) -> bool {
        self.seat.end.get().is_some()
    }

    /// Lets the part's tracks continue after the last update that was queued for it.
    pub(super) fn leave(self, tracks: &mut [Track]) {
        let end = Arc::clone(&self.seat.end);
        drop(self);
        let reached = end.get().expect("dropping a membership dismisses the member");
        for (track, reached) in tracks.iter_mut().zip(reached.iter()) {
            track.cursor.catch_up(*reached);
            track.listener.reached(track.cursor.revision);
            track.listener.set_muted(false);
        }
    }
}

impl Drop for Membership<'_> {
    fn drop(&mut self) {
        if let Some(running) = &mut *self.broadcast.running.lock() {
            running.audience.release(&self.seat);
            if running.audience.size() == 0 {
                running.signal.notify.notify_one();
            }
        }
    }
}
