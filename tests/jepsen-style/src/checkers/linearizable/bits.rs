//! A fixed-size bit set of operation indices.

pub(super) struct Bits(pub(super) Vec<u64>);

impl Bits {
    pub(super) fn new(count: usize) -> Self {
        Self(vec![0; count.div_ceil(64)])
    }

    pub(super) fn get(&self, index: usize) -> bool {
        (self.0[index / 64] >> (index % 64)) & 1 == 1
    }

    pub(super) fn flip(&mut self, index: usize) {
        self.0[index / 64] ^= 1_u64 << (index % 64);
    }
}

/// Compares two bit sets, which must have the same length.
pub(super) fn is_subset(subset: &[u64], superset: &[u64]) -> bool {
    subset.iter().zip(superset).all(|(subset, superset)| subset & !superset == 0)
}
