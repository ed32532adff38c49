//! The directory tree of a simulated disk: the visible tree, the durable tree, and the unsynced changes between them.
//!
//! Invariants:
//! - Each change (create, rename, remove) is atomic.
//! - Changes to one name keep their order. Changes to different names survive a crash independently.
//! - A rename across directories is ordered with all other changes, as in a journaling file system. Otherwise a crash
//!   could leave the file in neither directory, which no real file system does.
//! - Syncing a directory persists its entries, but not its own entry in its parent.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path};
use std::sync::Arc;

use parking_lot::Mutex;

use super::content::Content;
use annulus_runtime::Random;

/// Directory ids are never reused.
pub(super) type Dir = u64;

const ROOT: Dir = 0;

/// A directory and a name within it.
pub(super) type Slot = (Dir, String);

type Names = BTreeMap<Slot, Node>;

#[derive(Clone)]
pub(super) enum Node {
    File(Arc<Mutex<Content>>),
    Dir(Dir),
}

/// An unsynced change to the tree.
pub(super) struct Change {
    removed: Option<Slot>,
    added: Option<(Slot, Node)>,
    /// A sync failed after this change, so later syncs skip it.
    sync_failed: bool,
}

impl Change {
    pub(super) fn link(slot: Slot, node: Node) -> Self {
        Self { removed: None, added: Some((slot, node)), sync_failed: false }
    }

    pub(super) fn unlink(slot: Slot) -> Self {
        Self { removed: Some(slot), added: None, sync_failed: false }
    }

    fn slots(&self) -> impl Iterator<Item = &Slot> {
        self.removed.iter().chain(self.added.iter().map(|(slot, _)| slot))
    }

    fn touches(&self, dir_id: Dir) -> bool {
        self.slots().any(|(holder, _)| *holder == dir_id)
    }

    fn crosses_dirs(&self) -> bool {
        match (&self.removed, &self.added) {
            (Some((from, _)), Some(((to, _), _))) => from != to,
            _ => false,
        }
    }

    /// Whether this change can be durable only if `earlier` is.
    fn needs(&self, earlier: &Self) -> bool {
        self.crosses_dirs()
            || earlier.crosses_dirs()
            || self.slots().any(|slot| earlier.slots().any(|other| other == slot))
    }

    fn apply(&self, names: &mut Names) {
        if let Some(slot) = &self.removed {
            names.remove(slot);
        }
        if let Some((slot, node)) = &self.added {
            names.insert(slot.clone(), node.clone());
        }
    }
}

pub(super) struct Tree {
    visible: Names,
    durable: Names,
    /// Unsynced changes, oldest first.
    pending: Vec<Change>,
    next_dir: Dir,
}

impl Tree {
    pub(super) fn new() -> Self {
        Self {
            visible: Names::new(),
            durable: Names::new(),
            pending: Vec::new(),
            next_dir: ROOT + 1,
        }
    }

    pub(super) fn find(&self, path: &Path) -> io::Result<Node> {
        self.walk(&parts(path)?)
    }

