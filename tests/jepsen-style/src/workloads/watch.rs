//! Watch workload: each client writes and deletes shared keys, and watches their prefix.
//!
//! A watch starts from now or with a listing. It is dropped at random points, even inside the listing, and resumed from
//! the text form of its position after a pause. It ends with a request for progress, which exposes missing last events.

mod messages;

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use annulus_client::{ChangeKind, Error, ErrorKind, Position, WatchEvent, Watcher};
use annulus_runtime::Clock;
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use self::messages::Messages;
use super::context::{ClientContext, Workload};
use super::paced::{Rounds, last_number};
use crate::checkers::watch::{self, Call, Event, Response, Summary, TAGS};
use crate::journal::{Journal, Timing};

const PREFIX: &str = "watched/";
/// The maximum number of times that one watch is resumed.
const MAX_RESUMPTIONS: u64 = 5;
/// Limits of the time and the events between two resumptions.
const FOLLOW_TIME: Duration = Duration::from_secs(2);
const MAX_EVENTS: u64 = 60;
const MAX_ABSENCE: Duration = Duration::from_millis(400);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Watches {
    journal: Journal<Call, Response>,
}

impl Watches {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink) }
    }
}

impl Workload for Watches {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let journal = self.journal.clone();
        Box::pin(async move {
            tokio::join!(Box::pin(write(&ctx, &journal)), Box::pin(observe(&ctx, &journal)));
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|call| *call != Call::Follow)
    }

    fn check(&self) -> Result<String> {
        let history = self.journal.entries().context("the history is incomplete")?;
        let Summary { events, listings, resumptions, progress_reports } = watch::check(&history)?;
        let summary = format!(
            "{events} events, {listings} listings, {resumptions} resumptions, {progress_reports} progress reports"
        );
        let least = events.min(listings).min(resumptions).min(progress_reports);
        ensure!(least > 0, "the run proves nothing: {summary}");
        Ok(format!("watchers received every change once and in order: {summary}"))
    }
}

async fn write(ctx: &ClientContext, journal: &Journal<Call, Response>) {
    let (mut rounds, mut versions) = (Rounds::default(), BTreeMap::new());
    while rounds.next(ctx).await {
        let key = ctx.random.below(ctx.shape.keys);
        let name = format!("{PREFIX}{{watch-{}}}/{key}", key % TAGS);
        if let Some(version) = versions.remove(&key).filter(|_| ctx.random.below(3) == 0) {
            let delete = async { ctx.delete(&name, Some(version)).await.map(|()| Response::Done) };
            ctx.record(journal, Call::Delete { key, version }, Box::pin(delete)).await;
            continue;
        }
        let value = ctx.run.fresh_value();
        let put = Box::pin(async {
            let version = match ctx.http() {
                Some(http) => http.put_once(&ctx.run.key(&name), value.to_string()).await?,
                None => ctx.put(&name, value.to_string()).await?,
            };
            versions.insert(key, version);
            Ok(Response::Version(version))
        });
        rounds.has_succeeded |= ctx.record(journal, Call::Put { key, value }, put).await.is_some();
    }
}

async fn observe(ctx: &ClientContext, journal: &Journal<Call, Response>) {
    let mut rounds = Rounds::default();
    while rounds.next(ctx).await {
        let initial = !rounds.has_succeeded || ctx.random.below(2) == 0;
        rounds.has_succeeded |= run_watch(ctx, journal, initial).await.is_some();
    }
}

/// Runs one watch. Returns `None` if it ended before it had caught up.
async fn run_watch(
    ctx: &ClientContext,
    journal: &Journal<Call, Response>,
    initial: bool,
) -> Option<()> {
    let mut started = None;
    let open = Box::pin(async {
        started = Some(AnyWatch::open(ctx, initial, None).await?);
        Ok(Response::Done)
    });
    ctx.record(journal, Call::Open { initial }, open).await?;
    let mut is_listing = initial;
    for _ in 0..=ctx.random.below(MAX_RESUMPTIONS) {
        let mut watcher = started.take()?;
        let limit = 1 + ctx.random.below(MAX_EVENTS);
        let following = Box::pin(async {
            let events = watcher.follow(ctx, limit, is_listing && ctx.client.is_forwarding()).await;
            is_listing &= !events.contains(&Event::Synced);
            Ok(Response::Events(events))
        });
        ctx.record(journal, Call::Follow, following).await;
        let position = watcher.close().await.ok()?;
        ctx.pause_up_to(MAX_ABSENCE).await;
        let resume = Box::pin(async {
            match AnyWatch::open(ctx, false, Some(&position)).await {
                Ok(watcher) => started = Some(watcher),
                Err(error) if is_violation(&error) => {
                    return Ok(Response::Events(vec![event_of(Err(error))]));
                }
                Err(error) => return Err(error),
            }
            Ok(Response::Done)
        });
        ctx.record(journal, Call::Resume, resume).await;
        if ctx.run.is_over() {
            break;
        }
    }
    let mut watcher = started?;
    let catching_up = async { Ok(Response::Events(watcher.catch_up(ctx, is_listing).await)) };
    let last = ctx.record(journal, Call::Follow, Box::pin(catching_up)).await;
    drop(watcher.close().await);
    matches!(last?, Response::Events(events) if events.last() == Some(&Event::Progress))
        .then_some(())
}

