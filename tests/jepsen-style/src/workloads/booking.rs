//! Booking workload: transactions scan a range of slots, and book some of them if no booking overlaps.
//!
//! Each room is a tag. Half of the transactions scan only the room that they write, and the others scan all rooms.
//! Clients use a window of a few slots, which slides on as they book. The workload needs state machine version 5, and
//! always uses the Rust client.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_client::{Error, ErrorKind, KeyRange, Transaction};
use annulus_runtime::Clock;
use anyhow::{Context as _, Result};
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;

use super::context::{ClientContext, NO_NUMBER, SETUP_DEADLINE, Workload};
use super::paced::Turns;
use crate::checkers::booking::{self, Action, Booking, Call, Found, Scan};
use crate::journal::{Journal, Timing};

const ROOMS: u64 = 3;
/// Few enough that concurrent bookings often overlap.
const WINDOW_SLOTS: u64 = 4;
const MAX_BOOKING_SLOTS: u64 = 3;
/// Keeps the bookings of all rooms within the guards of one transaction.
const SLOTS_PER_FINAL_READ: u64 = 200;

#[derive(Clone, Copy)]
enum Round {
    Book,
    Cancel,
    Read,
}

#[derive(Clone)]
pub struct Bookings {
    journal: Journal<Call, Found>,
    /// The number of attempts to book, which is also the next id and the first slot of the window.
    attempts: Arc<AtomicU64>,
    has_guards: bool,
}

impl Workload for Bookings {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let this = self.clone();
        Box::pin(async move {
            let mut turns = Turns::new(&[Round::Book, Round::Book, Round::Cancel, Round::Read]);
            // The booking that this client has made or seen last.
            let mut known = None;
            while let Some(round) = turns.next(&ctx).await {
                let call = this.draw(&ctx, round, known);
                let found = this.perform(&ctx, &call).await;
                let has_written = found.as_ref().is_some_and(|it| call.action.writes(it));
                turns.end(if matches!(round, Round::Book) { has_written } else { found.is_some() });
                known = match call.action {
                    Action::Book(booking) if has_written => Some(booking),
                    Action::Cancel(_) if has_written => None,
                    _ => found.and_then(|it| it.concat().pop()).or(known),
                };
            }
        })
    }

    fn close(&self, mut ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        let this = self.clone();
        ctx.shape.deadline = SETUP_DEADLINE;
        Box::pin(async move {
            let slots = this.attempts.load(Ordering::Relaxed) + WINDOW_SLOTS;
            for from in (0..slots).step_by(SLOTS_PER_FINAL_READ as usize) {
                let found = this.perform(&ctx, &read_all(from, from + SLOTS_PER_FINAL_READ)).await;
                found.with_context(|| format!("the read of the slots from {from} on failed"))?;
            }
            Ok(())
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|_| true)
    }

    fn check(&self) -> Result<String> {
        booking::check(&self.journal.entries().context("the history is incomplete")?)
    }
}

impl Bookings {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), attempts: Arc::default(), has_guards: true }
    }

    /// Plants a bug, to show that the checker can fail: the scans run outside their transactions, and have no limit.
    #[must_use]
    pub fn without_guards(self) -> Self {
        Self { has_guards: false, ..self }
    }

    /// Draws a random call. A client that knows no booking reads instead of cancelling.
    fn draw(&self, ctx: &ClientContext, round: Round, known: Option<Booking>) -> Call {
        let below = |limit: u64| ctx.random.below(limit);
        // The range of every booking that can overlap this one.
        let around = |it: Booking| {
            Scan::new(it.room, it.start.saturating_sub(MAX_BOOKING_SLOTS - 1), it.end)
        };
        let (scan, action) = match (round, known) {
            (Round::Book, _) => {
                let id = self.attempts.fetch_add(1, Ordering::Relaxed);
                let start = id + below(WINDOW_SLOTS);
                let end = start + 1 + below(MAX_BOOKING_SLOTS);
                let booking = Booking { room: below(ROOMS), start, end, id };
                (around(booking), Action::Book(booking))
            }
            (Round::Cancel, Some(booking)) => (around(booking), Action::Cancel(booking)),
            _ => {
                let first = self.attempts.load(Ordering::Relaxed);
                let from = first.saturating_sub(2 * WINDOW_SLOTS);
                let scan = Scan::new(below(ROOMS), from, first + WINDOW_SLOTS);
                let limit = Some(below(3)).filter(|it| *it > 0 && self.has_guards);
                (Scan { limit, reverse: self.has_guards && below(2) == 0, ..scan }, Action::Read)
            }
        };
        let rooms = if below(2) == 0 { 1 } else { ROOMS };
        let scans = (0..rooms).map(|it| Scan { room: (scan.room + it) % ROOMS, ..scan }).collect();
        Call { scans, action }
    }

    /// Runs and records a transaction.
    async fn perform(&self, ctx: &ClientContext, call: &Call) -> Option<Found> {
        ctx.record(&self.journal, call.clone(), transact(ctx, call, self.has_guards)).await
    }
}

