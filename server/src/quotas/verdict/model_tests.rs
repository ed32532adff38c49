//! Tests where a cache comes to rest, in a model of twelve groups whose totals are up to a second old.

use annulus_runtime::Random;

use super::super::eviction::{Need, Progress};
use super::*;

const PREFIX: Bytes = Bytes::from_static(b"a/");
const GROUPS: u64 = 12;
const MIB: u64 = 1 << 20;

#[derive(Default)]
struct Leader {
    verdicts: Verdicts,
    keys: u64,
    leased: u64,
    progress: Option<Progress>,
    /// The keys and the `is_behind` of the last heartbeat.
    reported: (u64, bool),
}

#[derive(Clone, Copy, Debug)]
struct Case {
    max_keys: Option<u64>,
    max_bytes: Option<u64>,
    key_bytes: u64,
    /// The keys at first, and the number of groups that they are spread over.
    keys: (u64, u64),
    /// The leased keys, which are all in the first group.
    leased: u64,
    /// The new keys in each 100 ms of the first 30 s.
    writes: u64,
}

impl Case {
    fn amount(self, keys: u64) -> Amount {
        Amount { keys, bytes: keys * self.key_bytes }
    }

    fn heartbeat(self, leaders: &mut [Leader], at: usize, now_ms: u64) {
        let leader = &mut leaders[at];
        leader.reported = (leader.keys, leader.progress.is_some_and(|it| it.is_behind(now_ms)));
        let Amount { keys, bytes } = self.amount(leader.keys);
        let (keys, bytes) = (vec![keys], vec![bytes]);
        let prefixes = vec![v1::PrefixUsage { prefix: PREFIX, keys, bytes, ..Default::default() }];
        let sent = [(GroupId(1), v1::GroupUsage { prefixes, ..Default::default() })];
        let Amount { keys, bytes } = self.amount(leaders.iter().map(|it| it.reported.0).sum());
        let is_behind = leaders.iter().any(|it| it.reported.1);
        let total = v1::QuotaTotal { prefix: PREFIX, keys, bytes, is_behind, is_complete: true };
        leaders[at].verdicts.record(&sent, &[total], now_ms);
    }

    fn evict(self, leader: &mut Leader, at: u64, now_ms: u64) {
        let share = Share { own: at..at + 1, all: GROUPS };
        let Some(allowed) = leader.verdicts.allowance(&PREFIX, GroupId(1), &share, now_ms) else {
            return;
        };
        leader.keys =
            leader.keys.min(allowed.keys).min(allowed.bytes / self.key_bytes).max(leader.leased);
        let need = Need::of(self.amount(leader.keys), allowed);
        leader.progress = need.map(|need| leader.progress.unwrap_or(Progress::new(need, now_ms)));
    }

    /// Returns the keys that remain after 90 s, and asserts that no write is refused after the first 10 s.
    fn run(self, random: &Random) -> u64 {
        let Self { max_keys, max_bytes, .. } = self;
        let quotas = vec![v1::Quota { prefix: PREFIX, max_keys, max_bytes, evict: true }];
        let policy = v1::AuthPolicy { version: 1, quotas, ..Default::default() };
        let mut leaders: Vec<_> = (0..GROUPS).map(|_| Leader::default()).collect();
        let phases: Vec<_> = (0..GROUPS).map(|_| 100 * random.below(10)).collect();
        let write = |leaders: &mut [Leader], (keys, groups): (u64, u64)| {
            (0..keys).for_each(|_| leaders[random.below(groups) as usize].keys += 1);
        };
        (leaders[0].keys, leaders[0].leased) = (self.leased, self.leased);
        write(&mut leaders, self.keys);
        for leader in &mut leaders {
            leader.verdicts.set_policy(&policy, 0);
            leader.reported.0 = leader.keys;
        }
        for now_ms in (0..90_000).step_by(100) {
            write(&mut leaders, (if now_ms < 30_000 { self.writes } else { 0 }, GROUPS));
            for (at, phase) in phases.iter().enumerate() {
                if now_ms % 1_000 == *phase {
                    self.heartbeat(&mut leaders, at, now_ms);
                    let refusal = leaders[at].verdicts.refuse(b"a/k", now_ms);
                    assert!(now_ms < 10_000 || refusal.is_none(), "{self:?}: {refusal:?}");
                }
                self.evict(&mut leaders[at], at as u64, now_ms);
            }
        }
        leaders.iter().map(|it| it.keys).sum()
    }
}

#[test]
fn cache_comes_to_rest_at_its_limit_or_a_little_below() {
    let (max_keys, keys) = (Some(10_000), (10_000, GROUPS));
    let large = Case { max_keys, max_bytes: None, key_bytes: 10, keys, leased: 0, writes: 0 };
    let small = Case { max_keys: Some(10), keys: (11, GROUPS), ..large };
    let heavy = Case { max_keys: None, max_bytes: Some(10 * MIB), key_bytes: MIB + 5, ..small };
    for (case, expected) in [
        (large, 10_000..=10_000),
        (Case { keys: (10_001, GROUPS), ..large }, 9_950..=10_000),
        (Case { keys: (12_000, 4), ..large }, 9_000..=10_000),
        (small, 3..=10),
        (Case { writes: 5, ..small }, 9..=10),
        (heavy, 3..=9),
        (Case { writes: 5, ..heavy }, 8..=9),
        (Case { leased: 3_500, ..large }, 9_000..=10_000),
        (Case { leased: 3_500, writes: 200, ..large }, 9_000..=10_000),
    ] {
        for seed in 0..4 {
            let keys = case.run(&Random::seeded(seed));
            assert!(expected.contains(&keys), "{keys} keys remain with seed {seed} in {case:?}");
        }
    }
}
