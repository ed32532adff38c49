//! Key distributions.
//!
//! The zipfian distribution is YCSB's "scrambled" one. Ranks are drawn over 10^10 items, regardless of the number of
//! keys, and hashed onto the keys. The hottest key therefore gets 3.8 % of the operations for any number of keys, and
//! hot keys are spread across shards.

use annulus_runtime::Random;
use serde::Serialize;

/// How often each key is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// A few keys get most operations.
    Zipfian,
    /// The newest keys get most operations.
    Latest,
}

/// YCSB's item count and exponent.
const ITEMS: f64 = 1e10;
const THETA: f64 = 0.99;
/// The sum of `1 / n^THETA` for n from 1 to [`ITEMS`].
const ZETA: f64 = 26.469_028_201_783_02;
/// The maximum number of draws to find a rank in range. Each succeeds with a probability of at least 1 / [`ZETA`].
const MAX_DRAWS: usize = 1_000;

impl Distribution {
    /// Picks a key number below `keys`, which must not be 0.
    #[must_use]
    pub fn pick(self, random: &Random, keys: u64) -> u64 {
        match self {
            Self::Uniform => random.below(keys),
            Self::Zipfian => scrambled(rank(random)) % keys,
            Self::Latest => {
                // Redrawing out-of-range ranks leaves a zipfian distribution over the keys.
                let mut ranks = (0..MAX_DRAWS).map(|_| rank(random));
                keys - 1 - ranks.find(|rank| *rank < keys).unwrap_or(0)
            }
        }
    }
}

/// A zipfian rank from 0, by the method of Gray et al., "Quickly generating billion-record synthetic databases".
fn rank(random: &Random) -> u64 {
    // An `f64` has 53 bits of precision.
    let uniform = (random.u64() >> 11) as f64 / (1u64 << 53) as f64;
    let second = 0.5f64.powf(THETA);
    let scaled = uniform * ZETA;
    if scaled < 1.0 {
        return 0;
    }
    if scaled < 1.0 + second {
        return 1;
    }
    let eta = (1.0 - (2.0 / ITEMS).powf(1.0 - THETA)) / (1.0 - (1.0 + second) / ZETA);
    (ITEMS * (eta * uniform - eta + 1.0).powf(1.0 / (1.0 - THETA))) as u64
}

/// Hashes a rank with the `MurmurHash3` finalizer, so that adjacent ranks map to unrelated keys.
fn scrambled(rank: u64) -> u64 {
    let mut mixed = rank.wrapping_add(0x9e37_79b9_7f4a_7c15);
    for factor in [0xff51_afd7_ed55_8ccd, 0xc4ce_b9fe_1a85_ec53] {
        mixed = (mixed ^ (mixed >> 33)).wrapping_mul(factor);
    }
    mixed ^ (mixed >> 33)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAWS: u32 = 200_000;

    /// Returns the fraction of draws that each key received, in descending order, and the keys in the same order.
    fn shares(distribution: Distribution, keys: u64) -> (Vec<f64>, Vec<u64>) {
        let random = Random::seeded(7);
        let mut counts = vec![(0u32, 0u64); keys as usize];
        for _ in 0..DRAWS {
            let key = distribution.pick(&random, keys);
            counts[key as usize] = (counts[key as usize].0 + 1, key);
        }
        counts.sort_unstable_by(|a, b| b.cmp(a));
        let shares = counts.iter().map(|(count, _)| f64::from(*count) / f64::from(DRAWS));
        (shares.collect(), counts.iter().map(|(_, key)| *key).collect())
    }

    #[test]
    fn share_of_the_hottest_key_does_not_depend_on_the_key_count() {
        for keys in [1_000, 100_000] {
            let (shares, order) = shares(Distribution::Zipfian, keys);
            let first = 1.0 / ZETA;
            // Other ranks also hash to the hottest key, especially if there are few keys.
            assert!((first - 0.003..first + 0.004).contains(&shares[0]), "{keys}: {}", shares[0]);
            assert!((0.45..0.56).contains(&(shares[1] / shares[0])), "{keys}: {}", shares[1]);
            assert!(order[0].abs_diff(order[1]) > 1, "hot keys are adjacent: {order:?}");
        }
    }

    #[test]
    fn uniform_distribution_picks_all_keys_equally_often() {
        let (shares, _) = shares(Distribution::Uniform, 100);
        assert!(shares[0] < 0.012 && shares[99] > 0.008, "{} {}", shares[0], shares[99]);
    }

    #[test]
    fn latest_distribution_favours_the_newest_keys() {
        let (shares, order) = shares(Distribution::Latest, 1_000);
        assert_eq!(order[..3], [999, 998, 997]);
        // With a zipfian distribution over 1,000 keys, the first gets 1 / 7.7 of the draws.
        assert!((0.12..0.14).contains(&shares[0]), "{}", shares[0]);
        assert_eq!(Distribution::Latest.pick(&Random::seeded(1), 1), 0);
    }
}
