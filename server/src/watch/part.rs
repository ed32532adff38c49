//! Serves one part of a watch: the shards of one group, for one watcher.
//!
//! A part reads its own tracks until it has caught up. If an equal part exists, it then joins their broadcast and only
//! renews its subscriptions. It reads for itself again when the broadcast dismisses it, or to answer a request for
//! progress.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::features::WATCH_VERSION;
use annulus_types::limits::DEFAULT_DEADLINE;
use annulus_types::{Error, ErrorKind, Revision, Token};
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::audience::Member;
use super::broadcast::{Broadcast, Broadcasts, Membership};
use super::cursor::{Cursor, Filter};
use super::feed::{Feeds, GRANT_TIMEOUT, Listener};
use super::listeners::{Interest, Signal};
use super::outlet::{Control, Outlet};
use super::track::{CURSOR_INTERVAL, Track, add_cursors, read_woken, skip_woken};
use super::{Admitted, no_leader, stopping};
use crate::forwarding::should_forward;
use crate::serving::stale_route;

/// A part first sends its cursors this soon, for callers that must resume every few seconds because another group is
/// down.
const FIRST_CURSOR_DELAY: Duration = Duration::from_millis(500);
const SUBSCRIBE_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Serves a part until it fails.
pub(super) async fn serve(
    feeds: &Feeds,
    broadcasts: &Arc<Broadcasts>,
    admitted: &Admitted,
    request: v1::WatchPart,
    outlet: &mut Outlet,
) -> Result<Infallible, Error> {
    match Part::open(feeds, admitted, &request, &outlet.control.signal).await {
        Ok(part) => {
            let broadcast = broadcasts.get(&admitted.filter, &request.tokens);
            drop(request);
            part.run(admitted, &broadcast, outlet).await
        }
        Err(error) if admitted.header.table_version.0 == 0 && should_forward(&error) => {
            Box::pin(relay(admitted, request, outlet)).await
        }
        Err(error) => Err(error),
    }
}

/// Passes on the updates of the leader's part, until that fails.
async fn relay(
    admitted: &Admitted,
    request: v1::WatchPart,
    outlet: &mut Outlet,
) -> Result<Infallible, Error> {
    let request = v1::WatchPart { header: admitted.forwarded_header(), ..request };
    let (reserve, exhausted) = outlet.mailbox.memory.for_forwarding();
    let progress = outlet.control.progress.subscribe();
    let opened = admitted.serving.forward.watch_part(request, progress, reserve);
    let mut updates = timeout(DEFAULT_DEADLINE, opened).await.map_err(|_| no_leader())??;
    let relayed = async {
        while let Some(update) = updates.try_next().await? {
            if !outlet.holding.hold(update.encoded_len()) {
                outlet.ready().await?;
            }
            let charge = outlet.holding.release(0);
            outlet.send(update, charge).await?;
            outlet.ready().await?;
            // The leader's next updates wait in this node's memory.
            while !outlet.control.has_room() {
                tokio::select! {
                    biased;
                    () = outlet.control.signal.notify.notified() => {}
                    error = outlet.mailbox.memory.reclaimed() => return Err(error),
                }
            }
        }
        Err(stopping())
    };
    tokio::select! {
        biased;
        error = exhausted => Err(error),
        result = relayed => result,
    }
}

struct Part<'a> {
    filter: &'a Filter,
    tracks: Vec<Track>,
    /// The latest request for progress that was answered.
    answered: u64,
    /// The request that is being answered, and the revision that each track must reach first.
    goal: Option<(u64, Vec<Revision>)>,
}

impl<'a> Part<'a> {
    async fn open(
        feeds: &Feeds,
        admitted: &'a Admitted,
        request: &v1::WatchPart,
        signal: &Arc<Signal>,
    ) -> Result<Self, Error> {
        let Admitted { serving, filter, .. } = admitted;
        let located = request.tokens.iter().map(|token| serving.locate(Token(*token)));
        let located = located.collect::<Result<Vec<_>, _>>()?;
        let has_first_shard = located.iter().any(|(shard, _)| shard.owns(Token(0)));
        let mut groups: Vec<_> = located.iter().map(|(_, group)| Arc::clone(group)).collect();
        groups.sort_by_key(|group| group.id());
        groups.dedup_by_key(|group| group.id());
        for group in &groups {
            let granted = group.read_grant(false, GRANT_TIMEOUT).await;
            // After a split, a redirect would be wrong for some of the shards. The client must divide the part.
            granted.map_err(|error| if groups.len() > 1 { stale_route() } else { error })?;
            serving.check_version(group, WATCH_VERSION)?;
        }
        let tracks = located.into_iter().zip(&request.tokens).zip(&request.cursors).enumerate();
        let tracks = tracks.map(|(index, ((located, token), cursor))| async move {
            let listener = feeds.listen(serving, located, Interest::new(filter, signal, index))?;
            listener.feed.subscribe(Token(*token), filter).await?;
            let now = listener.feed.head().await?.revision;
            let cursor = Cursor::new(cursor.clone(), filter, now)?;
            if cursor.revision > now {
                return Err(Error::refused(ErrorKind::HistoryLost));
            }
            Ok(Track::new(index, Token(*token), listener, cursor))
        });
        let tracks: Vec<_> = tracks.collect();
        let tracks = try_join_all(tracks).await?;
        if has_first_shard {
            admitted.audit();
        }
        Ok(Self { filter, tracks, answered: 0, goal: None })
    }

