//! Maps TCP connections to the nodes that own them, using Linux's `/proc`.
//!
//! `/proc/net/tcp` maps a socket's two addresses to its inode, and `/proc/PID/fd` lists the socket inodes of a process.
//! Only processes that the harness started are inspected.
//!
//! Invariant: a node is reported only if its process holds that exact socket. A connection has no owner if it is
//! closed, its process has exited, or the system is not Linux.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{FairMutex, Mutex};

/// The state code of an established connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";
/// The state code of a closed connection, with the spaces that distinguish it from other fields.
const TIME_WAIT: &str = " 06 ";

/// The process id of each node. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Owners {
    processes: Arc<Mutex<BTreeMap<u16, u32>>>,
    scans_started: Arc<AtomicU64>,
    /// The lock is fair, so that no lookup waits for more than two scans.
    last_scan: Arc<FairMutex<Scan>>,
}

/// The result of reading `/proc` once.
#[derive(Debug, Default)]
struct Scan {
    number: u64,
    /// The node that owns each socket, by local and remote address.
    nodes: BTreeMap<(SocketAddr, SocketAddr), u16>,
}

impl Owners {
    pub fn set(&self, node: u16, process: u32) {
        self.processes.lock().insert(node, process);
    }

    /// Returns the node that owns the socket from `local` to `remote`. Blocks to read `/proc`.
    ///
    /// A scan can take tens of milliseconds, so concurrent lookups share one. Otherwise the redials during a fault
    /// would starve a busy machine until every handshake timed out and was redialed too, even after the fault.
    #[must_use]
    pub fn of(&self, local: SocketAddr, remote: SocketAddr) -> Option<u16> {
        // A scan that has already started may have missed this socket.
        let outdated = self.scans_started.load(Ordering::SeqCst);
        let mut last_scan = self.last_scan.lock();
        if last_scan.number <= outdated {
            *last_scan = self.scan().ok()?;
        }
        last_scan.nodes.get(&(local, remote)).copied()
    }

    fn scan(&self) -> io::Result<Scan> {
        let number = self.scans_started.fetch_add(1, Ordering::SeqCst) + 1;
        let table = std::fs::read_to_string("/proc/net/tcp")?;
        let processes = self.processes.lock().clone();
        let mut by_inode = BTreeMap::new();
        for (node, process) in processes {
            by_inode.extend(inodes(process).into_iter().map(|inode| (inode, node)));
        }
        let mut nodes = BTreeMap::new();
        // Redials of a dead node leave thousands of closed sockets in the table, which are not worth parsing.
        for socket in table.lines().filter(|line| !line.contains(TIME_WAIT)).flat_map(sockets) {
            if let Some(node) = by_inode.get(&socket.inode) {
                nodes.insert((socket.local, socket.remote), *node);
            }
        }
        Ok(Scan { number, nodes })
    }

    /// Returns the local ports of all sockets of `node`.
    pub fn local_ports(&self, node: u16) -> io::Result<BTreeSet<u16>> {
        let owned = self.scan()?.nodes.into_iter().filter(|(_, owner)| *owner == node);
        Ok(owned.map(|((local, _), _)| local.port()).collect())
    }

    /// Returns the nodes that have an established connection to `remote`.
    pub fn connected_to(&self, remote: SocketAddr) -> io::Result<Vec<u16>> {
        let table = std::fs::read_to_string("/proc/net/tcp")?;
        let socket_inodes: BTreeSet<u64> = sockets(&table)
            .filter(|socket| socket.is_established && socket.remote == remote)
            .map(|socket| socket.inode)
            .collect();
        let nodes = self.processes.lock().clone();
        let connected =
            nodes.into_iter().filter(|(_, process)| !inodes(*process).is_disjoint(&socket_inodes));
        Ok(connected.map(|(node, _)| node).collect())
    }
}

