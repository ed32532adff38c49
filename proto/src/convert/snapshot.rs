//! The token of a snapshot, which tells every node and client where its shards are kept.
//!
//! ```text
//! URL-safe Base64 of: version u8 = 1 | protobuf of `Body` | CRC-32 of all before, u32
//! ```

use std::sync::Arc;

use annulus_types::token::MICRO_SLICES;
use annulus_types::{ClusterId, Error, NodeId, Token};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;

const VERSION: u8 = 1;
/// More than the length of a token for 1,024 shards with the largest node ids.
const MAX_TEXT_BYTES: usize = 8 * 1024;

/// The random id of a snapshot.
pub type SnapshotId = [u8; 16];

#[derive(prost::Message)]
struct Body {
    #[prost(bytes = "vec", tag = "1")]
    cluster: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    id: Vec<u8>,
    #[prost(uint32, repeated, tag = "3")]
    nodes: Vec<u32>,
}

/// A valid token. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotToken(Arc<Parsed>);

#[derive(Debug, PartialEq, Eq)]
struct Parsed {
    cluster: ClusterId,
    id: SnapshotId,
    /// The node that keeps each shard, in token order. All shards have the same size.
    nodes: Vec<NodeId>,
    text: String,
}

fn is_shard_count(count: usize) -> bool {
    count.is_power_of_two() && count <= MICRO_SLICES as usize
}

impl SnapshotToken {
    /// # Panics
    /// If `nodes` does not have one element for each shard of a cluster.
    #[must_use]
    pub fn new(cluster: ClusterId, id: SnapshotId, nodes: Vec<NodeId>) -> Self {
        assert!(is_shard_count(nodes.len()), "no cluster has {} shards", nodes.len());
        let body = Body {
            cluster: cluster.0.to_vec(),
            id: id.to_vec(),
            nodes: nodes.iter().map(|node| node.0).collect(),
        };
        let mut bytes = vec![VERSION];
        bytes.extend(body.encode_to_vec());
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        Self(Arc::new(Parsed { cluster, id, nodes, text: URL_SAFE_NO_PAD.encode(bytes) }))
    }

    /// # Errors
    /// `BadRequest` for `field` if the text is not a whole token.
    pub fn parse(field: &str, text: &str) -> Result<Self, Error> {
        let message = "must be the whole token that was returned when the snapshot was opened";
        Self::decode(text).ok_or_else(|| Error::bad_request(field, message))
    }

    fn decode(text: &str) -> Option<Self> {
        if text.len() > MAX_TEXT_BYTES {
            return None;
        }
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (checked, checksum) = bytes.split_last_chunk()?;
        if crc32fast::hash(checked) != u32::from_be_bytes(*checksum) {
            return None;
        }
        let body = Body::decode(checked.strip_prefix(&[VERSION])?).ok()?;
        if !is_shard_count(body.nodes.len()) {
            return None;
        }
        Some(Self(Arc::new(Parsed {
            cluster: ClusterId(body.cluster.try_into().ok()?),
            id: body.id.try_into().ok()?,
            nodes: body.nodes.into_iter().map(NodeId).collect(),
            text: text.to_owned(),
        })))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0.text
    }

    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.0.cluster
    }

    #[must_use]
    pub fn id(&self) -> SnapshotId {
        self.0.id
    }

    /// The node of each shard.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.0.nodes
    }

    /// The node that keeps the shard of the key hash `token`.
    #[must_use]
    pub fn node_of(&self, token: Token) -> NodeId {
        let nodes = self.nodes();
        nodes[usize::from(token.micro_slice()) * nodes.len() / MICRO_SLICES as usize]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn token(shards: u32, node: impl Fn(u32) -> u32) -> SnapshotToken {
        SnapshotToken::new(ClusterId([7; 16]), [9; 16], (0..shards).map(node).map(NodeId).collect())
    }

    #[test]
    fn token_names_the_node_of_each_shard_and_stays_short() {
        let four = token(4, |shard| shard + 1);
        let nodes = [0, (1 << 30) - 1, 1 << 30, u32::MAX].map(|hash| four.node_of(Token(hash)).0);
        assert_eq!(nodes, [1, 1, 2, 4]);
        assert!(token(128, |_| 100).as_str().len() < 240);
        let largest = token(1_024, |_| u32::MAX);
        assert_eq!(SnapshotToken::parse("snapshot", largest.as_str()), Ok(largest));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn changed_token_is_refused(at in 0..60_usize, removed in 0..3_usize, added in "[A-Za-z0-9_=é -]{0,2}") {
            let valid = token(8, |shard| shard % 3);
            let mut text = valid.as_str().to_owned();
            text.replace_range(at..at + removed, &added);
            match SnapshotToken::parse("snapshot", &text) {
                Ok(parsed) => prop_assert_eq!(parsed, valid),
                Err(error) => prop_assert!(!error.kind.is_snapshot_ended()),
            }
        }
    }
}
