//! The identity of a data directory: cluster, node, incarnation and boot count (N1).
//!
//! ```text
//! files identity.0, identity.1 (identical copies; one intact copy is enough):
//!   version u8 = 1 | cluster 16 bytes (zeros: none yet) | node u32 | incarnation u64
//!   | boot counter u64 | boot id u64 | crc32 of all preceding bytes u32
//! file dead (exists only after a peer permanently rejected the directory): the reason, as text
//! ```
//!
//! Invariants:
//!
//! - The directory stays locked until the process exits.
//! - Each start increments the boot count and generates a boot id. Both are synced to both copies before any peer sees
//!   them.
//! - A directory never changes its cluster or its node id.
//! - A dead directory is never opened again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_runtime::disk::{create_dir_durably, read_file, replace_file};
use annulus_runtime::{Disk, DiskLock, Env};
use annulus_types::{ClusterId, Error, NodeId};

use super::ballast;

const COPIES: [&str; 2] = ["identity.0", "identity.1"];
const VERSION: u8 = 1;
const BYTES: usize = 49;
/// The file that marks a directory as permanently rejected. Only its existence matters; its text is for operators.
const DEAD_MARKER: &str = "dead";
/// The maximum size of the `dead` file to read.
const MAX_REASON_BYTES: u64 = 64 * 1024;

