//! Declares every setting with its type, default and user documentation.

use std::net::SocketAddr;
use std::path::PathBuf;

use annulus_engine::EngineKind;
use annulus_runtime::logging::LogLevel;
use annulus_tls::TlsMode;
use serde::{Deserialize, Serialize};

use super::listen::ListenAddr;
use super::memory::Memory;
use super::units::{self, ByteSize, Duration, Weight};

/// The name of the client certificate that has the admin role, unless `tls-admin-names` says otherwise.
pub(crate) const DEFAULT_ADMIN: &str = "admin";

/// Declares a settings struct with its defaults and its user documentation.
macro_rules! settings {
    (
        $(#[$about:meta])*
        $name:ident {
            $(
                $(#[doc = $text:literal])+
                $(#[serde($($serde:tt)+)])?
                $field:ident: $type:ty = $default:expr,
            )+
        }
    ) => {
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
        pub struct $name {
            $(
                $(#[doc = $text])+
                $(#[serde($($serde)+)])?
                pub $field: $type,
            )+
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default,)+ }
            }
        }

        impl $name {
            /// The name and doc comment of each field, in declaration order.
            pub(super) const FIELDS: &'static [(&'static str, &'static str)] =
                &[$((stringify!($field), concat!($($text),+)),)+];
        }
    };
}

settings! {
    /// All settings of a node. Call [`Config::validate`] on values that did not come from [`Config::load`].
    Config {
        /// Id of this node, from 1 to 4294967295. It must be unique in the cluster. A replacement may take the id of a
        /// dead or lost node, but not after `kvctl node remove`.
        node_id: u32 = 0,
        /// Directory for all of the node's data. Only one node may use it at a time.
        #[serde(serialize_with = "units::lossy_path")]
        data_dir: PathBuf = PathBuf::new(),
        /// Address for client connections: an IP address or a host name of this machine, with a port. Non-loopback
        /// addresses require TLS or `insecure`.
        #[serde(with = "units::text")]
        listen: ListenAddr = loopback(7400),
        /// Address for connections from other nodes: an IP address or a host name of this machine, with a port.
        /// Non-loopback addresses require TLS or `insecure`.
        #[serde(with = "units::text")]
        peer_listen: ListenAddr = loopback(7401),
        /// Address for the console, health checks and metrics: an IP address or a host name of this machine, with a
        /// port. Non-loopback addresses require TLS or `insecure`.
        #[serde(with = "units::text")]
        http_listen: ListenAddr = loopback(7402),
        /// Address advertised to clients, as `host:port`. Set it behind a proxy, or when the node listens on all
        /// interfaces. If empty, the address or host name in `listen` is used.
        advertise: String = String::new(),
        /// Address advertised to other nodes, as `host:port`. If empty, the address or host name in `peer-listen` is
        /// used.
        peer_advertise: String = String::new(),
        /// Peer addresses, as `host:port`, of nodes through which this node finds its cluster.
        join: Vec<String> = Vec::new(),
        /// Roles of the node, at least one: `storage` holds data, and `manager` takes part in managing the cluster.
        roles: Vec<Role> = vec![Role::Storage, Role::Manager],
        /// Failure domain. The replicas of a shard are spread across zones. At most 64 bytes, without commas,
        /// whitespace or control characters. Empty means no zone.
        zone: String = String::new(),
        /// Share of the data relative to other nodes, from 0.01 to 100.0, with at most two decimal places.
        weight: Weight = Weight(100),
        /// Storage engine: `fjall`, `sled` or `memory` (for tests).
        #[serde(with = "units::text")]
        engine: EngineKind = EngineKind::Fjall,
        /// Total memory for caches, buffers and queues, from 64MiB to 1TiB. The process uses about 50% more than this,
        /// and more still with many connections. `auto` is half of what remains of the machine's memory, or of a lower
        /// cgroup limit, after 128MiB.
        #[serde(with = "units::text")]
        memory: Memory = Memory::Fixed(ByteSize(512 << 20)),
        /// How often the node verifies its log and compares the replicas of the groups that it leads, as `kvctl verify`
        /// does. A duration in ms, s or m, at most 1440m; 0ms disables it. Verification uses at most 5% of the disk's
        /// time, so it takes longer with a lot of data.
        #[serde(with = "units::text")]
        verify_every: Duration = Duration::from_millis(10 * 60_000),
        /// Limit in bytes per second on sending snapshots, which moves and lagging nodes need. Creating and installing
        /// them runs at up to four times this rate. It must be at least 8MiB; 0 means no limit. The limit is lifted
        /// only if a slow copy risks filling the sender's disk or losing the log entries that the receiver needs next,
        /// and for a backup's export after its first minute.
        #[serde(with = "units::text")]
        snapshot_rate: ByteSize = ByteSize(64 << 20),
        /// Format of the log on standard error: `text` or `json`.
        log_format: LogFormat = LogFormat::Text,
        /// Least severe messages that are logged: `error`, `warn`, `info` or `debug`, which also explains elections,
        /// moves and refused requests. `PUT /log-level` on the HTTP port changes it until the next restart.
        #[serde(with = "units::text")]
        log_level: LogLevel = LogLevel::Info,
        /// Requests that take this long are logged, at most one per second. A duration in ms, s or m; 0ms disables the
        /// log.
        #[serde(with = "units::text")]
        slow_request: Duration = Duration::from_millis(100),
        /// Whether to keep request metrics and to track hot keys. The console's charts and `kvctl hot` need them.
        request_metrics: bool = true,
        /// Whether the console has its key browser: `on`, `off`, or `auto`, which is on only with access control.
        /// Without access control, `on` lets anyone who reaches the HTTP port read all data.
        console_keys: ConsoleKeys = ConsoleKeys::Auto,
        /// Whether the HTTP port serves keys at `/v1/kv`. Without access control, anyone who reaches that port can then
        /// read and write all data.
        http_kv: bool = false,
        /// Further host names under which the HTTP port serves keys and the console without TLS, such as that of a
        /// proxy. List only names that you control.
        http_hosts: Vec<String> = Vec::new(),
        /// PEM file with the node's certificate, followed by any intermediates. Setting it turns TLS on. The TLS files
        /// are reloaded when they change.
        #[serde(serialize_with = "units::lossy_path")]
        tls_cert: PathBuf = PathBuf::new(),
        /// PEM file with the unencrypted key of `tls-cert`, in PKCS#8, PKCS#1 or SEC1 format.
        #[serde(serialize_with = "units::lossy_path")]
        tls_key: PathBuf = PathBuf::new(),
        /// PEM file with the CAs of client certificates, and of node certificates unless `tls-peer-ca` is set.
        #[serde(serialize_with = "units::lossy_path")]
        tls_ca: PathBuf = PathBuf::new(),
        /// PEM file with CAs that sign only node certificates. TLS needs this setting or `tls-node-names`.
        #[serde(serialize_with = "units::lossy_path")]
        tls_peer_ca: PathBuf = PathBuf::new(),
        /// Common names or DNS names that mark a certificate as a node's. A leading `*.` matches one label.
        tls_node_names: Vec<String> = Vec::new(),
        /// Phase of turning TLS on: `accept` serves TLS and plain text, `dial` also uses TLS to reach other nodes, and
        /// `require` also refuses plain text.
        #[serde(with = "units::text")]
        tls_mode: TlsMode = TlsMode::Require,
        /// Common names of client certificates that always have the admin role, whatever the policy says.
        tls_admin_names: Vec<String> = vec![DEFAULT_ADMIN.to_owned()],
        /// JWKS file with the public keys that sign JWTs. Requires TLS, `jwt-issuer` and `jwt-audience`.
        #[serde(serialize_with = "units::lossy_path")]
        jwks_file: PathBuf = PathBuf::new(),
        /// The `iss` claim that a JWT must have.
        jwt_issuer: String = String::new(),
        /// A value that the `aud` claim of a JWT must have.
        jwt_audience: String = String::new(),
        /// JWT claim with the subject's groups or roles, such as `groups` or `realm_access.roles`. A value gives the
        /// roles of the policy's user `jwt-group:VALUE`. If empty, claims give no roles.
        jwt_roles_claim: String = String::new(),
        /// File to which the JSON audit log is appended, or `-` for standard output. If empty, audit records go to the
        /// node's log.
        #[serde(serialize_with = "units::lossy_path")]
        audit_log: PathBuf = PathBuf::new(),
        /// Allows plain text on non-loopback addresses, without encryption or authentication. Logs a warning at every
        /// start.
        insecure: bool = false,
        /// For testing reads on a leader that lags behind its followers. While the node is a leader, it delays applying
        /// each batch of entries by a random time of up to this many milliseconds, from 0 to 10000. Slows down all
        /// writes. Logs a warning at every start.
        unsafe_slow_apply_ms: u64 = 0,
        /// For testing the last step of an upgrade. While this node leads the manager group, it upgrades the cluster to
        /// this state machine version, from 1 to 8, once every node supports it. The upgrade is irreversible, and older
        /// releases reject the data directories afterwards. Logs a warning at every start.
        unsafe_machine_version: u16 = annulus_peers::DEFAULT_MACHINE_VERSION,
        /// Raft and failure detection timing. Use the same values on all nodes of a cluster.
        timing: Timing = Timing::default(),
        /// The write-ahead log, which all replicas on the node share.
        wal: Wal = Wal::default(),
    }
}

settings! {
    /// The `[timing]` table.
    Timing {
        /// Interval between a leader's heartbeats. A duration in ms, s or m, from 1ms to a third of
        /// `timing.election-min`.
        #[serde(with = "units::text")]
        heartbeat: Duration = Duration::from_millis(100),
        /// Minimum election timeout. A duration in ms, s or m, at least three times `timing.heartbeat` and less than
        /// `timing.lease`.
        #[serde(with = "units::text")]
        election_min: Duration = Duration::from_millis(400),
        /// Maximum election timeout, and how long a follower votes for no other candidate after hearing from its
        /// leader. A duration in ms, s or m, greater than `timing.election-min` and at most 1m.
        #[serde(with = "units::text")]
        lease: Duration = Duration::from_millis(600),
        /// Interval between pings to each other node. A node is suspected to be down after three missed pings. A
        /// duration in ms, s or m, from 1ms to 1m.
        #[serde(with = "units::text")]
        ping: Duration = Duration::from_millis(100),
    }
}

settings! {
    /// The `[wal]` table.
    Wal {
        /// Size of one log segment file, from 1MiB to 128MiB. Rounded up to a multiple of 4KiB.
        #[serde(with = "units::text")]
        segment_bytes: ByteSize = ByteSize(16 << 20),
        /// Total size of the log, at least four segments. Beyond this size, entries that a majority of replicas has
        /// stored in the engine are purged. A node that needs purged entries catches up from a snapshot.
        #[serde(with = "units::text")]
        budget: ByteSize = ByteSize(512 << 20),
    }
}

fn loopback(port: u16) -> ListenAddr {
    SocketAddr::from(([127, 0, 0, 1], port)).into()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Holds data
    Storage,
    /// Takes part in managing the cluster
    Manager,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum ConsoleKeys {
    /// Only with access control
    Auto,
    /// Also without access control, for anyone who reaches the HTTP port
    On,
    /// Never
    Off,
}