    async fn run(
        mut self,
        admitted: &Admitted,
        broadcast: &Arc<Broadcast>,
        outlet: &mut Outlet,
    ) -> Result<Infallible, Error> {
        let batches = self.tracks.iter_mut().map(|track| track.batch(Vec::new())).collect();
        outlet.send(v1::WatchUpdate { batches, ..Default::default() }, None).await?;
        let control = Arc::clone(&outlet.control);
        let mut timer = Box::pin(tokio::time::sleep(FIRST_CURSOR_DELAY));
        let mut subscribed = Instant::now();
        let (mut is_new, mut owes_cursors, mut membership) = (true, false, None::<Membership>);
        loop {
            let is_due = timer.deadline() <= Instant::now();
            if is_due {
                (is_new, owes_cursors) = (false, true);
                timer.as_mut().reset(Instant::now() + CURSOR_INTERVAL);
                // A paused part reads nothing, so it would not notice that a feed has failed.
                self.tracks.iter().try_for_each(|track| track.listener.quiet_until().map(drop))?;
            }
            if is_due && subscribed.elapsed() >= SUBSCRIBE_INTERVAL {
                subscribed = Instant::now();
                for track in &self.tracks {
                    track.listener.feed.subscribe(track.token, self.filter).await?;
                }
            }
            let is_asked = *control.progress.borrow() > self.answered;
            if let Some(membership) = membership.take_if(|it| is_asked || it.is_dismissed()) {
                membership.leave(&mut self.tracks);
                self.filter.check_access(&admitted.caller)?;
                // All tracks are woken now, and the window may be full before they have been read.
                skip_woken(&mut self.tracks, self.filter, &control.signal, &mut outlet.holding)
                    .await?;
            }
            if membership.is_none() && control.has_room() {
                outlet.ready().await?;
                let update = self.next_update(outlet, std::mem::take(&mut owes_cursors)).await?;
                let has_events = update.batches.iter().any(|batch| !batch.events.is_empty());
                let charge = outlet.holding.release(self.keep_page(!outlet.holding.lacks_memory()));
                if !update.batches.is_empty() || update.progress != 0 {
                    outlet.send(update, charge).await?;
                }
                if self.is_busy(&control) {
                    tokio::task::yield_now().await;
                    continue;
                }
                let has_room = control.has_room() && outlet.mailbox.accepts_members();
                // Joining and leaving touch every track, which would not pay off for a brief or idle watch.
                if has_events && !is_new && has_room && broadcast.is_shared() {
                    let member = Member::new(outlet, admitted.caller.clone());
                    membership =
                        broadcast.join(&admitted.serving.env.tasks, member, &mut self.tracks)?;
                }
            } else if is_due {
                drop(outlet.holding.release(self.keep_page(false)));
            }
            tokio::select! {
                biased;
                () = control.signal.notify.notified() => {}
                () = &mut timer => {}
            }
        }
    }

    /// Keeps or drops the waiting page, which can be read again. Returns the size of what is kept.
    fn keep_page(&mut self, keeps: bool) -> usize {
        let listed = self.tracks.iter_mut().find(|track| track.cursor.listing.is_some());
        listed.map_or(0, |track| track.keep_page(keeps))
    }

    fn is_busy(&self, control: &Control) -> bool {
        *control.progress.borrow() > self.answered
            || !control.signal.woken.lock().is_empty()
            || self.tracks.iter().any(|track| track.cursor.listing.is_some())
    }

    /// Collects the next events, a page of the listing, and with `all_cursors` every cursor that has moved.
    async fn next_update(
        &mut self,
        outlet: &mut Outlet,
        all_cursors: bool,
    ) -> Result<v1::WatchUpdate, Error> {
        let Outlet { control, holding, .. } = outlet;
        let requested = *control.progress.borrow();
        if self.goal.is_none() && requested > self.answered {
            self.goal = Some((requested, self.current_revisions().await?));
        }
        let mut update =
            read_woken(&mut self.tracks, self.filter, &control.signal, holding).await?;
        if let Some(track) = self.tracks.iter_mut().find(|track| track.cursor.listing.is_some()) {
            if !holding.lacks_memory() {
                Box::pin(track.list(self.filter, holding, &mut update.batches)).await?;
            }
        } else if let Some((requested, revisions)) = &self.goal {
            let tracks = self.tracks.iter().zip(revisions);
            let behind = tracks.filter(|(track, goal)| track.cursor.revision < **goal);
            if behind.inspect(|(track, _)| track.listener.wake()).count() == 0 {
                (update.progress, self.answered) = (*requested, *requested);
                self.goal = None;
            }
        }
        if all_cursors || update.progress != 0 {
            add_cursors(&mut self.tracks, false, &mut update)?;
        }
        Ok(update)
    }

    /// The revision of each shard under a read grant, so it includes every write that was acknowledged before the call.
    async fn current_revisions(&self) -> Result<Vec<Revision>, Error> {
        let (mut revisions, mut granted) = (Vec::new(), None);
        for Track { listener: Listener { feed, .. }, .. } in &self.tracks {
            if granted.replace(feed.group.id()) != Some(feed.group.id()) {
                feed.group.read_grant(false, GRANT_TIMEOUT).await?;
            }
            revisions.push(feed.head().await?.revision);
        }
        Ok(revisions)
    }
}
