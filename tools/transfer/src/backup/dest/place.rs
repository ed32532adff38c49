//! A file or directory in either kind of store, with the operations that both have.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_client::{Error, ErrorKind};
use bytes::Bytes;
use object_store::path::Path as Key;

use super::bucket::{Bucket, explain};
use super::local::{self, Claim, Writer};
use super::retry::Retries;
use crate::files::io_error;

#[derive(Clone, Debug)]
pub struct Place {
    /// The path for messages.
    pub name: String,
    pub address: Address,
    pub retries: Arc<Retries>,
}

#[derive(Clone, Debug)]
pub enum Address {
    /// `root` is the destination, which must exist throughout.
    Local {
        root: PathBuf,
        path: PathBuf,
    },
    S3(Arc<Bucket>, Key),
}

/// An entry of a directory.
#[derive(Debug, Default)]
pub struct Entry {
    pub name: String,
    pub is_dir: bool,
    pub bytes: u64,
    pub modified_ms: u64,
}

#[derive(Default)]
pub enum Content {
    #[default]
    Missing,
    Whole(Bytes),
    TooLarge {
        bytes: u64,
    },
}

impl Place {
    pub fn join(&self, name: &str) -> Self {
        let mut child = self.clone();
        child.name = format!("{}/{}", self.name.trim_end_matches('/'), printable(name));
        match &mut child.address {
            Address::Local { path, .. } => path.push(name),
            Address::S3(_, key) => *key = key.clone().join(name),
        }
        child
    }

    pub fn parent(&self) -> Self {
        let Address::S3(bucket, key) = &self.address else { return self.join("..") };
        let Some((parent, (name, _))) = key.parent().zip(self.name.rsplit_once('/')) else {
            return self.clone();
        };
        Self { name: name.to_owned(), address: Address::S3(bucket.clone(), parent), ..self.clone() }
    }

    /// Lists a directory in the order of names. A missing one is empty.
    pub async fn list(&self) -> Result<Vec<Entry>, Error> {
        self.entries(None).await
    }

    /// Like [`Self::list`], but fails if the directory or an entry that `is_needed` is a broken link or unreadable.
    pub async fn list_strictly(&self, is_needed: fn(&str) -> bool) -> Result<Vec<Entry>, Error> {
        self.entries(Some(is_needed)).await
    }

    async fn entries(&self, is_needed: Option<fn(&str) -> bool>) -> Result<Vec<Entry>, Error> {
        let mut entries = match &self.address {
            Address::Local { .. } => {
                self.on_disk("list", move |dir| local::list(dir, is_needed)).await?
            }
            Address::S3(bucket, key) => {
                self.request(bucket, "list", 0, || bucket.list(key)).await?
            }
        };
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    pub async fn read(&self, max_bytes: u64) -> Result<Content, Error> {
        let Address::S3(bucket, key) = &self.address else {
            return self.on_disk("read", move |path| local::read(path, max_bytes)).await;
        };
        self.request(bucket, "read", max_bytes, || bucket.read(key, max_bytes)).await
    }

    pub async fn write(&self, data: Bytes) -> Result<(), Error> {
        let Address::S3(bucket, key) = &self.address else {
            return self.on_disk("write", move |path| local::write(path, &data)).await;
        };
        self.request(bucket, "write", data.len() as u64, || bucket.write(key, &data)).await
    }

    /// Deletes a file if it exists.
    pub async fn remove(&self) -> Result<(), Error> {
        let Address::S3(bucket, key) = &self.address else {
            return self.on_disk("delete", local::remove).await;
        };
        self.request(bucket, "delete", 0, || bucket.remove(key)).await
    }

    /// Writes a marker. A bucket has no locks, so only the age of its files shows that a writer is gone.
    pub async fn claim(&self) -> Result<Claim, Error> {
        if matches!(self.address, Address::S3(..)) {
            self.write(Bytes::new()).await?;
        }
        self.on_disk("write", local::claim).await
    }

    /// The state of the process that wrote this marker.
    pub async fn writer(&self) -> Result<Writer, Error> {
        self.on_disk("read", local::writer).await
    }

    pub async fn remove_if_empty(&self) -> Result<(), Error> {
        self.on_disk("delete", local::remove_if_empty).await
    }

    pub async fn is_link(&self) -> Result<bool, Error> {
        self.on_disk("read", |path| Ok(path.is_symlink())).await
    }

    /// When a directory last changed, or 0 if it is missing or in a bucket.
    pub async fn modified_ms(&self) -> Result<u64, Error> {
        self.on_disk("read", |path| Ok(path.metadata().map_or(0, |it| local::modified_ms(&it))))
            .await
    }

    /// Sends a request that transfers up to `bytes`.
    async fn request<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        bucket: &Bucket,
        action: &str,
        bytes: u64,
        send: impl Fn() -> F,
    ) -> Result<T, Error> {
        let what = &format!("cannot {action} {} at {}", self.name, bucket.endpoint);
        let attempt = || {
            let sent = Box::pin(send());
            async { sent.await.map_err(|error| explain(what, &error, self.retries.has_answered())) }
        };
        self.retries.request(what, bytes, attempt).await
    }

    /// Runs `work` on a thread of its own. In a bucket, it returns the default value instead.
    async fn on_disk<T: Default + Send + 'static>(
        &self,
        action: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Clone + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let Address::Local { root, path } = &self.address else { return Ok(T::default()) };
        let attempt = || {
            let (root, path, work) = (root.clone(), path.clone(), work.clone());
            let done = tokio::task::spawn_blocking(move || {
                // The files of a volume that has gone away are not missing, and must not be written elsewhere.
                if root.try_exists()? {
                    work(&path)
                } else {
                    Err(io::Error::other("the destination has disappeared"))
                }
            });
            async {
                let done = done.await.unwrap_or_else(|error| Err(io::Error::other(error)));
                done.map_err(|error| disk_error(action, &self.name, &error))
            }
        };
        self.retries.on_disk(attempt).await
    }
}

/// Like [`io_error`], but a wrong path is reported for the field `dest`.
pub fn disk_error(action: &str, name: &str, error: &io::Error) -> Error {
    let mut error = io_error(action, name, error);
    if let ErrorKind::BadRequest { field, .. } = &mut error.kind
        && field == "path"
    {
        "dest".clone_into(field);
    }
    error
}

pub fn printable(name: &str) -> String {
    name.replace(char::is_control, "\u{fffd}")
}
