//! The text form of operation ids, printed with unknown outcomes and parsed by `kvctl op status`.
//!
//! ```text
//! op1-<cluster>-<shard>-<writer>-<seq>-<token>-<crc>
//! ```
//!
//! The cluster has 32 hex digits. Shard, writer and seq are decimal. The key's token and the CRC-32 (IEEE) have 8 hex
//! digits each, and the CRC covers everything before the last dash. A new format must use a new number after `op`.
//!
//! Invariant: each id has exactly one text form, and any single wrong character makes it invalid. A status request
//! permanently rejects an operation that it does not find (W3), so a typo must not hit a different operation.

use std::fmt;
use std::str::FromStr;

use annulus_types::{ClusterId, Revision, ShardId, Token};

const PREFIX: &str = "op1";

/// The id of a mutation, for [`Client::op_status`](crate::Client::op_status). Use `to_string` and `parse` to pass it
/// between processes. It looks like `op1-000102030405060708090a0b0c0d0e0f-5-4-17-0000abcd-bd8941ab`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct OpIdText {
    /// The cluster that the mutation was sent to.
    pub cluster: ClusterId,
    /// The shard in which the writer (client session) was opened.
    pub shard: ShardId,
    /// The writer's id, which its shard has issued.
    pub writer: Revision,
    /// The mutation's sequence number within the writer.
    pub seq: u64,
    /// The hash of the mutation's routing key, which routes the status request to the shard's current group.
    pub token: Token,
}

impl fmt::Display for OpIdText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, shard, writer, seq, token } = self;
        let named = format!("{PREFIX}-{cluster}-{shard}-{writer}-{seq}-{:08x}", token.0);
        write!(f, "{named}-{:08x}", crc32fast::hash(named.as_bytes()))
    }
}

/// The error returned when a string is not a valid operation id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseOpIdError(&'static str);

impl FromStr for OpIdText {
    type Err = ParseOpIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.split('-');
        if parts.next() != Some(PREFIX) {
            return Err(ParseOpIdError("an operation id must start with op1-"));
        }
        let parts: Vec<&str> = parts.collect();
        let mistyped = ParseOpIdError("checksum mismatch; the id is probably mistyped");
        let id = match parts.as_slice() {
            [cluster, shard, writer, seq, token, _] => parsed(cluster, shard, writer, seq, token),
            _ => {
                return Err(ParseOpIdError(
                    "an operation id must have seven parts separated by dashes",
                ));
            }
        };
        // Re-encoding verifies the checksum and rejects non-canonical digits.
        id.filter(|id| id.to_string() == text).ok_or(mistyped)
    }
}

fn parsed(cluster: &str, shard: &str, writer: &str, seq: &str, token: &str) -> Option<OpIdText> {
    Some(OpIdText {
        cluster: cluster.parse().ok()?,
        shard: ShardId(shard.parse().ok()?),
        writer: Revision(writer.parse().ok()?),
        seq: seq.parse().ok()?,
        token: Token(u32::from_str_radix(token, 16).ok()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "op1-000102030405060708090a0b0c0d0e0f-5-4-17-0000abcd-bd8941ab";

    fn id() -> OpIdText {
        OpIdText {
            cluster: ClusterId(std::array::from_fn(|at| at as u8)),
            shard: ShardId(5),
            writer: Revision(4),
            seq: 17,
            token: Token(0xabcd),
        }
    }

    #[test]
    fn text_format_is_stable() {
        assert_eq!(id().to_string(), TEXT);
        assert_eq!(TEXT.parse(), Ok(id()));
        let widest = OpIdText {
            shard: ShardId(u64::MAX),
            writer: Revision(u64::MAX),
            seq: u64::MAX,
            token: Token(u32::MAX),
            ..id()
        };
        assert_eq!(widest.to_string().parse(), Ok(widest));
    }

    #[test]
    fn any_single_wrong_character_is_rejected() {
        for at in 0..TEXT.len() {
            for wrong in ["0", "1", "9", "a", "f", "-", "+", " ", ""] {
                let text = format!("{}{wrong}{}", &TEXT[..at], &TEXT[at + 1..]);
                if text != TEXT {
                    assert!(text.parse::<OpIdText>().is_err(), "{text}");
                }
            }
        }
    }

    #[test]
    fn non_canonical_text_is_rejected() {
        let long = {
            let named = "op1-000102030405060708090a0b0c0d0e0f-05-4-17-0000abcd";
            format!("{named}-{:08x}", crc32fast::hash(named.as_bytes()))
        };
        for bad in ["", "op1", "op2-1", &TEXT.to_uppercase(), &format!(" {TEXT}"), &long] {
            assert!(bad.parse::<OpIdText>().is_err(), "{bad:?}");
        }
    }
}
