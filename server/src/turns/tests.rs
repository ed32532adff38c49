//! Tests of the order, the sharing and the progress of turns.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::Claim::{Exclusive, Home, Shared};
use super::*;

/// A call that has joined the queue.
struct Caller(BoxFuture<'static, Turn>, Option<Turn>);

impl Caller {
    fn join(turns: &Turns, priority: u32, claims: &[(u32, Claim)]) -> Self {
        let claims = claims.iter().map(|(token, claim)| (Token(*token), *claim)).collect();
        let turns = turns.clone();
        let mut caller = Self(async move { turns.take(priority, claims).await }.boxed(), None);
        caller.runs();
        caller
    }

    fn runs(&mut self) -> bool {
        if self.1.is_none() {
            self.1 = self.0.as_mut().now_or_never();
        }
        self.1.is_some()
    }
}

#[test]
fn waiter_holds_nothing_and_a_resent_call_goes_first() {
    let turns = Turns::default();
    let hot = Caller::join(&turns, 0, &[(2, Exclusive)]);
    let mut waiter = Caller::join(&turns, 0, &[(1, Exclusive), (2, Exclusive)]);
    let mut resent = Caller::join(&turns, 4, &[(2, Exclusive)]);
    assert!(Caller::join(&turns, 0, &[(1, Exclusive)]).runs());
    drop(hot);
    assert!(resent.runs() && !waiter.runs());
    drop(resent);
    assert!(waiter.runs());
}

#[test]
fn sharers_run_together_but_do_not_overtake_a_writer() {
    for claim in [Home, Shared] {
        let turns = Turns::default();
        let [mut first, mut second, mut writer, mut late] =
            [claim, claim, Exclusive, claim].map(|it| Caller::join(&turns, 0, &[(1, it)]));
        assert!(first.runs() && second.runs() && !writer.runs() && !late.runs());
        drop(writer);
        assert!(late.runs());
    }
}

#[test]
fn call_with_many_tokens_is_not_starved_by_calls_with_one() {
    let turns = Turns::default();
    let single = |token| Caller::join(&turns, 0, &[(token, Exclusive)]);
    let mut singles = [1, 2].map(single);
    let mut wide = Caller::join(&turns, 0, &[(1, Exclusive), (2, Exclusive)]);
    for round in 0..usize::from(MAX_MOVES) + 4 {
        singles[round % 2] = single(1 + round as u32 % 2);
    }
    assert!(wide.runs());
}

#[tokio::test(start_paused = true)]
async fn turn_lapses() {
    let turns = Turns::default();
    let [stuck, mut next] = [(); 2].map(|()| Caller::join(&turns, 0, &[(1, Exclusive)]));
    turns.end_lapsed();
    assert!(!next.runs());
    tokio::time::advance(MAX_TURN + EXTRA_PER_TOKEN).await;
    turns.end_lapsed();
    assert!(next.runs() && stuck.1.unwrap().has_lapsed());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn conflicting_calls_never_run_together_and_all_finish(
        calls in vec((0..3_u32, btree_map(0..5_u32, 0..3_usize, 1..4), any::<usize>()), 1..80),
    ) {
        let (turns, mut open) = (Turns::default(), Vec::new());
        for (priority, claims, leaver) in calls {
            let claim = |(token, kind): (u32, usize)| (token, [Home, Shared, Exclusive][kind]);
            let claims: Vec<_> = claims.into_iter().map(claim).collect();
            open.push((Caller::join(&turns, priority, &claims), claims));
            if leaver % 3 == 0 {
                open.remove(leaver / 3 % open.len());
            }
            let mut held = BTreeMap::new();
            for (caller, claims) in &mut open {
                for (token, claim) in claims.iter().filter(|_| caller.runs()) {
                    let other = held.insert(*token, *claim);
                    prop_assert!(other.is_none_or(|it| it == *claim && it != Exclusive));
                }
            }
        }
        while !open.is_empty() {
            let running = open.iter_mut().position(|(caller, _)| caller.runs());
            open.remove(running.expect("a deadlock"));
        }
        let queue = turns.0.lock();
        prop_assert!(queue.slots.is_empty() && queue.calls.is_empty());
    }
}
