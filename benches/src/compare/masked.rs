//! Makes values incompressible. The load generator cuts all values from one small random buffer, so a block of several
//! values compresses. A mask that depends on the key removes the repetition, and reads remove the mask again.

use std::hash::{DefaultHasher, Hasher as _};

use annulus_load::{Failure, Found, Target};
use bytes::Bytes;

use crate::args::Compare;
use crate::preload::Preload;

#[derive(Clone)]
pub struct Masked<T> {
    target: T,
    is_on: bool,
}

impl<T> Masked<T> {
    /// Masks values only under a memory limit, where the stored size matters more than the generator's CPU time.
    pub fn new(target: T, args: &Compare) -> Self {
        Self { target, is_on: args.memory_limit.is_some() }
    }

    /// Adds or removes the mask, which is a xorshift sequence.
    fn toggle(&self, key: &[u8], value: Bytes) -> Bytes {
        if !self.is_on {
            return value;
        }
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        let mut mask = hasher.finish();
        let mut value = value.to_vec();
        for word in value.as_chunks_mut().0 {
            mask ^= mask << 13;
            mask ^= mask >> 7;
            mask ^= mask << 17;
            *word = (u64::from_le_bytes(*word) ^ mask).to_le_bytes();
        }
        value.into()
    }
}

impl<T: Target> Target for Masked<T> {
    const KEEPS_VALUES: bool = T::KEEPS_VALUES;

    async fn read(&self, key: Bytes) -> Result<Found, Failure> {
        if !self.is_on {
            return self.target.read(key).await;
        }
        let Found { value, version } = self.target.read(key.clone()).await?;
        Ok(Found { value: value.map(|value| self.toggle(&key, value)), version })
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
        let value = self.toggle(&key, value);
        self.target.write(key, value).await
    }
}

impl<T: Preload> Preload for Masked<T> {
    async fn write_chunk(&self, mut rows: Vec<(Bytes, Bytes)>) -> Result<(), Failure> {
        for (key, value) in &mut rows {
            *value = self.toggle(key, std::mem::take(value));
        }
        self.target.write_chunk(rows).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn mask_removes_repetition_and_is_reversible() {
        let masked = Masked { target: (), is_on: true };
        let value = Bytes::from(vec![7; 1_024]);
        let block = [b"a", b"b"].map(|key| masked.toggle(key, value.clone())).concat();
        assert_eq!(block.windows(6).collect::<BTreeSet<_>>().len(), block.len() - 5);
        assert_eq!(masked.toggle(b"b", Bytes::from(block).slice(1_024..)), value);
    }
}
