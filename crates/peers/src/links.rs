//! The links of one node, one per other node, made when a node is first needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::{BootTime, Env};
use annulus_types::NodeId;
use annulus_wal::Wal;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::transport::Channel;

use crate::book::AddressBook;
use crate::connect;
use crate::frames::{Lane, Sender};
use crate::link::{Link, LinkError, Route};
use crate::lives::{Lives, Unreadable};
use crate::options::Options;
use crate::versions::Abilities;

/// All peer links of a node.
pub struct Links {
    env: Env,
    options: Arc<Options>,
    /// Where they are.
    pub book: Arc<AddressBook>,
    wal: Wal,
    /// What is remembered of other nodes.
    pub lives: Arc<Lives>,
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
}

impl Links {
    /// Reads what an earlier process remembered of other nodes; links come as they are needed. Blocks.
    ///
    /// # Errors
    /// When that cannot be read, or is of another version.
    pub fn open(
        env: Env,
        options: Arc<Options>,
        book: Arc<AddressBook>,
        wal: Wal,
    ) -> Result<Self, Unreadable> {
        let lives = Lives::open(&env, &options)?;
        Ok(Self { env, options, book, wal, lives, links: Mutex::new(BTreeMap::new()) })
    }

    /// The link to `node`, started now if it is new; `None` for this node itself and while the node
    /// stops.
    #[must_use]
    pub fn find(&self, node: NodeId) -> Option<Arc<Link>> {
        if node == self.options.info.id || self.env.tasks.is_stopping() {
            return None;
        }
        let mut links = self.links.lock();
        let link = links.entry(node).or_insert_with(|| {
            let (options, book) = (Arc::clone(&self.options), Arc::clone(&self.book));
            Link::spawn(node, &self.env, options, book, self.wal.clone(), Arc::clone(&self.lives))
        });
        Some(Arc::clone(link))
    }

    /// Asks a replica on `node` and waits for its answer, or for the link to break. Dropping the future
    /// gives up the answer.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn ask(&self, node: NodeId, route: Route, question: Body) -> Result<Body, LinkError> {
        let link = self.find(node).ok_or(LinkError::Down)?;
        let (answered, answer) = oneshot::channel();
        // Who asked may have given up.
        let on_reply = Box::new(move |reply| drop(answered.send(reply)));
        link.call(route, Lane::Control, question, on_reply);
        answer.await.unwrap_or(Err(LinkError::Down))
    }

    /// A connection of its own to `node`, for what would hold up its link. Dropping the future gives
    /// up.
    pub async fn dial(&self, node: NodeId) -> Option<Channel> {
        let info = self.book.find(node)?;
        let connecting = connect::channel(&self.env, &info.peer_addr);
        tokio::time::timeout(self.options.connect_timeout, connecting).await.ok()?.ok()
    }

    /// What this node tells of itself and its log.
    #[must_use]
    pub fn about(&self) -> v1::Ping {
        self.options.about(&self.wal)
    }

    /// Who this node is, for what it sends.
    #[must_use]
    pub fn sender(&self) -> Sender {
        self.options.sender()
    }

    /// Whether `node` may be gone. A node without a link is not suspected: nobody asked it yet.
    #[must_use]
    pub fn is_suspected(&self, node: NodeId, now: BootTime) -> bool {
        let link = self.links.lock().get(&node).cloned();
        link.is_some_and(|link| link.is_suspected(now))
    }

    /// The longest round trip to a peer that is not suspected, at most one lease.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        let (links, now) = (self.links.lock(), self.env.clock.boot());
        let live = links.values().filter(|link| !link.is_suspected(now));
        live.map(|link| link.round_trip()).max().unwrap_or_default().min(self.options.timing.lease)
    }

    /// Frames that all links have sent so far.
    #[must_use]
    pub fn frames(&self) -> u64 {
        self.links.lock().values().map(|link| link.frames()).sum()
    }

    /// Whether the link to `node` is up.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.links.lock().get(&node).is_some_and(|link| link.is_up())
    }

    /// Whether the disk of `node` is nearly full, as far as is known; of this one, too.
    #[must_use]
    pub fn is_short_of_disk(&self, node: NodeId) -> bool {
        if node == self.options.info.id {
            return self.options.is_short_of_disk();
        }
        self.links.lock().get(&node).is_some_and(|link| link.is_short_of_disk())
    }

    /// What this program knows.
    #[must_use]
    pub fn own_abilities(&self) -> Abilities {
        self.options.abilities
    }

    /// What the program of `node` knows, this one included; `None` while the link to it is down.
    #[must_use]
    pub fn abilities(&self, node: NodeId) -> Option<Abilities> {
        if node == self.options.info.id {
            return Some(self.own_abilities());
        }
        self.links.lock().get(&node)?.abilities()
    }

    /// The nodes whose links are up.
    #[must_use]
    pub fn up(&self) -> BTreeSet<NodeId> {
        let links = self.links.lock();
        links.iter().filter(|(_, link)| link.is_up()).map(|(node, _)| *node).collect()
    }
}