/// Returns whether the cluster's state machine version has scans in transactions.
pub(crate) async fn is_supported(mut ctx: ClientContext) -> Result<bool> {
    ctx.shape.deadline = SETUP_DEADLINE;
    let call = read_all(0, 1);
    let Err(error) = transact(&ctx, &call, true).await else { return Ok(true) };
    if error.kind == ErrorKind::Unimplemented {
        return Ok(false);
    }
    Err(error).context("cannot scan in a transaction")
}

fn read_all(from: u64, to: u64) -> Call {
    Call { scans: (0..ROOMS).map(|room| Scan::new(room, from, to)).collect(), action: Action::Read }
}

/// Returns the results that the committed run has read.
fn transact<'a>(
    ctx: &'a ClientContext,
    call: &'a Call,
    has_guards: bool,
) -> BoxFuture<'a, Result<Found, Error>> {
    let running = ctx.client.transact(move |tx| async move {
        let mut found = Found::new();
        for scan in &call.scans {
            found.push(Box::pin(read(ctx, has_guards.then_some(&tx), *scan)).await?);
        }
        match call.action {
            Action::Book(it) if call.action.writes(&found) => tx.put(key_of(ctx, it), "booked"),
            Action::Cancel(it) if call.action.writes(&found) => tx.delete(key_of(ctx, it)),
            _ => {}
        }
        Ok::<_, Error>(found)
    });
    running.deadline(ctx.shape.deadline).into_future()
}

/// Scans in a transaction, or without one for the planted bug.
async fn read(
    ctx: &ClientContext,
    tx: Option<&Transaction>,
    Scan { room, from, to, limit, reverse }: Scan,
) -> Result<Vec<Booking>, Error> {
    let prefix = prefix_of(ctx, room);
    let bound = |slot: u64| format!("{prefix}{slot:010}");
    let range = KeyRange::prefix(prefix.clone()).from(bound(from)).to(bound(to));
    let Some(tx) = tx else {
        let entries: Vec<_> = ctx.client.scan(range).stream().try_collect().await?;
        return Ok(entries.iter().map(|it| booking_of(room, &prefix, &it.key)).collect());
    };
    let mut scan = tx.scan(range);
    if let Some(limit) = limit {
        scan = scan.limit(limit);
    }
    if reverse {
        scan = scan.reverse();
    }
    Ok(scan.await?.iter().map(|(key, _)| booking_of(room, &prefix, key)).collect())
}

fn prefix_of(ctx: &ClientContext, room: u64) -> String {
    ctx.run.key(format_args!("booking/{{room-{room}}}/"))
}

fn key_of(ctx: &ClientContext, Booking { room, start, end, id }: Booking) -> String {
    format!("{}{start:010}/{end:010}/{id:010}", prefix_of(ctx, room))
}

/// Parses a key. A foreign key yields a booking that nobody inserted, which the checker reports.
fn booking_of(room: u64, prefix: &str, key: &[u8]) -> Booking {
    let key = String::from_utf8_lossy(key);
    let mut parts = key.strip_prefix(prefix).unwrap_or_default().split('/');
    let mut next = || parts.next().and_then(|it| it.parse().ok()).unwrap_or(NO_NUMBER);
    Booking { room, start: next(), end: next(), id: next() }
}
