//! The links of a node: one to each node of the routing table, and to any other on first use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::{BootTime, Env};
use annulus_types::{GroupId, NodeId};
use annulus_wal::Wal;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tonic::transport::Channel;

use crate::address_book::AddressBook;
use crate::boot_history::{BootHistory, UnreadableHistory};
use crate::connect;
use crate::connectivity::Connectivity;
use crate::frames::Lane;
use crate::link::{Link, LinkError, Route};
use crate::options::Options;
use crate::versions::Capabilities;

pub struct Links {
    env: Env,
    options: Arc<Options>,
    pub book: Arc<AddressBook>,
    wal: Wal,
    pub boot_history: Arc<BootHistory>,
    connectivity: Arc<Mutex<Connectivity>>,
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
}

impl Links {
    /// Loads the boot history from disk. Links are created on demand. Blocking.
    ///
    /// # Errors
    /// Fails if the history file is unreadable or has an unsupported version.
    pub fn open(
        env: Env,
        options: Arc<Options>,
        book: Arc<AddressBook>,
        wal: Wal,
    ) -> Result<Self, UnreadableHistory> {
        let boot_history = BootHistory::open(&env, &options)?;
        let connectivity = Arc::new(Mutex::new(Connectivity::new(options.info.id, options.timing)));
        Ok(Self {
            env,
            options,
            book,
            wal,
            boot_history,
            connectivity,
            links: Mutex::new(BTreeMap::new()),
        })
    }

    /// Returns the link to `node`, starting it if necessary. Returns `None` for the local node and during shutdown.
    #[must_use]
    pub fn find(&self, node: NodeId) -> Option<Arc<Link>> {
        let link = self.start(node)?;
        link.is_used.store(true, Ordering::Relaxed);
        Some(link)
    }

    /// Keeps a link to each of `nodes`, which are those of the routing table.
    pub fn set_nodes(&self, mut nodes: BTreeSet<NodeId>) {
        nodes.remove(&self.options.info.id);
        let previous = self.connectivity().peers();
        self.connectivity().set_peers(&nodes);
        for node in previous.iter().chain(&nodes) {
            if let Some(link) = self.start(*node) {
                link.has_left.store(!nodes.contains(node), Ordering::Relaxed);
            }
        }
    }