/// The contents of the identity files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// All zeros until the node joins a cluster.
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The random id generated when the directory was created.
    pub incarnation: u64,
    /// The number of times the directory has been opened.
    pub boot_counter: u64,
    /// The random id of the latest boot.
    pub boot_id: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Another process holds the lock.
    #[error("{0} is in use by another process")]
    InUse(PathBuf),
    #[error("{directory} belongs to node {actual}, not to node {requested}")]
    OtherNode { directory: PathBuf, actual: NodeId, requested: NodeId },
    #[error("this node belongs to cluster {0}")]
    OtherCluster(ClusterId),
    /// Neither copy is readable, so the directory's identity is unknown.
    #[error("neither copy of the identity file in {0} is readable")]
    Unreadable(PathBuf),
    /// A peer has permanently rejected the directory.
    #[error(
        "{directory} is dead: a peer rejected this data directory as an outdated copy or a duplicate ({reason}). \
            It may have lost votes and acknowledged writes. Never start it again, not even from a copy; add the node again \
            with another, empty data directory. Keep this one until the cluster is healthy, because `annulus debug \
            salvage` can still read its keys"
    )]
    Dead {
        directory: PathBuf,
        /// The reason that the peer gave.
        reason: String,
    },
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Identity {
    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend_from_slice(&self.cluster.0);
        out.extend_from_slice(&self.node.0.to_be_bytes());
        out.extend_from_slice(&self.incarnation.to_be_bytes());
        out.extend_from_slice(&self.boot_counter.to_be_bytes());
        out.extend_from_slice(&self.boot_id.to_be_bytes());
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_be_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; BYTES] = bytes.try_into().ok()?;
        let (body, crc) = bytes.split_at(BYTES - 4);
        if body[0] != VERSION || crc32fast::hash(body).to_be_bytes() != *crc {
            return None;
        }
        Some(Self {
            cluster: ClusterId(body[1..17].try_into().ok()?),
            node: NodeId(u32::from_be_bytes(body[17..21].try_into().ok()?)),
            incarnation: u64::from_be_bytes(body[21..29].try_into().ok()?),
            boot_counter: u64::from_be_bytes(body[29..37].try_into().ok()?),
            boot_id: u64::from_be_bytes(body[37..45].try_into().ok()?),
        })
    }

    /// Reads the newest intact copy in `dir`, or `None` for a new directory. Fails if no existing copy is readable.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, IdentityError> {
        let mut found = false;
        let mut newest: Option<Self> = None;
        for copy in COPIES {
            let path = dir.join(copy);
            if !disk.exists(&path)? {
                continue;
            }
            found = true;
            let Some(read) = read_file(disk, &path, 4096).ok().and_then(|b| Self::decode(&b))
            else {
                continue;
            };
            // A crash between the two writes leaves one copy outdated. Use the newer one.
            let later = |held: &Self| {
                (read.boot_counter, !read.cluster.is_unset())
                    > (held.boot_counter, !held.cluster.is_unset())
            };
            if newest.as_ref().is_none_or(later) {
                newest = Some(read);
            }
        }
        match newest {
            None if found => Err(IdentityError::Unreadable(dir.to_owned())),
            newest => Ok(newest),
        }
    }

    fn store(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let bytes = self.encode();
        COPIES.iter().try_for_each(|copy| replace_file(disk, dir, copy, &bytes))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Weaken {
    /// Disables the directory lock, which keeps a second process from opening the directory (N1).
    Lock,
    /// Disables the check that keeps a permanently rejected directory from being opened (N1).
    Dead,
}

annulus_runtime::weakened!();

/// A locked data directory and its identity.
#[derive(Debug)]
pub struct DataDir {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    identity: Identity,
    _lock: Option<Box<dyn DiskLock>>,
}

impl DataDir {
    /// Returns whether `dir` is marked as permanently rejected. A missing directory is not.
    pub fn is_dead(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
        disk.exists(&dir.join(DEAD_MARKER))
    }

    /// Creates a private directory if needed, locks it, loads or generates its identity, and records a new boot.
    pub fn open(env: &Env, dir: &Path, node: NodeId) -> Result<Self, IdentityError> {
        Self::open_with(env, dir, node, Weakened::default())
    }

    fn open_with(
        env: &Env,
        dir: &Path,
        node: NodeId,
        weaken: Weakened,
    ) -> Result<Self, IdentityError> {
        let disk = Arc::clone(&env.disk);
        disk.create_private_dir(dir)?;
        create_dir_durably(disk.as_ref(), dir)?;
        let lock = match disk.lock_dir(dir) {
            Ok(lock) => Some(lock),
            Err(_) if weaken.is(Weaken::Lock) => None,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(IdentityError::InUse(dir.to_owned()));
            }
            Err(error) => return Err(error.into()),
        };
        let stored = Self::read_identity(disk.as_ref(), dir, node, weaken)?;
        if let Ok(space) = disk.space(dir) {
            ballast::release_if_needed(disk.as_ref(), dir, space.free)?;
        }
        let mut identity = stored.unwrap_or_else(|| Identity {
            cluster: ClusterId::default(),
            node,
            incarnation: env.random.u64(),
            boot_counter: 0,
            boot_id: 0,
        });
        identity.boot_counter += 1;
        identity.boot_id = env.random.u64();
        identity.store(disk.as_ref(), dir)?;
        Ok(Self { disk, dir: dir.to_owned(), identity, _lock: lock })
    }

    /// Fails if `node` could not open the directory, even if it were not locked. Changes nothing.
    pub(crate) fn check(disk: &dyn Disk, dir: &Path, node: NodeId) -> Result<(), IdentityError> {
        Self::read_identity(disk, dir, node, Weakened::default()).map(drop)
    }

    fn read_identity(
        disk: &dyn Disk,
        dir: &Path,
        node: NodeId,
        weaken: Weakened,
    ) -> Result<Option<Identity>, IdentityError> {
        if Self::is_dead(disk, dir)? && !weaken.is(Weaken::Dead) {
            let reason = match read_file(disk, &dir.join(DEAD_MARKER), MAX_REASON_BYTES) {
                Ok(reason) => String::from_utf8_lossy(&reason).into_owned(),
                Err(error) => format!("the reason cannot be read: {error}"),
            };
            return Err(IdentityError::Dead { directory: dir.to_owned(), reason });
        }
        match Identity::read(disk, dir)? {
            Some(identity) if identity.node != node => {
                let (directory, actual) = (dir.to_owned(), identity.node);
                Err(IdentityError::OtherNode { directory, actual, requested: node })
            }
            stored => Ok(stored),
        }
    }

    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Checks that a request names this node and the id (incarnation) of its data directory (N1). Otherwise a wiped
    /// node could recreate a replica under its old id and vote with an empty log.
    pub(crate) fn check_incarnation(
        &self,
        node: u32,
        incarnation: Option<u64>,
    ) -> Result<(), Error> {
        if node != self.identity.node.0 || incarnation != Some(self.identity.incarnation) {
            let message = "the request targets another node, or another incarnation of this node's data directory";
            return Err(Error::bad_request("incarnation", message));
        }
        Ok(())
    }

    /// Persists the cluster id. Idempotent. Fails with `OtherCluster` if the directory belongs to another cluster.
    pub fn join(&mut self, cluster: ClusterId) -> Result<(), IdentityError> {
        if self.identity.cluster == cluster {
            return Ok(());
        }
        if !self.identity.cluster.is_unset() {
            return Err(IdentityError::OtherCluster(self.identity.cluster));
        }
        let joined = Identity { cluster, ..self.identity };
        joined.store(self.disk.as_ref(), &self.dir)?;
        self.identity = joined;
        Ok(())
    }

    /// Durably marks the directory as dead. Otherwise restarts could raise its boot count until peers accept it (N1).
    pub fn mark_dead(&self, reason: &str) -> io::Result<()> {
        replace_file(self.disk.as_ref(), &self.dir, DEAD_MARKER, reason.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_runtime::disk::Open;

    #[test]
    fn a_data_directory_is_locked_keeps_its_ids_and_counts_each_boot() {
        let directory = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        let mut first = DataDir::open(&env, directory.path(), NodeId(1)).unwrap();
        let in_use = DataDir::open(&env, directory.path(), NodeId(1)).unwrap_err();
        assert!(matches!(in_use, IdentityError::InUse(_)));
        first.join(ClusterId([1; 16])).unwrap();
        first.join(ClusterId([1; 16])).unwrap();
        let other = first.join(ClusterId([2; 16])).unwrap_err();
        assert!(matches!(other, IdentityError::OtherCluster(_)));
        let original = first.identity();
        drop(first);
        let wrong = DataDir::open(&env, directory.path(), NodeId(2)).unwrap_err();
        assert!(matches!(wrong, IdentityError::OtherNode { .. }));
        let reopened = DataDir::open(&env, directory.path(), NodeId(1)).unwrap().identity();
        let (boot_counter, boot_id) = (original.boot_counter + 1, reopened.boot_id);
        assert_eq!(reopened, Identity { boot_counter, boot_id, ..original });
        assert_ne!(boot_id, original.boot_id, "each boot gets a new id");
        for copy in COPIES {
            let bytes = read_file(env.disk.as_ref(), &directory.path().join(copy), 4096).unwrap();
            assert_eq!(Identity::decode(&bytes), Some(reopened), "{copy}");
        }
    }

    /// Opens a directory twice. Returns both identities, or the error of the second open.
    fn opened_twice(weaken: Weakened) -> Result<[Identity; 2], IdentityError> {
        let directory = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        let mut first = DataDir::open_with(&env, directory.path(), NodeId(1), weaken).unwrap();
        first.join(ClusterId([1; 16])).unwrap();
        let second = DataDir::open_with(&env, directory.path(), NodeId(1), weaken)?;
        Ok([first.identity(), second.identity()])
    }

    #[test]
    fn two_processes_cannot_share_a_directory() {
        let refused = opened_twice(Weakened::default()).unwrap_err();
        assert!(matches!(refused, IdentityError::InUse(_)), "{refused}");

        // Without the lock, both run as the same node, and neither knows the other's votes.
        let [first, second] = opened_twice(Weakened::by(Weaken::Lock)).unwrap();
        let who = |one: Identity| (one.cluster, one.node, one.incarnation);
        assert_eq!(who(first), who(second));
        assert_ne!(first.boot_id, second.boot_id);
    }

    /// Reopens a directory that was marked dead. Returns the identities before and after.
    fn reopen_after_rejection(weaken: Weakened) -> Result<[Identity; 2], IdentityError> {
        let directory = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        let refused = DataDir::open_with(&env, directory.path(), NodeId(1), weaken).unwrap();
        let before = refused.identity();
        refused.mark_dead("boot 4 was seen").unwrap();
        drop(refused);
        DataDir::open_with(&env, directory.path(), NodeId(1), weaken)
            .map(|directory| [before, directory.identity()])
    }

    #[test]
    fn a_directory_marked_as_dead_cannot_be_opened_again() {
        let error = reopen_after_rejection(Weakened::default()).unwrap_err();
        let message = error.to_string();
        assert!(matches!(error, IdentityError::Dead { reason, .. } if reason == "boot 4 was seen"));
        assert!(
            ["(boot 4 was seen)", "Never start it again", "Keep this one"]
                .iter()
                .all(|it| message.contains(it)),
            "{message}"
        );

        // Without the `dead` marker check, restarts raise the boot count until it passes the count that peers recorded.
        let weaken = Weakened::by(Weaken::Dead);
        let [before, after] = reopen_after_rejection(weaken).unwrap();
        assert_eq!(after.incarnation, before.incarnation);
        assert_eq!(after.boot_counter, before.boot_counter + 1);
    }

    #[test]
    fn opening_requires_one_intact_copy_of_the_identity_file() {
        let directory = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        let original = DataDir::open(&env, directory.path(), NodeId(1)).unwrap().identity();
        for (damaged, copy) in COPIES.iter().enumerate() {
            let file = env.disk.open(&directory.path().join(copy), Open::Write).unwrap();
            file.write_all_at(&[9], 30).unwrap();
            let opened = DataDir::open(&env, directory.path(), NodeId(1));
            if damaged == 0 {
                assert_eq!(opened.unwrap().identity().incarnation, original.incarnation);
                // Opening repaired the copy, so corrupt it again for the second round.
                let file = env.disk.open(&directory.path().join(copy), Open::Write).unwrap();
                file.write_all_at(&[9], 30).unwrap();
            } else {
                assert!(matches!(opened.unwrap_err(), IdentityError::Unreadable(_)));
            }
        }
    }

    #[test]
    fn file_format_is_stable() {
        let identity = Identity {
            cluster: ClusterId([7; 16]),
            node: NodeId(1),
            incarnation: 2,
            boot_counter: 3,
            boot_id: 4,
        };
        let bytes = identity.encode();
        assert_eq!(bytes.len(), BYTES);
        assert_eq!(
            &bytes[..21],
            b"\x01\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\0\0\0\x01"
        );
        assert_eq!(&bytes[21..37], b"\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03");
        assert_eq!(&bytes[37..45], b"\0\0\0\0\0\0\0\x04");
        assert_eq!(bytes[45..], 0xcb7c_33cb_u32.to_be_bytes());
        assert_eq!(Identity::decode(&bytes), Some(identity));
    }
}
