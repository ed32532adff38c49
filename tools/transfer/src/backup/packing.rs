//! Optional compression and encryption of the files of a backup.
//!
//! A file is compressed with zstd and then encrypted with age, so the standard tools open it. The manifest has the
//! size and hash of the stored bytes, so damage can be found without a secret key.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient};
use annulus_client::Error;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::manifest::MAX_FILE_BYTES;
use super::record::Hash;
use crate::errors::internal;
use crate::files::read_credential;

const MAX_RECIPIENTS: usize = 16;
const MAX_IDENTITY_BYTES: u64 = 1 << 20;
const COMPRESSION_LEVEL: i32 = 1;

/// How the files of a backup are stored. All backups of a chain have the same packing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Packing {
    /// Whether the files are compressed with zstd.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) compressed: bool,
    /// The age public keys that the files are encrypted to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) recipients: Vec<String>,
}

impl Packing {
    pub fn is_encrypted(&self) -> bool {
        !self.recipients.is_empty()
    }

    /// Validates the public keys from `age-keygen`, and puts them in a fixed order.
    pub fn new(compressed: bool, recipients: &[String]) -> Result<Self, Error> {
        let mut recipients: Vec<_> = recipients.iter().map(|key| key.trim().into()).collect();
        recipients.sort();
        recipients.dedup();
        let packing = Self { compressed, recipients };
        packing.pack(Vec::new()).map(|_| packing)
    }

    pub(crate) fn pack(&self, mut data: Vec<u8>) -> Result<Vec<u8>, Error> {
        if self.compressed {
            data = zstd::bulk::compress(&data, COMPRESSION_LEVEL)
                .map_err(|error| Error::bad_request("compress", error.to_string()))?;
        }
        if self.is_encrypted() {
            data = self.encrypt(&data).map_err(|why| Error::bad_request("encrypt-to", why))?;
        }
        Ok(data)
    }

    fn encrypt(&self, data: &[u8]) -> Result<Vec<u8>, String> {
        if self.recipients.len() > MAX_RECIPIENTS {
            return Err(format!("at most {MAX_RECIPIENTS} keys are allowed"));
        }
        // The text is not repeated, because it may be a secret key.
        let keys = self.recipients.iter().map(|text| recipient(text)).collect::<Option<Vec<_>>>();
        let keys =
            keys.ok_or("expected a public key, age1..., as `age-keygen -y FILE` prints it")?;
        let encryptor = Encryptor::with_recipients(keys.iter().map(AsRef::as_ref))
            .map_err(|_| "post-quantum keys (age1pq1...) cannot be combined with others")?;
        let write = || {
            let output = Vec::with_capacity(data.len() + (64 << 10));
            let mut writer = encryptor.wrap_output(output)?;
            io::Write::write_all(&mut writer, data)?;
            writer.finish()
        };
        write().map_err(|error| error.to_string())
    }

    /// Packs on a thread of its own, and also returns the hash of the result.
    pub(crate) async fn pack_and_hash(&self, data: Vec<u8>) -> Result<(Hash, Vec<u8>), Error> {
        let packing = self.clone();
        let pack = move || packing.pack(data).map(|data| (Hash::of(&data), data));
        tokio::task::spawn_blocking(pack).await.map_err(internal)?
    }

    /// Reverses [`Self::pack`]. Returns `None` if none of `identities` decrypts the file.
    pub(crate) fn unpack(
        &self,
        stored: Bytes,
        identities: &Identities,
    ) -> io::Result<Option<Bytes>> {
        if *self == Self::default() {
            return Ok(Some(stored));
        }
        let mut input: Box<dyn Read> = Box::new(&stored[..]);
        if self.is_encrypted() {
            let keys = identities.0.iter().map(|key| &**key as &dyn Identity);
            match Decryptor::new_buffered(&stored[..]).and_then(|file| file.decrypt(keys)) {
                Ok(plain) => input = Box::new(plain),
                Err(DecryptError::NoMatchingKeys) => return Ok(None),
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        if self.compressed {
            let mut decoder = zstd::Decoder::new(input)?;
            decoder.window_log_max(MAX_FILE_BYTES.ilog2())?;
            input = Box::new(decoder);
        }
        let mut data = Vec::new();
        if input.take(MAX_FILE_BYTES + 1).read_to_end(&mut data)? as u64 > MAX_FILE_BYTES {
            return Err(io::Error::other(format!("it holds more than {MAX_FILE_BYTES} bytes")));
        }
        data.shrink_to_fit();
        Ok(Some(data.into()))
    }
}

#[expect(deprecated, reason = "`age-keygen` creates X25519 keys by default")]
fn recipient(text: &str) -> Option<Box<dyn Recipient>> {
    match text.parse::<age::pq::Recipient>() {
        Ok(key) => Some(Box::new(key)),
        Err(_) => Some(Box::new(text.parse::<age::x25519::Recipient>().ok()?)),
    }
}

/// The secret keys for reading encrypted backups.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Identities(Arc<[Box<dyn Identity + Send + Sync>]>);

impl Identities {
    /// Reads files from `age-keygen`.
    pub async fn load(paths: &[PathBuf]) -> Result<Self, Error> {
        let mut all = Vec::new();
        for path in paths {
            // The error for a missing file would repeat the key.
            if path.to_string_lossy().contains("AGE-SECRET-KEY-") {
                return Err(Error::bad_request("identity", "expected a file name, not the key"));
            }
            let bytes = read_credential("identity", path, MAX_IDENTITY_BYTES).await?;
            // Editors and shells on Windows add a byte order mark, or save UTF-16.
            let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
            let lines = text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
            let file = IdentityFile::from_buffer(lines.as_bytes()).ok();
            let keys = file.and_then(|file| file.into_identities().ok());
            all.extend(keys.filter(|keys| !keys.is_empty()).ok_or_else(|| {
                let path = path.display();
                let expected =
                    "a file from `age-keygen`, with AGE-SECRET-KEY-... and no passphrase";
                Error::bad_request("identity", format!("{path}: expected {expected}"))
            })?);
        }
        Ok(Self(all.into()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl std::fmt::Debug for Identities {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} identities", self.0.len())
    }
}
