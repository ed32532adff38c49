//! The `--fence` option of the commands that write keys.

use annulus_client::Error;
use annulus_text::encoding::Encoding;
use annulus_types::{Fence, Revision};
use clap::Args;

#[derive(Debug, Args)]
pub struct FenceOption {
    /// Write only while this lock is held with this fencing token; `kvctl lock` puts both in ANNULUS_FENCE. The lock
    /// can be any key, but the write is faster if they share a {tag}
    #[arg(long, value_name = "LOCK@TOKEN")]
    fence: Option<String>,
}

impl FenceOption {
    /// The fence, if one was given. The lock's key may itself contain `@`.
    pub fn decode(&self, encoding: Encoding) -> Result<Option<Fence>, Error> {
        let Some(text) = &self.fence else { return Ok(None) };
        let parts = text.rsplit_once('@').filter(|(key, _)| !key.is_empty());
        match parts.map(|(key, token)| (key, token.parse())) {
            Some((key, Ok(token @ 1..))) => {
                Ok(Some(Fence::new(encoding.decode("fence", key)?, Revision(token))))
            }
            _ => {
                let why = format!("expected LOCK@TOKEN, such as {{seats}}:lock@12, got {text:?}");
                Err(Error::bad_request("fence", why))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(text: &str, encoding: Encoding) -> Result<Option<Fence>, Error> {
        FenceOption { fence: Some(text.to_owned()) }.decode(encoding)
    }

    #[test]
    fn any_key_and_token_round_trip() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..200 {
            let letters = (0..random.usize(1..8))
                .map(|_| random.choice("a1@{}é ".chars().collect::<Vec<_>>()));
            let key: String = letters.flatten().collect();
            let token = random.u64(1..);
            let expected = Ok(Some(Fence::new(key.clone(), Revision(token))));
            assert_eq!(decode(&format!("{key}@{token}"), Encoding::Text), expected);
            assert_eq!(decode(&format!("{}@{token}", hex::encode(key)), Encoding::Hex), expected);
        }
    }

    /// An unset shell variable must not turn a fenced write into an unfenced one.
    #[test]
    fn empty_or_incomplete_fence_is_rejected() {
        for text in ["", "12", "lock", "lock@", "@12", "lock@0", "lock@-1", "lock@x"] {
            assert!(decode(text, Encoding::Text).is_err(), "{text}");
        }
    }
}
