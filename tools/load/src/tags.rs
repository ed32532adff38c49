//! Spreads the keys of a run over `{tags}`, so that a few shards get all data and requests.
//!
//! A key's tag depends only on its number. Inserted keys therefore keep the proportions, and a later run can name the
//! keys to delete them.

/// 2^64 divided by the golden ratio. Any run of its multiples covers the range of `u64` almost evenly.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The tags of a run, and their shares of the keys. By default, keys have no tag.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Tags {
    names: Vec<String>,
    /// For each tag, the sum of its weight and all earlier ones.
    bounds: Vec<f64>,
}

impl Tags {
    /// Gives every tag the same number of keys.
    #[must_use]
    pub fn uniform(names: Vec<String>) -> Self {
        Self::weighted(names, |_| 1.0)
    }

    /// Gives the second tag half as many keys as the first, the third a third as many, and so on.
    #[must_use]
    pub fn zipfian(names: Vec<String>) -> Self {
        Self::weighted(names, |rank| 1.0 / rank as f64)
    }

    fn weighted(names: Vec<String>, weight_of_rank: impl Fn(usize) -> f64) -> Self {
        let mut bounds = Vec::with_capacity(names.len());
        let mut sum = 0.0;
        for rank in 1..=names.len() {
            sum += weight_of_rank(rank);
            bounds.push(sum);
        }
        Self { names, bounds }
    }

    /// The tag of the key with this number, or `None` if there are no tags.
    pub(crate) fn of(&self, number: u64) -> Option<&str> {
        let total = self.bounds.last()?;
        let fraction = number.wrapping_mul(GOLDEN_STEP) as f64 / u64::MAX as f64;
        let index = self.bounds.partition_point(|bound| *bound < fraction * total);
        Some(&self.names[index])
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::Random;

    use super::*;
    use crate::Space;

    fn names() -> Vec<String> {
        ["a", "b", "c"].map(str::to_owned).to_vec()
    }

    #[test]
    fn each_tag_gets_its_share_of_the_keys() {
        for (tags, shares) in
            [(Tags::uniform(names()), [220, 220, 220]), (Tags::zipfian(names()), [360, 180, 120])]
        {
            for (name, share) in names().iter().zip(shares) {
                let count =
                    (0..660).filter(|number| tags.of(*number) == Some(name.as_str())).count();
                assert!(count.abs_diff(share) <= 2, "{name} has {count} keys instead of {share}");
            }
        }
    }

    #[test]
    fn tagged_keys_keep_their_numbers_and_their_order() {
        let space = Space::new("k", 200, 20, &Random::seeded(1)).with_tags(Tags::uniform(names()));
        assert_eq!(space.key(1), "k1/{b}");
        assert_eq!(space.number_of(b"k1/{b}"), Some(1));
        assert_eq!(space.number_of(b"k1/{a}"), None);
        assert_eq!(space.number_of(b"k1"), None);
        let mut numbers: Vec<u64> = (0..200).collect();
        numbers.sort_by_key(|number| space.key(*number));
        assert!(numbers.is_sorted_by_key(u64::to_string), "{numbers:?}");
    }
}
