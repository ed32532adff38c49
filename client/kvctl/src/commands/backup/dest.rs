//! The destination of backups: a local directory or a path in an S3 bucket, with one subdirectory per backup.
//!
//! A successful write is atomic and durable. A missing or damaged file is a `BadRequest` for the field `file`
//! ([`damage`]), and any other failure is one for `dest`. Both name the path.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use annulus_client::{Error, ErrorKind};
use annulus_runtime::disk::{RealDisk, create_dir_durably};
use bytes::Bytes;
use clap::Args;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};

use super::manifest::BackupId;
use super::s3;

const MAX_CAUSE_CHARS: usize = 300;

#[derive(Debug, Args)]
pub struct Location {
    /// Directory or s3://BUCKET/PATH that holds the backups
    #[arg(value_name = "DEST")]
    pub dest: PathBuf,
    /// Get S3 credentials from the IAM role of this instance, container or pod
    #[arg(long)]
    pub s3_role: bool,
}

#[derive(Debug)]
pub struct Dest {
    store: Box<dyn ObjectStore>,
    root: Path,
    /// The destination as the user wrote it.
    pub name: String,
    /// The S3 endpoint, or `None` for a directory.
    endpoint: Option<String>,
    timeout: Duration,
}

impl Dest {
    /// Opens the destination. With `create`, a missing directory is created.
    pub async fn open(location: &Location, create: bool, timeout: Duration) -> Result<Self, Error> {
        let text = location.dest.to_string_lossy();
        let name = text.trim_end_matches('/').replace(char::is_control, "\u{fffd}");
        let invalid = |why: &dyn Display| Error::bad_request("dest", format!("{name}: {why}"));
        if let Some(rest) = text.strip_prefix("s3://") {
            let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
            let root = Path::parse(path).map_err(|error| invalid(&error))?;
            let (store, endpoint) = s3::open(bucket, location.s3_role, timeout).await?;
            let endpoint = Some(endpoint);
            return Ok(Self { store: Box::new(store), root, name, endpoint, timeout });
        }
        if text.contains("://") || text.to_ascii_lowercase().starts_with("s3:") {
            return Err(invalid(&"expected a directory or s3://BUCKET/PATH"));
        }
        if create && !location.dest.exists() {
            create_dir_durably(&RealDisk, &location.dest).map_err(|error| invalid(&error))?;
        }
        if !location.dest.metadata().map_err(|error| invalid(&error))?.is_dir() {
            return Err(invalid(&"not a directory"));
        }
        let store = LocalFileSystem::new_with_prefix(&location.dest).map_err(|e| invalid(&e))?;
        // By default, the local store syncs neither files nor directories.
        let store = Box::new(store.with_fsync(true).with_automatic_cleanup(true));
        Ok(Self { store, root: Path::default(), name, endpoint: None, timeout })
    }

    /// Lists the backups, complete or not, oldest first. Other files and directories are ignored.
    pub async fn ids(&self) -> Result<Vec<BackupId>, Error> {
        // Every command starts with this request, so an unresponsive server is reported early.
        let listing = self.store.list_with_delimiter(Some(&self.root));
        let listing = tokio::time::timeout(self.timeout, listing)
            .await
            .map_err(|_| self.failed("list", &self.name, "no response within --timeout"))?
            .map_err(|error| self.failed("list", &self.name, &cause(&error)))?;
        let names = listing.common_prefixes.iter().filter_map(Path::filename);
        let mut ids: Vec<BackupId> =
            names.filter_map(|name| name.to_owned().try_into().ok()).collect();
        ids.sort();
        Ok(ids)
    }

    /// Lists the files of a backup with their sizes.
    pub async fn files(&self, id: &BackupId) -> Result<BTreeMap<String, u64>, Error> {
        let dir = self.root.clone().join(id.to_string());
        let listing = self.store.list_with_delimiter(Some(&dir)).await;
        let listing = listing.map_err(|e| self.failed("list", &self.show(id, ""), &cause(&e)))?;
        let files = listing.objects.iter();
        Ok(files.filter_map(|file| Some((file.location.filename()?.into(), file.size))).collect())
    }

    /// Reads a whole file. Returns `None` if it does not exist.
    pub async fn read(
        &self,
        id: &BackupId,
        file: &str,
        max_bytes: u64,
    ) -> Result<Option<Bytes>, Error> {
        let failed = |error| self.failed("read", &self.show(id, file), &cause(&error));
        match self.store.get(&self.path(id, file)).await {
            Ok(found) if found.meta.size > max_bytes => {
                let size = found.meta.size;
                let problem = format!("is corrupt: it has {size} bytes, more than {max_bytes}");
                Err(self.damaged(id, file, problem))
            }
            Ok(found) => found.bytes().await.map(Some).map_err(failed),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(failed(error)),
        }
    }

    pub async fn write(&self, id: &BackupId, file: &str, data: Vec<u8>) -> Result<(), Error> {
        let written = self.store.put(&self.path(id, file), data.into()).await;
        written.map(drop).map_err(|e| self.failed("write", &self.show(id, file), &cause(&e)))
    }

    /// Deletes the files of a backup that `is_unused` selects. It stops at the first failure: unused files are
    /// harmless, and a bucket may forbid deletes.
    pub async fn remove_unused(&self, id: &BackupId, is_unused: impl Fn(&str) -> bool) {
        for file in self.files(id).await.unwrap_or_default().keys() {
            if is_unused(file) && self.store.delete(&self.path(id, file)).await.is_err() {
                return;
            }
        }
    }

    /// The error for a damaged file. `problem` continues a sentence whose subject is the file.
    pub fn damaged(&self, id: &BackupId, file: &str, problem: impl Display) -> Error {
        Error::bad_request("file", format!("{} {problem}", self.show(id, file)))
    }

    fn path(&self, id: &BackupId, file: &str) -> Path {
        self.root.clone().join(id.to_string()).join(file)
    }

    fn show(&self, id: &BackupId, file: &str) -> String {
        format!("{}/{id}/{file}", self.name)
    }

    fn failed(&self, action: &str, path: &str, cause: &str) -> Error {
        let message = match &self.endpoint {
            Some(endpoint) => format!(
                "cannot {action} {path} at {endpoint}: {cause}; check the bucket name, AWS_ENDPOINT_URL, \
                 AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            ),
            None => format!("cannot {action} {path}: {cause}"),
        };
        Error::bad_request("dest", message)
    }
}

/// Returns the message of `error` if it reports a missing or damaged file.
pub fn damage(error: &Error) -> Option<&str> {
    match &error.kind {
        ErrorKind::BadRequest { field, message } if field == "file" => Some(message),
        _ => None,
    }
}

/// Describes the innermost cause. An S3 error document is reduced to its code and message, because the rest can echo
/// the session token.
fn cause(error: &object_store::Error) -> String {
    let chain = std::iter::successors(Some(error as &dyn std::error::Error), |e| e.source());
    let text = chain.last().map(ToString::to_string).unwrap_or_default();
    let element = |name: &str| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    match (element("Code"), element("Message")) {
        (Some(code), Some(message)) => format!("{code} ({})", message.trim_end_matches('.')),
        (Some(code), None) => code.to_owned(),
        _ => text.chars().take(MAX_CAUSE_CHARS).collect(),
    }
}
