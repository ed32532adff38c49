//! Estimates the recent request rates of keys and shards from samples.
//!
//! Each second starts by sampling every request, and halves the probability after every [`SAMPLES_PER_STEP`] keys. A
//! sample counts for as many requests as it stands for. Low rates are therefore exact, and the cost grows only with the
//! logarithm of the rate. The counts of the last [`WINDOW_S`] seconds are kept, and older ones are forgotten.
//!
//! The same window sums the cost of short listings without a tag (`observer::listings`). They are not sampled.
//!
//! # Invariants
//!
//! - A request that is not sampled reads one shared atomic and writes nothing shared.
//! - Each second holds at most twice [`KEPT_KEYS`] keys, and as many prefixes of listings. The rarest keys and the
//!   cheapest prefixes are dropped, which only lowers their rates.
//! - No task or timer runs. The first request of a second starts it.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::ShardId;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

const WINDOW_S: u64 = 8;
const SAMPLES_PER_STEP: u64 = 512;
const KEPT_KEYS: usize = 128;
/// At least one request in 2 to this power is sampled.
const MAX_SHIFT: u64 = 16;

thread_local! {
    /// The state of a xorshift generator. Samples change no behaviour, so it need not follow a simulation's seed.
    static RANDOM: Cell<u64> = const { Cell::new(0x9e37_79b9_7f4a_7c15) };
}

fn random() -> u64 {
    let mut state = RANDOM.get();
    state ^= state << 13;
    state ^= state >> 7;
    state ^= state << 17;
    RANDOM.set(state);
    state
}

/// Estimated numbers of requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    reads: u64,
    writes: u64,
}

impl Counts {
    pub(super) fn of(is_write: bool, weight: u64) -> Self {
        if is_write { Self { reads: 0, writes: weight } } else { Self { reads: weight, writes: 0 } }
    }

    fn add(&mut self, other: Self) {
        self.reads += other.reads;
        self.writes += other.writes;
    }

    fn per_second(self, span: Duration) -> (f64, f64) {
        (self.reads as f64 / span.as_secs_f64(), self.writes as f64 / span.as_secs_f64())
    }
}

/// The cost of the listings under one prefix.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ListingCost {
    /// The calls for micro-slice 0. A listing makes one in each round.
    pub(super) rounds: u64,
    /// The time that all calls took on their threads.
    pub(super) busy: Duration,
}

impl ListingCost {
    fn add(&mut self, other: Self) {
        self.rounds += other.rounds;
        self.busy += other.busy;
    }
}

#[derive(Default)]
struct Second {
    number: u64,
    samples: u64,
    keys: BTreeMap<Bytes, (ShardId, Counts)>,
    shards: BTreeMap<ShardId, Counts>,
    listings: BTreeMap<Bytes, ListingCost>,
}

impl Second {
    fn drop_rare_keys(&mut self) {
        let mut keys: Vec<_> = std::mem::take(&mut self.keys).into_iter().collect();
        keys.sort_by_key(|(_, (_, counts))| Reverse(counts.reads + counts.writes));
        self.keys = keys.into_iter().take(KEPT_KEYS).collect();
    }

    fn drop_cheap_listings(&mut self) {
        let mut listings: Vec<_> = std::mem::take(&mut self.listings).into_iter().collect();
        listings.sort_by_key(|(_, cost)| Reverse(cost.busy));
        self.listings = listings.into_iter().take(KEPT_KEYS).collect();
    }
}

pub(super) struct HotKeys {
    origin: Instant,
    /// The number of the current second, followed by 8 bits with the base-2 logarithm of a sample's weight.
    step: AtomicU64,
    /// Oldest first.
    seconds: Mutex<VecDeque<Second>>,
}

impl HotKeys {
    pub(super) fn new(origin: Instant) -> Self {
        Self { origin, step: AtomicU64::new(0), seconds: Mutex::default() }
    }

    /// Returns the weight of a request at `now`, or `None` if it is not sampled.
    #[inline]
    pub(super) fn draw(&self, now: Instant) -> Option<u64> {
        let step = self.step.load(Ordering::Relaxed);
        let weight = if (now - self.origin).as_secs() > step >> 8 { 1 } else { 1 << (step & 0xff) };
        ((random() >> 32) & (weight - 1) == 0).then_some(weight)
    }

