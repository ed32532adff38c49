//! The command-line flags of a node. Each one overrides the setting of the same name.

use std::path::PathBuf;

use annulus_engine::EngineKind;
use annulus_runtime::logging::LogLevel;
use annulus_text::units::count_in;
use annulus_tls::TlsMode;
use clap::builder::BoolishValueParser;

use super::listen::ListenAddr;
use super::memory::Memory;
use super::schema::{Config, ConsoleKeys, LogFormat, Role};
use super::units::{ByteSize, Duration, Weight};

// No doc comment here: clap would use it as the help of the enclosing command.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Flags {
    /// TOML configuration file; ANNULUS_* variables and flags override it
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Unique id of this node, 1 or higher
    #[arg(long, value_name = "N")]
    pub node_id: Option<u32>,
    /// Directory for all of the node's data
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Address for client connections
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<ListenAddr>,
    /// Address for connections from other nodes
    #[arg(long, value_name = "HOST:PORT")]
    pub peer_listen: Option<ListenAddr>,
    /// Address for the console, health checks and metrics
    #[arg(long, value_name = "HOST:PORT")]
    pub http_listen: Option<ListenAddr>,
    /// Address advertised to clients, if it differs from --listen
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Address advertised to other nodes, if it differs from --peer-listen
    #[arg(long, value_name = "HOST:PORT")]
    pub peer_advertise: Option<String>,
    /// Peer addresses of nodes through which this node finds its cluster
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// Roles of this node
    #[arg(long, value_name = "ROLE,…", value_delimiter = ',', value_enum)]
    pub roles: Option<Vec<Role>>,
    /// Failure domain; replicas are spread across zones
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// Share of the data relative to other nodes, such as 1.0
    #[arg(long, value_name = "WEIGHT")]
    pub weight: Option<Weight>,
    /// Storage engine: fjall, sled or memory
    #[arg(long, value_name = "ENGINE")]
    pub engine: Option<EngineKind>,
    /// Memory for caches, buffers and queues, such as 512MiB, or auto for about half of the machine's or cgroup's
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<Memory>,
    /// How often to verify the log and compare replicas, such as 10m; 0ms disables it
    #[arg(long, value_name = "TIME")]
    pub verify_every: Option<Duration>,
    /// Snapshot rate limit per second, such as 64MiB; 0B means no limit
    #[arg(long, value_name = "SIZE")]
    pub snapshot_rate: Option<ByteSize>,
    /// Format of the log on standard error
    #[arg(long, value_name = "FORMAT", value_enum)]
    pub log_format: Option<LogFormat>,
    /// Least severe messages that are logged: error, warn, info or debug
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<LogLevel>,
    /// Log requests that take this long, such as 100ms; 0ms disables it
    #[arg(long, value_name = "TIME")]
    pub slow_request: Option<Duration>,
    /// Whether to keep request metrics and track hot keys
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new())]
    pub request_metrics: Option<bool>,
    /// Whether the console has its key browser
    #[arg(long, value_name = "WHEN", value_enum)]
    pub console_keys: Option<ConsoleKeys>,
    /// Serve keys at /v1/kv on the HTTP port
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub http_kv: Option<bool>,
    /// Further host names that the HTTP port accepts without TLS
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub http_hosts: Option<Vec<String>>,
    /// This node's certificate; turns TLS on
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// CAs of client certificates, and of node certificates without --tls-peer-ca
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// CAs that sign only node certificates
    #[arg(long, value_name = "FILE")]
    pub tls_peer_ca: Option<PathBuf>,
    /// Certificate names that mark a node, such as annulus-node
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub tls_node_names: Option<Vec<String>>,
    /// Phase of turning TLS on: accept, dial or require
    #[arg(long, value_name = "MODE")]
    pub tls_mode: Option<TlsMode>,
    /// Client certificates that always have the admin role
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub tls_admin_names: Option<Vec<String>>,
    /// Public keys that sign JWTs
    #[arg(long, value_name = "FILE")]
    pub jwks_file: Option<PathBuf>,
    /// Required issuer of JWTs
    #[arg(long, value_name = "ISSUER")]
    pub jwt_issuer: Option<String>,
    /// Required audience of JWTs
    #[arg(long, value_name = "AUDIENCE")]
    pub jwt_audience: Option<String>,
    /// JWT claim whose values select the users jwt-group:VALUE
    #[arg(long, value_name = "CLAIM")]
    pub jwt_roles_claim: Option<String>,
    /// File for the audit log, or - for standard output
    #[arg(long, value_name = "FILE")]
    pub audit_log: Option<PathBuf>,
    /// Allow non-loopback addresses, without encryption or authentication
    #[arg(long)]
    pub insecure: bool,
    /// For tests: as a leader, delay applying entries by a random time of up to MS milliseconds
    #[arg(long, value_name = "MS", value_parser = count_in(0..=u64::MAX))]
    pub unsafe_slow_apply_ms: Option<u64>,
    /// For tests: irreversibly upgrade the cluster to a state machine version that older releases do not support
    #[arg(long, value_name = "VERSION")]
    pub unsafe_machine_version: Option<u16>,
}

impl Flags {
    pub(super) fn apply(self, config: &mut Config) {
        /// Copies each given flag into the configuration. Destructures `self`, so a forgotten flag is a compile error.
        macro_rules! set {
            ($($setting:ident),+ $(,)?) => {
                let Self { config: _, insecure, $($setting),+ } = self;
                $(if let Some(value) = $setting {
                    config.$setting = value;
                })+
                config.insecure |= insecure;
            };
        }
        set!(
            node_id,
            data_dir,
            listen,
            peer_listen,
            http_listen,
            advertise,
            peer_advertise,
            join,
            roles,
            zone,
            weight,
            engine,
            memory,
            verify_every,
            snapshot_rate,
            log_format,
            log_level,
            slow_request,
            request_metrics,
            console_keys,
            http_kv,
            http_hosts,
            tls_cert,
            tls_key,
            tls_ca,
            tls_peer_ca,
            tls_node_names,
            tls_mode,
            tls_admin_names,
            jwks_file,
            jwt_issuer,
            jwt_audience,
            jwt_roles_claim,
            audit_log,
            unsafe_slow_apply_ms,
            unsafe_machine_version,
        );
    }
}
