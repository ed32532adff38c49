//! Queues the transactions that this node coordinates, so that those with a common token run one after another.
//!
//! Attempts that meet at a lock abort and retry, so more callers would commit less. With turns, a token has at most one
//! contender per node, however many call. Turns are only advice: the locks in the log decide (T3).
//!
//! A call gets all its tokens at once, and holds none while it waits, so a hot token delays no call that does not need
//! it. Only a call that was passed over [`MAX_MOVES`] times keeps what it has, in token order, which cannot deadlock.
//!
//! Invariant: a token that has waiters is held, and its first waiter cannot share it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_types::Token;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

const MAX_MOVES: u8 = 8;
/// A turn lapses after this time, and so do the tokens that a waiter keeps,
/// so that a call that is held up does not hold up the others.
const MAX_TURN: Duration = Duration::from_secs(1);
const EXTRA_PER_TOKEN: Duration = Duration::from_millis(2);

/// How a call uses a token. Calls with the same claim share it, unless that is `Exclusive`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The home takes no lock, so many decisions fit into one log entry.
    Home,
    Shared,
    #[default]
    Exclusive,
}

/// Orders calls by priority, and then by arrival.
type Ticket = (Reverse<u32>, u64);

#[derive(Default)]
struct Slot {
    claim: Claim,
    holders: usize,
    waiting: BTreeSet<Ticket>,
}

impl Slot {
    fn admits(&self, claim: Claim) -> bool {
        self.holders == 0 || (claim == self.claim && claim != Claim::Exclusive)
    }
}

struct Call {
    /// In token order.
    claims: Vec<(Token, Claim)>,
    /// How many of the first claims the call holds.
    taken: usize,
    /// The position of the claim that it waits for.
    waits_at: usize,
    moves: u8,
    granted: Option<oneshot::Sender<()>>,
    lapses_at: Option<Instant>,
}

#[derive(Default)]
struct Queue {
    slots: BTreeMap<Token, Slot>,
    calls: BTreeMap<Ticket, Call>,
    arrivals: u64,
}

impl Queue {
    /// Grants a call its turn, or makes it wait for the first token that is busy.
    fn advance(&mut self, ticket: Ticket) {
        let Some(call) = self.calls.get_mut(&ticket) else { return };
        let busy = (call.taken..call.claims.len()).find(|index| {
            let (token, claim) = call.claims[*index];
            self.slots.get(&token).is_some_and(|slot| {
                !slot.admits(claim) || slot.waiting.first().is_some_and(|first| *first < ticket)
            })
        });
        let taken = match busy {
            None => call.claims.len(),
            Some(index) if call.moves >= MAX_MOVES => index,
            Some(_) => call.taken,
        };
        for (token, claim) in &call.claims[call.taken..taken] {
            let slot = self.slots.entry(*token).or_default();
            (slot.claim, slot.holders) = (*claim, slot.holders + 1);
        }
        call.taken = taken;
        if let Some(index) = busy {
            call.lapses_at = call.lapses_at.or((taken > 0).then(|| Instant::now() + MAX_TURN));
            (call.waits_at, call.moves) = (index, call.moves.saturating_add(1));
            self.slots.entry(call.claims[index].0).or_default().waiting.insert(ticket);
        } else if let Some(granted) = call.granted.take() {
            call.lapses_at = Some(Instant::now() + MAX_TURN + EXTRA_PER_TOKEN * taken as u32);
            // A receiver is dropped only together with its turn.
            let _ = granted.send(());
        }
    }

    fn remove(&mut self, ticket: Ticket) {
        let Some(Call { claims, taken, waits_at, .. }) = self.calls.remove(&ticket) else { return };
        for (index, (token, _)) in claims.iter().enumerate() {
            if let Some(slot) = self.slots.get_mut(token) {
                slot.holders -= usize::from(index < taken);
                slot.waiting.remove(&ticket);
            }
        }
        for (token, _) in claims[..taken].iter().chain(claims.get(waits_at)) {
            self.serve(*token);
        }
    }

    /// Advances the waiters of `token` for as long as it admits them.
    fn serve(&mut self, token: Token) {
        while let Some(slot) = self.slots.get_mut(&token) {
            let Some(&first) = slot.waiting.first() else {
                if slot.holders == 0 {
                    self.slots.remove(&token);
                }
                return;
            };
            let call = &self.calls[&first];
            if !slot.admits(call.claims[call.waits_at].1) {
                return;
            }
            slot.waiting.pop_first();
            self.advance(first);
        }
    }
}

/// The number of calls is bounded by the coordinators' memory.
#[derive(Clone, Default)]
pub(crate) struct Turns(Arc<Mutex<Queue>>);

/// A place in the queue, and then the turn itself. Dropping it gives up either.
pub(crate) struct Turn(Turns, Ticket);

impl Turns {
    /// Waits until the call may use its tokens. Cancel-safe.
    pub(crate) async fn take(&self, priority: u32, claims: BTreeMap<Token, Claim>) -> Turn {
        let (granted, is_granted) = oneshot::channel();
        let turn = {
            let mut queue = self.0.lock();
            queue.arrivals += 1;
            let (ticket, claims) = ((Reverse(priority), queue.arrivals), Vec::from_iter(claims));
            let granted = Some(granted);
            let call = Call { claims, taken: 0, waits_at: 0, moves: 0, granted, lapses_at: None };
            queue.calls.insert(ticket, call);
            queue.advance(ticket);
            Turn(self.clone(), ticket)
        };
        // A call whose first tokens have lapsed goes ahead without a turn.
        let _ = is_granted.await;
        turn
    }

    pub(crate) fn end_lapsed(&self) {
        let (mut queue, now) = (self.0.lock(), Instant::now());
        let lapsed = queue.calls.iter().filter(|(_, it)| it.lapses_at.is_some_and(|at| at <= now));
        for ticket in Vec::from_iter(lapsed.map(|(ticket, _)| *ticket)) {
            queue.remove(ticket);
        }
    }
}

impl Turn {
    pub(crate) fn has_lapsed(&self) -> bool {
        !self.0.0.lock().calls.contains_key(&self.1)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.0.lock().remove(self.1);
    }
}

#[cfg(test)]
mod tests;