    /// Every ping needs this lock, so hold it briefly.
    pub fn connectivity(&self) -> MutexGuard<'_, Connectivity> {
        self.connectivity.lock()
    }

    /// Whether `node` reports that it must not lead `group`.
    #[must_use]
    pub fn is_unfit(&self, node: NodeId, group: GroupId) -> bool {
        let connectivity = self.connectivity();
        connectivity.report_of(node).is_some_and(|report| report.unfit_groups.contains(&group.0))
    }

    /// Whether a lookup in this node's engine hangs.
    #[must_use]
    pub fn has_hung_reads(&self) -> bool {
        self.connectivity().speeds.has_hung_reads()
    }

    fn start(&self, node: NodeId) -> Option<Arc<Link>> {
        if node == self.options.info.id || self.env.tasks.is_stopping() {
            return None;
        }
        let mut links = self.links.lock();
        let link = links.entry(node).or_insert_with(|| {
            let (options, book) = (Arc::clone(&self.options), Arc::clone(&self.book));
            Link::spawn(
                node,
                &self.env,
                options,
                book,
                self.wal.clone(),
                Arc::clone(&self.boot_history),
                Arc::clone(&self.connectivity),
            )
        });
        Some(Arc::clone(link))
    }

    /// Sends a request to a replica on `node`, and waits until it replies or the link breaks. Dropping the future
    /// discards the reply.
    pub async fn request(
        &self,
        node: NodeId,
        route: Route,
        question: Body,
    ) -> Result<Body, LinkError> {
        let link = self.find(node).ok_or(LinkError::Down)?;
        let (answered, answer) = oneshot::channel();
        // The caller may have given up.
        let on_reply = Box::new(move |reply| drop(answered.send(reply)));
        link.call(route, Lane::Control, question, on_reply);
        answer.await.unwrap_or(Err(LinkError::Down))
    }

    /// Opens a dedicated connection to `node`, for transfers that would stall the link. Cancel-safe.
    pub async fn dial(&self, node: NodeId) -> Option<Channel> {
        let info = self.book.find(node)?;
        let connecting = connect::channel(&self.env, &info.peer_addr);
        tokio::time::timeout(self.options.connect_timeout, connecting).await.ok()?.ok()
    }

    /// Builds a ping that describes this node and its log position.
    #[must_use]
    pub fn ping(&self) -> v1::Ping {
        let links = self.connectivity().report_of(self.options.info.id).cloned();
        v1::Ping { links, wall_ms: self.env.clock.wall_ms(), ..self.options.ping(&self.wal) }
    }

    /// Returns this node's identity and the settings of its links.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Returns whether `node` may have failed. A node without a link has not been pinged and is not suspected.
    #[must_use]
    pub fn is_suspected(&self, node: NodeId, now: BootTime) -> bool {
        let link = self.links.lock().get(&node).cloned();
        link.is_some_and(|link| link.is_suspected(now))
    }

    /// Returns whether the connection to `node` has ended or failed. Unlike missing pings, load cannot explain that.
    #[must_use]
    pub fn is_disconnected(&self, node: NodeId) -> bool {
        self.links.lock().get(&node).is_some_and(|link| link.is_disconnected())
    }

    /// Returns the longest round-trip time to any peer that is not suspected to be down, capped at `timing.lease`.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        let (links, now) = (self.links.lock(), self.env.clock.boot());
        let live = links.values().filter(|link| !link.is_suspected(now));
        live.map(|link| link.round_trip()).max().unwrap_or_default().min(self.options.timing.lease)
    }

    /// Describes the link to each other node of the routing table. Sorted by node.
    #[must_use]
    pub fn describe(&self) -> Vec<v1::PeerLink> {
        let (links, connectivity) = (self.links.lock(), self.connectivity());
        let broken = connectivity.broken();
        let describe = |node: NodeId| {
            let link = links.get(&node).filter(|link| link.is_up());
            v1::PeerLink {
                node: node.0,
                round_trip_us: link.map(|link| link.round_trip().as_micros() as u64),
                is_broken: broken.contains(&node),
                is_heard: connectivity.is_heard(node),
                clock_offset_ms: link.and_then(|link| link.clock_offset_ms()),
            }
        };
        connectivity.peers().into_iter().map(describe).collect()
    }

    #[must_use]
    pub fn frames(&self) -> u64 {
        self.links.lock().values().map(|link| link.frames()).sum()
    }

    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.links.lock().get(&node).is_some_and(|link| link.is_up())
    }

    /// Returns whether `node`, which may be the local node, is known to be low on disk space.
    #[must_use]
    pub fn is_short_of_disk(&self, node: NodeId) -> bool {
        if node == self.options.info.id {
            return self.options.is_short_of_disk();
        }
        self.space(node).is_some_and(|space| space.is_full)
    }

    /// Returns the disk space of `node`, which may be the local node, or `None` while its link is down. Both sizes are
    /// 0 if the node has not reported them.
    #[must_use]
    pub fn space(&self, node: NodeId) -> Option<v1::NodeSpace> {
        if node == self.options.info.id {
            return Some(self.options.space());
        }
        self.links.lock().get(&node)?.space()
    }

    /// Returns the capabilities of `node`, which may be the local node, or `None` while its link is down.
    #[must_use]
    pub fn capabilities(&self, node: NodeId) -> Option<Capabilities> {
        if node == self.options.info.id {
            return Some(self.options.capabilities);
        }
        self.links.lock().get(&node)?.capabilities()
    }

    #[must_use]
    pub fn up(&self) -> BTreeSet<NodeId> {
        let links = self.links.lock();
        links.iter().filter(|(_, link)| link.is_up()).map(|(node, _)| *node).collect()
    }
}