    /// Returns the latest of `seconds`, after starting a new one if `now` lies beyond it.
    fn current<'a>(&self, seconds: &'a mut VecDeque<Second>, now: Instant) -> &'a mut Second {
        let number = (now - self.origin).as_secs();
        if seconds.back().is_none_or(|last| last.number < number) {
            seconds.retain(|second| second.number + WINDOW_S > number);
            seconds.push_back(Second { number, ..Second::default() });
        }
        seconds.back_mut().expect("an empty window has just got a second")
    }

    /// Counts a sample. Without a shard it only lowers the sampling rate.
    pub(super) fn record(&self, key: &[u8], shard: Option<ShardId>, counts: Counts, now: Instant) {
        let mut seconds = self.seconds.lock();
        let second = self.current(&mut seconds, now);
        second.samples += 1;
        let step = second.number << 8 | (second.samples / SAMPLES_PER_STEP).min(MAX_SHIFT);
        if self.step.load(Ordering::Relaxed) != step {
            self.step.store(step, Ordering::Relaxed);
        }
        let Some(shard) = shard else { return };
        second.shards.entry(shard).or_default().add(counts);
        if let Some((_, known)) = second.keys.get_mut(key) {
            return known.add(counts);
        }
        if second.keys.len() >= 2 * KEPT_KEYS {
            second.drop_rare_keys();
        }
        // A copy does not pin the message that the key arrived in.
        second.keys.insert(Bytes::copy_from_slice(key), (shard, counts));
    }

    pub(super) fn record_listing(&self, prefix: &[u8], cost: ListingCost, now: Instant) {
        let mut seconds = self.seconds.lock();
        let second = self.current(&mut seconds, now);
        if let Some(known) = second.listings.get_mut(prefix) {
            return known.add(cost);
        }
        if second.listings.len() >= 2 * KEPT_KEYS {
            second.drop_cheap_listings();
        }
        second.listings.insert(Bytes::copy_from_slice(prefix), cost);
    }

    pub(super) fn rates(&self, now: Instant) -> v1::HotReply {
        let age = now - self.origin;
        let first = (age.as_secs() + 1).saturating_sub(WINDOW_S);
        let span = (age - Duration::from_secs(first)).max(Duration::from_secs(1));
        let (mut all, mut total) = (Second::default(), Counts::default());
        for second in self.seconds.lock().iter().filter(|second| second.number >= first) {
            for (key, (shard, counts)) in &second.keys {
                all.keys.entry(key.clone()).or_insert((*shard, Counts::default())).1.add(*counts);
            }
            for (shard, counts) in &second.shards {
                all.shards.entry(*shard).or_default().add(*counts);
                total.add(*counts);
            }
            for (prefix, cost) in &second.listings {
                all.listings.entry(prefix.clone()).or_default().add(*cost);
            }
        }
        all.drop_rare_keys();
        all.drop_cheap_listings();
        let listings = all.listings.into_iter().map(|(prefix, cost)| v1::HotListing {
            prefix: Some(prefix),
            listings_per_second: cost.rounds as f64 / span.as_secs_f64(),
            cores: cost.busy.div_duration_f64(span),
            nodes: Vec::new(),
        });
        let keys = all.keys.into_iter().map(|(key, (shard, counts))| {
            let (reads_per_second, writes_per_second) = counts.per_second(span);
            v1::HotKey { key: Some(key), shard: shard.0, reads_per_second, writes_per_second }
        });
        let shards = all.shards.into_iter().map(|(shard, counts)| {
            let (reads_per_second, writes_per_second) = counts.per_second(span);
            v1::HotShard { shard: shard.0, reads_per_second, writes_per_second }
        });
        let (reads_per_second, writes_per_second) = total.per_second(span);
        v1::HotReply {
            keys: keys.collect(),
            shards: shards.collect(),
            listings: listings.collect(),
            reads_per_second,
            writes_per_second,
            window_ms: span.as_millis() as u32,
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a million keys with Zipfian frequencies. Key `first` is the hottest, with 5 % of the reads.
    fn read(hot: &HotKeys, seconds: std::ops::Range<u64>, rate: u64, first: u64) -> Instant {
        for number in seconds.start * rate..seconds.end * rate {
            let now = hot.origin + Duration::from_nanos(number * 1_000_000_000 / rate);
            if let Some(weight) = hot.draw(now) {
                let rank = 1e6_f64.powf((random() >> 11) as f64 / (1_u64 << 53) as f64) as u64;
                let key = (first + rank - 1).to_string();
                hot.record(key.as_bytes(), Some(ShardId(rank % 4)), Counts::of(false, weight), now);
            }
        }
        hot.origin + Duration::from_secs(seconds.end)
    }

    fn hottest(reply: &v1::HotReply) -> (&[u8], f64) {
        let keys = reply.keys.iter();
        let top = keys.max_by(|a, b| a.reads_per_second.total_cmp(&b.reads_per_second)).unwrap();
        (top.key(), top.reads_per_second)
    }

    #[test]
    fn hottest_key_is_found_at_a_high_rate_and_then_at_a_low_one() {
        let hot = HotKeys::new(Instant::now());
        let busy = hot.rates(read(&hot, 0..4, 100_000, 1));
        let (key, rate) = hottest(&busy);
        assert_eq!(key, b"1");
        assert!((3_500.0..6_500.0).contains(&rate), "{rate}");
        assert!(
            (90_000.0..110_000.0).contains(&busy.reads_per_second),
            "{}",
            busy.reads_per_second
        );
        for second in hot.seconds.lock().iter() {
            assert!(second.keys.len() <= 2 * KEPT_KEYS && second.samples < 5_000);
        }

        let end = read(&hot, 4..4 + WINDOW_S, 200, 7_000_000);
        let quiet = hot.rates(end);
        assert_eq!((hottest(&quiet).0, quiet.reads_per_second), (&b"7000000"[..], 200.0));
        assert!(hot.seconds.lock().len() as u64 <= WINDOW_S);
        let idle = hot.rates(end + Duration::from_secs(WINDOW_S));
        assert!(idle.keys.is_empty() && idle.shards.is_empty());
    }

    #[test]
    fn costly_prefix_keeps_its_rate_among_more_cheap_ones_than_fit() {
        let hot = HotKeys::new(Instant::now());
        for number in 0..200 {
            let now = hot.origin + Duration::from_millis(50 * number);
            let costly = ListingCost { rounds: 1, busy: Duration::from_millis(25) };
            hot.record_listing(b"user:", costly, now);
            for other in 0..20 {
                let cheap = ListingCost { rounds: 1, busy: Duration::from_micros(1) };
                hot.record_listing(format!("{number}-{other}").as_bytes(), cheap, now);
            }
        }
        assert!(hot.seconds.lock().iter().all(|second| second.listings.len() <= 2 * KEPT_KEYS));
        let end = hot.origin + Duration::from_secs(10);
        let listings = hot.rates(end).listings;
        let user = listings.iter().find(|listing| listing.prefix() == b"user:").unwrap();
        assert_eq!(user.listings_per_second, 20.0);
        assert_eq!(user.cores, 0.5);
        assert_eq!(hot.rates(end + Duration::from_secs(WINDOW_S)).listings, []);
    }
}
