//! Single requests to an S3 bucket, and the classes of their errors.
//!
//! Uploads carry a SHA-256 checksum, which buckets with Object Lock require. Some S3-compatible servers reject that
//! header, and then get uploads without it. The request's signature covers the same checksum either way.
//!
//! `object_store` exposes the status and body of a failed response only as text, so [`Refusal`] reads them from there.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use annulus_client::Error;
use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::client::HttpError;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path as Key;
use object_store::{ObjectStoreExt, Result};

use super::place::{Content, Entry};
use crate::backup::manifest::NAMED_FILES;
use crate::errors::StorageFailure;

const MAX_CAUSE_CHARS: usize = 300;
/// Parts of the error codes with which servers report a lack of space.
const FULL: [&str; 4] = ["Quota", "StorageFull", "InsufficientStorage", "InsufficientCapacity"];
/// Error codes that come with a 4xx status, although another attempt may succeed.
const TRANSIENT: [&str; 7] = [
    "BadDigest",
    "IncompleteBody",
    "OperationAborted",
    "RequestTimeout",
    "SlowDown",
    "XAmzContentChecksumMismatch",
    "XAmzContentSHA256Mismatch",
];
const BAD_CREDENTIALS: [&str; 3] = ["ExpiredToken", "InvalidToken", "TokenRefreshRequired"];
/// The field of the error for an archived object. No other error of a destination has it.
pub const ARCHIVED_FIELD: &str = "path";

pub struct Bucket {
    /// The server, for messages.
    pub endpoint: String,
    settings: AmazonS3Builder,
    store: AmazonS3,
    /// Set once the server has rejected an upload with a checksum, and accepted it without.
    without_checksums: OnceLock<AmazonS3>,
    keeps_versions: AtomicBool,
}

/// Omits the settings, which include the credentials.
impl std::fmt::Debug for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.endpoint)
    }
}

impl Bucket {
    pub fn new(settings: AmazonS3Builder, endpoint: String) -> Result<Self> {
        let store = settings.clone().with_checksum_algorithm(Checksum::SHA256).build()?;
        let (without_checksums, keeps_versions) = Default::default();
        Ok(Self { endpoint, settings, store, without_checksums, keeps_versions })
    }

    /// Whether an object that was read or written had a version id.
    pub fn keeps_versions(&self) -> bool {
        self.keeps_versions.load(Relaxed)
    }

    fn note_version(&self, id: Option<&str>) {
        self.keeps_versions.fetch_or(id.is_some_and(|id| id != "null"), Relaxed);
    }

    pub async fn list(&self, dir: &Key) -> Result<Vec<Entry>> {
        match self.list_from(dir, "").await {
            // One key that `object_store` cannot parse, such as `a//b`, fails a whole listing. Ask only for our names.
            Err(object_store::Error::InvalidPath { .. }) => {
                let mut entries = Vec::new();
                let digits = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
                for start in digits.into_iter().chain(NAMED_FILES) {
                    entries.extend(self.list_from(dir, start).await?);
                }
                Ok(entries)
            }
            listed => listed,
        }
    }

    /// Lists the entries of `dir` whose names begin with `start`.
    async fn list_from(&self, dir: &Key, start: &str) -> Result<Vec<Entry>> {
        let base = if dir.is_root() { String::new() } else { format!("{dir}/") };
        let prefix = Some(format!("{base}{start}")).filter(|prefix| !prefix.is_empty());
        // This skips the empty object with which some tools represent the directory itself.
        let name = |key: &Key| Some(key.as_ref().strip_prefix(&base)?.to_owned());
        let mut options =
            PaginatedListOptions { delimiter: Some("/".into()), ..Default::default() };
        let mut entries = Vec::new();
        loop {
            let page = self.store.list_paginated(prefix.as_deref(), options.clone()).await?;
            let dirs = page.result.common_prefixes.iter().filter_map(name);
            entries.extend(dirs.map(|name| Entry { name, is_dir: true, ..Entry::default() }));
            entries.extend(page.result.objects.iter().filter_map(|file| {
                let modified_ms = file.last_modified.timestamp_millis().try_into().unwrap_or(0);
                Some(Entry {
                    name: name(&file.location)?,
                    is_dir: false,
                    bytes: file.size,
                    modified_ms,
                })
            }));
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(entries);
            }
        }
    }

    pub async fn read(&self, key: &Key, max_bytes: u64) -> Result<Content> {
        let found = self.store.get(key).await;
        if let Ok(found) = &found {
            self.note_version(found.meta.version.as_deref());
        }
        match found {
            Ok(found) if found.meta.size > max_bytes => {
                Ok(Content::TooLarge { bytes: found.meta.size })
            }
            Ok(found) => found.bytes().await.map(Content::Whole),
            Err(error) if is_missing(&error) => Ok(Content::Missing),
            Err(error) => Err(error),
        }
    }

    pub async fn write(&self, key: &Key, data: &Bytes) -> Result<()> {
        let store = self.without_checksums.get().unwrap_or(&self.store);
        let put = async |store: &AmazonS3| {
            let written = store.put(key, data.clone().into()).await;
            written.map(|written| self.note_version(written.version.as_deref()))
        };
        let Err(error) = put(store).await else { return Ok(()) };
        let may_be_the_checksum = Refusal::of(&error)
            .is_some_and(|it| matches!(it.status, 400 | 501) && it.failure().is_none());
        if !may_be_the_checksum || self.without_checksums.get().is_some() {
            return Err(error);
        }
        let plain = self.settings.clone().build()?;
        put(&plain).await?;
        let _ = self.without_checksums.set(plain);
        Ok(())
    }

    pub async fn remove(&self, key: &Key) -> Result<()> {
        match self.store.delete(key).await {
            Err(error) if is_missing(&error) => Ok(()),
            deleted => deleted,
        }
    }
}