    pub(super) fn find_dir(&self, path: &Path) -> io::Result<Dir> {
        match self.find(path)? {
            Node::Dir(dir_id) => Ok(dir_id),
            Node::File(_) => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    /// Resolves `path` to its parent directory and final name, which need not exist.
    pub(super) fn slot(&self, path: &Path) -> io::Result<Slot> {
        let mut names = parts(path)?;
        let Some(name) = names.pop() else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        match self.walk(&names)? {
            Node::Dir(dir_id) => Ok((dir_id, name.to_owned())),
            Node::File(_) => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    /// The changes that create the missing directories of `path`, outermost first.
    pub(super) fn missing_dirs(&mut self, path: &Path) -> io::Result<Vec<Change>> {
        let mut changes = Vec::new();
        let mut dir_id = ROOT;
        let names = parts(path)?;
        for (position, name) in names.iter().enumerate() {
            let slot = (dir_id, (*name).to_owned());
            dir_id = match self.visible.get(&slot) {
                Some(Node::Dir(existing)) => *existing,
                Some(Node::File(_)) if position + 1 == names.len() => {
                    return Err(io::ErrorKind::AlreadyExists.into());
                }
                Some(Node::File(_)) => return Err(io::ErrorKind::NotADirectory.into()),
                None => {
                    let created = self.next_dir;
                    self.next_dir += 1;
                    changes.push(Change::link(slot, Node::Dir(created)));
                    created
                }
            };
        }
        Ok(changes)
    }

    /// The change that renames `from` to `to`, or `None` if they are the same.
    pub(super) fn renaming(&self, from: &Path, to: &Path) -> io::Result<Option<Change>> {
        let node = self.find(from)?;
        let (from, to) = (self.slot(from)?, self.slot(to)?);
        if from == to {
            return Ok(None);
        }
        let error = match (&node, self.visible.get(&to)) {
            (Node::Dir(moved), _) if self.below(*moved).contains(&to.0) => {
                Some(io::ErrorKind::InvalidInput)
            }
            (Node::File(_), Some(Node::Dir(_))) => Some(io::ErrorKind::IsADirectory),
            (Node::Dir(_), Some(Node::File(_))) => Some(io::ErrorKind::NotADirectory),
            (Node::Dir(_), Some(Node::Dir(target))) if !self.list(*target).is_empty() => {
                Some(io::ErrorKind::DirectoryNotEmpty)
            }
            _ => None,
        };
        match error {
            Some(kind) => Err(kind.into()),
            None => Ok(Some(Change {
                removed: Some(from),
                added: Some((to, node)),
                sync_failed: false,
            })),
        }
    }

    /// The changes that remove a directory recursively, innermost first.
    pub(super) fn removing(&self, path: &Path) -> io::Result<Vec<Change>> {
        let dir_id = self.find_dir(path)?;
        let outermost = self.slot(path)?;
        let mut changes = Vec::new();
        for inner in self.below(dir_id).into_iter().rev() {
            for name in self.list(inner) {
                changes.push(Change::unlink((inner, name)));
            }
        }
        changes.push(Change::unlink(outermost));
        Ok(changes)
    }

    pub(super) fn make(&mut self, change: Change) {
        change.apply(&mut self.visible);
        self.pending.push(change);
    }

    pub(super) fn list(&self, dir_id: Dir) -> Vec<String> {
        entries(&self.visible, dir_id).map(|((_, name), _)| name.clone()).collect()
    }

    /// The visible files, ordered by directory id and name.
    pub(super) fn files(&self) -> impl Iterator<Item = &Arc<Mutex<Content>>> {
        self.visible.values().filter_map(|node| match node {
            Node::File(content) => Some(content),
            Node::Dir(_) => None,
        })
    }

    /// Makes a directory's entries durable, along with the earlier changes that they depend on.
    pub(super) fn sync(&mut self, dir_id: Dir) {
        let mut durable: Vec<bool> = self
            .pending
            .iter()
            .map(|change| change.touches(dir_id) && !change.sync_failed)
            .collect();
        for later in (0..durable.len()).rev() {
            if !durable[later] {
                continue;
            }
            let change = &self.pending[later];
            for (mark, earlier) in durable[..later].iter_mut().zip(&self.pending) {
                *mark |= change.needs(earlier);
            }
        }
        for (change, durable) in std::mem::take(&mut self.pending).into_iter().zip(durable) {
            if durable {
                change.apply(&mut self.durable);
            } else {
                self.pending.push(change);
            }
        }
        self.sweep();
    }

    pub(super) fn fail_sync(&mut self, dir_id: Dir) {
        for change in self.pending.iter_mut().filter(|change| change.touches(dir_id)) {
            change.sync_failed = true;
        }
    }

    pub(super) fn crash(&mut self, random: &Random) {
        let odds = random.below(5);
        let mut lost: Vec<Change> = Vec::new();
        for change in std::mem::take(&mut self.pending) {
            let survives = random.below(4) < odds;
            if survives && !lost.iter().any(|earlier| change.needs(earlier)) {
                change.apply(&mut self.durable);
            } else {
                lost.push(change);
            }
        }
        self.visible = self.durable.clone();
        self.sweep();
    }

    fn walk(&self, names: &[&str]) -> io::Result<Node> {
        let mut node = Node::Dir(ROOT);
        for name in names {
            let Node::Dir(dir_id) = node else {
                return Err(io::ErrorKind::NotADirectory.into());
            };
            let Some(child) = self.visible.get(&(dir_id, (*name).to_owned())) else {
                return Err(io::ErrorKind::NotFound.into());
            };
            node = child.clone();
        }
        Ok(node)
    }

    /// A directory and its visible descendants, parents before children.
    fn below(&self, dir_id: Dir) -> Vec<Dir> {
        let mut found = vec![dir_id];
        let mut next = 0;
        while let Some(&holder) = found.get(next) {
            next += 1;
            for (_, node) in entries(&self.visible, holder) {
                if let Node::Dir(inner) = node {
                    found.push(*inner);
                }
            }
        }
        found
    }

    /// Drops unreachable directories and their entries.
    fn sweep(&mut self) {
        let mut reached = BTreeSet::from([ROOT]);
        let mut open = vec![ROOT];
        while let Some(dir_id) = open.pop() {
            let added = self.pending.iter().filter_map(|change| change.added.as_ref());
            let nodes = entries(&self.visible, dir_id)
                .chain(entries(&self.durable, dir_id))
                .map(|(_, node)| node)
                .chain(added.filter(|(slot, _)| slot.0 == dir_id).map(|(_, node)| node));
            for node in nodes {
                if let Node::Dir(inner) = node
                    && reached.insert(*inner)
                {
                    open.push(*inner);
                }
            }
        }
        self.visible.retain(|(dir_id, _), _| reached.contains(dir_id));
        self.durable.retain(|(dir_id, _), _| reached.contains(dir_id));
        self.pending.retain(|change| change.slots().any(|(dir_id, _)| reached.contains(dir_id)));
    }
}

fn entries(names: &Names, dir_id: Dir) -> impl Iterator<Item = (&Slot, &Node)> {
    names.range((dir_id, String::new())..).take_while(move |(slot, _)| slot.0 == dir_id)
}

/// Splits a path into its components. Relative paths are resolved from the root.
fn parts(path: &Path) -> io::Result<Vec<&str>> {
    if path.as_os_str().is_empty() {
        return Err(io::ErrorKind::NotFound.into());
    }
    let mut names = Vec::new();
    for part in path.components() {
        match part {
            Component::RootDir | Component::CurDir => {}
            Component::Normal(name) => match name.to_str() {
                Some(name) => names.push(name),
                None => return Err(io::ErrorKind::InvalidInput.into()),
            },
            // `..` and Windows prefixes are not simulated.
            Component::ParentDir | Component::Prefix(_) => {
                return Err(io::ErrorKind::InvalidInput.into());
            }
        }
    }
    Ok(names)
}