/// A line of `/proc/net/tcp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Socket {
    local: SocketAddr,
    remote: SocketAddr,
    is_established: bool,
    /// 0 if no process owns the socket any more.
    inode: u64,
}

fn sockets(table: &str) -> impl Iterator<Item = Socket> {
    table.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        Some(Socket {
            local: address(fields.get(1)?)?,
            remote: address(fields.get(2)?)?,
            is_established: *fields.get(3)? == ESTABLISHED,
            inode: fields.get(9)?.parse().ok()?,
        })
    })
}

/// Parses an address such as `0100007F:1CE8`: an IPv4 address in native byte order and a port, both in hex.
fn address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.split_once(':')?;
    let host = u32::from_str_radix(host, 16).ok()?;
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(SocketAddr::from((Ipv4Addr::from(host.to_ne_bytes()), port)))
}

/// Returns the socket inodes of a process, or an empty set if it cannot be inspected.
fn inodes(process: u32) -> BTreeSet<u64> {
    let Ok(listing) = std::fs::read_dir(format!("/proc/{process}/fd")) else {
        return BTreeSet::new();
    };
    let links = listing.flatten().filter_map(|entry| std::fs::read_link(entry.path()).ok());
    links.filter_map(|link| inode(link.to_str()?)).collect()
}

fn inode(link: &str) -> Option<u64> {
    link.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[cfg(target_endian = "little")]
    #[test]
    fn sockets_are_parsed_from_proc_net_tcp() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
            0: 0100007F:1CE8 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 111 1 0 100 0 0 10 0\n   \
            1: 0100007F:C350 0100007F:1CE9 01 00000000:00000000 00:00000000 00000000     0        0 222 1 0 20 4 30 10 -1\n";
        let found: Vec<Socket> = sockets(table).collect();
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        assert_eq!(found.len(), 2);
        assert_eq!((found[0].local, found[0].is_established), (at(7400), false));
        let expected =
            Socket { local: at(50_000), remote: at(7401), is_established: true, inode: 222 };
        assert_eq!(found[1], expected);
        assert_eq!(
            (inode("socket:[42]"), inode("pipe:[42]"), inode("/dev/null")),
            (Some(42), None, None)
        );
    }

    #[test]
    fn connection_is_attributed_to_its_process() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let remote = listener.local_addr().unwrap();
        let stream = TcpStream::connect(remote).unwrap();
        let local = stream.local_addr().unwrap();
        let owners = Owners::default();
        assert_eq!(owners.of(local, remote), None, "no node is registered yet");
        // Not a valid process id on Linux.
        owners.set(1, u32::MAX);
        assert_eq!(owners.of(local, remote), None, "node 1 is a different process");
        owners.set(2, std::process::id());
        assert_eq!(owners.of(local, remote), Some(2));
        assert_eq!(owners.connected_to(remote).unwrap(), [2]);
        let elsewhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        assert_eq!(owners.of(local, elsewhere), None);
        assert!(owners.connected_to(elsewhere).unwrap().is_empty());
    }

    #[test]
    fn concurrent_lookups_share_scans() {
        const LOOKUPS: u64 = 32;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let remote = listener.local_addr().unwrap();
        let stream = TcpStream::connect(remote).unwrap();
        let local = stream.local_addr().unwrap();
        let owners = Owners::default();
        owners.set(1, std::process::id());
        let started = AtomicU64::new(0);
        std::thread::scope(|scope| {
            let _slow_scan = owners.last_scan.lock();
            for _ in 0..LOOKUPS {
                scope.spawn(|| {
                    started.fetch_add(1, Ordering::SeqCst);
                    assert_eq!(owners.of(local, remote), Some(1));
                });
            }
            while started.load(Ordering::SeqCst) < LOOKUPS {
                std::thread::yield_now();
            }
        });
        let scans = owners.scans_started.load(Ordering::SeqCst);
        assert!(scans < LOOKUPS / 2, "{scans} scans");
    }
}