/// A response with an error status.
struct Refusal {
    status: u16,
    /// The S3 error code, or empty if the body has none.
    code: String,
    has_body: bool,
    /// Never includes the rest of the body, which can echo the session token.
    description: String,
}

impl Refusal {
    fn of(error: &object_store::Error) -> Option<Self> {
        let text = innermost(error);
        let (status, body) = text.split_once("status code: ")?.1.split_once(':')?;
        let element = |name| Some(body.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
        let code = element("Code");
        let description = match element("Message") {
            Some(message) => {
                format!("{} ({})", code.unwrap_or(status), message.trim_end_matches('.'))
            }
            None => code.unwrap_or(status).to_owned(),
        };
        Some(Self {
            status: status.split(' ').next()?.parse().ok()?,
            code: code.unwrap_or_default().to_owned(),
            has_body: !body.trim().is_empty(),
            description,
        })
    }

    /// The class of the failure, or `None` if the request or a setting is wrong.
    fn failure(&self) -> Option<StorageFailure> {
        let code = self.code.as_str();
        match self.status {
            429 | 503 => Some(StorageFailure::Unavailable),
            507 => Some(StorageFailure::Full),
            _ if FULL.iter().any(|part| code.contains(part)) => Some(StorageFailure::Full),
            _ if TRANSIENT.contains(&code) => Some(StorageFailure::Unavailable),
            _ if BAD_CREDENTIALS.contains(&code) => Some(StorageFailure::Denied),
            401 | 403 => Some(StorageFailure::Denied),
            408 | 500 | 502.. => Some(StorageFailure::Unavailable),
            _ => None,
        }
    }

    /// Whether this is a 404 page that does not come from S3, as a proxy sends while it has no server.
    fn is_from_proxy(&self) -> bool {
        self.status == 404 && self.code.is_empty() && self.has_body
    }
}

fn is_missing(error: &object_store::Error) -> bool {
    Refusal::of(error)
        .is_some_and(|it| it.status == 404 && it.code != "NoSuchBucket" && !it.is_from_proxy())
}

/// Classifies `error`. `what` starts the message. Once the store `has_answered`, its address is known to be right, so a
/// response that makes no sense counts as an outage.
pub fn explain(what: &str, error: &object_store::Error, has_answered: bool) -> Error {
    let outage = Some(StorageFailure::Unavailable);
    let refusal = Refusal::of(error);
    // The credentials are valid if the store has answered an earlier request.
    let is_policy = has_answered && refusal.as_ref().is_some_and(|it| it.code == "AccessDenied");
    let (failure, cause) = match refusal {
        Some(it) if it.code == "InvalidObjectState" => {
            let cause = "the object is archived (InvalidObjectState); restore it from its storage class first";
            return Error::bad_request(ARCHIVED_FIELD, format!("{what}: {cause}"));
        }
        Some(it) if it.is_from_proxy() && has_answered => (outage, it.description),
        Some(it) => (it.failure(), it.description),
        None if innermost(error).contains("invalid peer certificate") => {
            let cause = innermost(error);
            return StorageFailure::Denied.error(format!("{what}: {cause}; check AWS_CA_BUNDLE"));
        }
        None if matches!(error, object_store::Error::InvalidPath { .. }) => {
            return Error::bad_request("dest", format!("{what}: {error}; rename that object"));
        }
        None => {
            let is_transport = causes(error).any(|cause| cause.is::<HttpError>());
            (outage.filter(|_| is_transport || has_answered), innermost(error))
        }
    };
    let cause: String = cause.chars().take(MAX_CAUSE_CHARS).collect();
    let hint = match failure {
        None => "; check the bucket name, AWS_ENDPOINT_URL and AWS_REGION",
        Some(StorageFailure::Denied) if is_policy => "; check the policy for that object",
        Some(StorageFailure::Denied) => "; check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        Some(StorageFailure::Unavailable) if !has_answered => "; check AWS_ENDPOINT_URL",
        Some(_) => "",
    };
    let message = format!("{what}: {cause}{hint}");
    match failure {
        Some(failure) => failure.error(message),
        None => Error::bad_request("dest", message),
    }
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source())
}

fn innermost(error: &object_store::Error) -> String {
    causes(error).last().map(ToString::to_string).unwrap_or_default()
}