enum AnyWatch {
    Rust(Box<Watcher>),
    Other(Messages),
}

impl AnyWatch {
    async fn open(
        ctx: &ClientContext,
        initial: bool,
        position: Option<&str>,
    ) -> Result<Self, Error> {
        let prefix = ctx.run.key(PREFIX);
        if let Some(watch) = Messages::open(ctx, &prefix, initial, position).await? {
            return Ok(Self::Other(watch));
        }
        let mut builder = ctx.client.watch_prefix(prefix).deadline(ctx.shape.deadline);
        if let Some(position) = position {
            builder = builder.resume(position.parse::<Position>()?);
        }
        Ok(Self::Rust(Box::new(if initial { builder.initial() } else { builder }.await?)))
    }

    async fn follow(
        &mut self,
        ctx: &ClientContext,
        limit: u64,
        is_forwarded_listing: bool,
    ) -> Vec<Event> {
        match self {
            Self::Rust(watcher) => follow(watcher, limit, is_forwarded_listing).await,
            Self::Other(watch) => messages::follow(ctx, watch, limit).await,
        }
    }

    async fn catch_up(&mut self, ctx: &ClientContext, is_listing: bool) -> Vec<Event> {
        match self {
            Self::Rust(watcher) => catch_up(watcher, is_listing).await,
            Self::Other(watch) => messages::catch_up(ctx, watch, is_listing).await,
        }
    }

    /// Ends the watch, and returns its position.
    async fn close(self) -> Result<String, Error> {
        match self {
            Self::Rust(watcher) => Ok(watcher.position().to_string()),
            Self::Other(watch) => watch.close().await,
        }
    }
}

/// Receives up to `limit` events. The position of a forwarded listing is exact only between two replies, so the rest
/// of such a reply is received too.
async fn follow(watcher: &mut Watcher, limit: u64, is_forwarded_listing: bool) -> Vec<Event> {
    let (mut deadline, mut events) = (Instant::now() + FOLLOW_TIME, Vec::new());
    while !matches!(events.last(), Some(Event::Unexpected(_))) {
        if events.len() as u64 >= limit {
            if !is_forwarded_listing || events.contains(&Event::Synced) {
                break;
            }
            deadline = deadline.min(Instant::now());
        }
        match timeout_at(deadline, watcher.next()).await {
            Ok(Ok(WatchEvent::Progress(_))) => {}
            Ok(event) => events.push(event_of(event)),
            Err(_) => break,
        }
    }
    events
}

/// Receives the rest of the listing, and then events up to the answer to a request for progress.
async fn catch_up(watcher: &mut Watcher, is_listing: bool) -> Vec<Event> {
    let (deadline, mut events) = (Instant::now() + PROGRESS_TIMEOUT, Vec::new());
    let mut request = (!is_listing).then(|| watcher.request_progress());
    while let Ok(event) = timeout_at(deadline, watcher.next()).await {
        match event {
            Ok(WatchEvent::Progress(number)) if request.is_none_or(|it| number < it) => continue,
            Ok(WatchEvent::Synced) => request = Some(watcher.request_progress()),
            _ => {}
        }
        events.push(event_of(event));
        if matches!(events.last(), Some(Event::Progress | Event::Unexpected(_))) {
            break;
        }
    }
    events
}

/// Whether a position was refused, although history is kept for longer than any pause of this workload.
fn is_violation(error: &Error) -> bool {
    matches!(
        error.kind,
        ErrorKind::Compacted { .. } | ErrorKind::HistoryLost | ErrorKind::BadRequest { .. }
    )
}

fn event_of(event: Result<WatchEvent, Error>) -> Event {
    match event {
        Ok(WatchEvent::Change(change)) if change.kind != ChangeKind::Expire => Event::Change {
            key: last_number(&change.key),
            version: change.version.0,
            value: (change.kind == ChangeKind::Put).then(|| last_number(&change.value)),
            is_listed: change.is_initial,
        },
        Ok(WatchEvent::Synced) => Event::Synced,
        Ok(WatchEvent::Progress(_)) => Event::Progress,
        Ok(other) => Event::Unexpected(format!("{other:?}")),
        Err(error) => Event::Unexpected(format!("error: {error}")),
    }
}
