//! Validates individual settings and their combinations, and reports every violation.
//!
//! It does not check whether addresses or directories are usable on this machine.
//!
//! Invariant: settings that pass also pass the Raft layer's own timing validation.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use annulus_peers::{MAX_MACHINE_VERSION, MIN_MACHINE_VERSION};
use annulus_tls::TlsMode;

use super::options::is_set;
use super::problem::{ConfigErrors, Problem};
use super::schema::{Config, Timing, Wal};
use super::units::{ByteSize, Duration, Weight};

const MAX_ZONE_BYTES: usize = 64;
/// The maximum length of a DNS name.
const MAX_HOST_BYTES: usize = 253;
/// Keeps each node's number of virtual nodes on the hash ring between 1 and 6400.
const WEIGHTS: RangeInclusive<Weight> = Weight(1)..=Weight(10_000);
/// The range of timing settings. A lease above one minute would outlast the longest request deadline.
const TIMES: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_millis(60_000);
/// The range of `unsafe-slow-apply-ms`. Longer delays would only exceed most request deadlines.
const SLOW_APPLIES_MS: RangeInclusive<u64> = 0..=10_000;
/// The state machine versions that this release can apply.
const MACHINE_VERSIONS: RangeInclusive<u16> = MIN_MACHINE_VERSION..=MAX_MACHINE_VERSION;
/// The range of log segment sizes. Below it, a maximum-size log entry (W9) would always need its own segment. Above it,
/// the default log budget would hold fewer than four segments.
const SEGMENTS: RangeInclusive<ByteSize> = ByteSize(1 << 20)..=ByteSize(128 << 20);

/// The range of `verify-every`. Corruption that goes undetected for more than a day may reach a second replica.
const VERIFY_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(0)..=Duration::from_millis(24 * 60 * 60_000);
/// At a lower rate, the sender pauses so long after a chunk of large values that the receiver times out.
const MIN_SNAPSHOT_RATE: ByteSize = ByteSize(8 << 20);
/// With fewer segments, the log would be purged while followers still need it to catch up.
const MIN_SEGMENTS_PER_BUDGET: u64 = 4;

fn problems(config: &Config) -> Vec<Problem> {
    let mut checks = Checks(Vec::new());
    config.check_node(&mut checks);
    config.check_addresses(&mut checks);
    config.check_security(&mut checks);
    config.timing.check(&mut checks);
    config.wal.check(&mut checks);
    checks.0
}

/// Collects the violated limits of a configuration.
struct Checks(Vec<Problem>);

impl Checks {
    fn require(&mut self, holds: bool, setting: &str, reason: impl FnOnce() -> String) {
        if !holds {
            self.0.push(Problem { setting: setting.to_owned(), reason: reason() });
        }
    }

    fn within<T>(&mut self, setting: &str, value: T, limits: &RangeInclusive<T>)
    where
        T: PartialOrd + fmt::Display,
    {
        self.require(limits.contains(&value), setting, || {
            format!("must be between {} and {}, got {value}", limits.start(), limits.end())
        });
    }
}

impl Config {
    /// Checks all limits and returns every violation.
    pub fn validate(&self) -> Result<(), ConfigErrors> {
        let problems = problems(self);
        if problems.is_empty() { Ok(()) } else { Err(ConfigErrors { problems }) }
    }

    fn check_node(&self, checks: &mut Checks) {
        let required = || format!("is required, from 1 to {}", u32::MAX);
        checks.require(self.node_id > 0, "node-id", required);

        let dir = self.data_dir.as_os_str();
        checks.require(!dir.is_empty(), "data-dir", || "is required".to_owned());
        checks.require(dir.to_str().is_some(), "data-dir", || {
            format!("{} is not UTF-8", self.data_dir.display())
        });

        checks.require(!self.roles.is_empty(), "roles", || {
            "must include at least one of storage and manager".to_owned()
        });
        for (at, role) in self.roles.iter().enumerate() {
            let again = self.roles.iter().take(at).any(|before| before == role);
            checks.require(!again, "roles", || format!("{role:?} is listed twice").to_lowercase());
        }

        let zone = &self.zone;
        checks.require(zone.len() <= MAX_ZONE_BYTES, "zone", || {
            format!("must be at most {MAX_ZONE_BYTES} bytes, got {}", zone.len())
        });
        let plain = |c: char| c != ',' && !c.is_whitespace() && !c.is_control();
        checks.require(zone.chars().all(plain), "zone", || {
            format!("must not contain commas, whitespace or control characters, got {zone:?}")
        });
        checks.within("weight", self.weight, &WEIGHTS);
        if let Err(reason) = self.memory.per_node(1) {
            checks.0.push(Problem { setting: "memory".to_owned(), reason });
        }
        checks.within("verify-every", self.verify_every, &VERIFY_INTERVALS);
        let rate = self.snapshot_rate;
        checks.require(rate.0 == 0 || rate >= MIN_SNAPSHOT_RATE, "snapshot-rate", || {
            format!(
                "must be at least {MIN_SNAPSHOT_RATE}, or 0B for no limit, got {}",
                rate.legible()
            )
        });
        checks.within("unsafe-slow-apply-ms", self.unsafe_slow_apply_ms, &SLOW_APPLIES_MS);
        checks.within("unsafe-machine-version", self.unsafe_machine_version, &MACHINE_VERSIONS);
    }

    fn check_security(&self, checks: &mut Checks) {
        let has_tls = is_set(&self.tls_cert);
        let has_jwt = is_set(&self.jwks_file);
        for (name, is_given) in [
            ("tls-key", is_set(&self.tls_key)),
            ("tls-ca", is_set(&self.tls_ca)),
            ("tls-peer-ca", is_set(&self.tls_peer_ca)),
            ("tls-node-names", !self.tls_node_names.is_empty()),
            ("tls-mode", self.tls_mode != TlsMode::default()),
            ("jwks-file", has_jwt),
        ] {
            checks.require(has_tls || !is_given, name, || "requires tls-cert".to_owned());
        }
        for (name, path) in [("tls-key", &self.tls_key), ("tls-ca", &self.tls_ca)] {
            checks
                .require(!has_tls || is_set(path), name, || "is required with tls-cert".to_owned());
        }
        let knows_nodes = is_set(&self.tls_peer_ca) || !self.tls_node_names.is_empty();
        checks.require(!has_tls || knows_nodes, "tls-node-names", || {
            format!(
                "is required unless tls-peer-ca is set, so that no client can pass as a node; certificates from \
                    `annulus certs` have the name {}",
                annulus_tls::issue::NODE_NAME
            )
        });
        for name in &self.http_hosts {
            let is_name =
                name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
            checks.require(is_name && (1..=MAX_HOST_BYTES).contains(&name.len()), "http-hosts", || {
                format!("expected a host name without a port or wildcard, such as kv.example.com, got {name:?}")
            });
        }
        let lists =
            [("tls-node-names", &self.tls_node_names), ("tls-admin-names", &self.tls_admin_names)];
        for (setting, names) in lists {
            for name in names {
                let pattern = name.strip_prefix("*.").filter(|_| setting == "tls-node-names");
                let rest = pattern.unwrap_or(name);
                checks.require(!rest.is_empty() && rest.trim() == rest && !rest.contains('*'), setting, || {
                    format!(
                        "expected a name without surrounding spaces, got {name:?}; only a node name may have a \
                            wildcard, as in *.example.com"
                    )
                });
            }
        }
        checks.require(has_jwt || self.jwt_roles_claim.is_empty(), "jwt-roles-claim", || {
            "requires jwks-file".to_owned()
        });
        for (name, claim) in
            [("jwt-issuer", &self.jwt_issuer), ("jwt-audience", &self.jwt_audience)]
        {
            checks.require(has_jwt != claim.is_empty(), name, || {
                if has_jwt { "is required with jwks-file" } else { "requires jwks-file" }.to_owned()
            });
        }
    }

    fn check_addresses(&self, checks: &mut Checks) {
        let addresses = [
            ("listen", self.listen.get()),
            ("peer-listen", self.peer_listen.get()),
            ("http-listen", self.http_listen.get()),
        ];
        for (at, (name, address)) in addresses.into_iter().enumerate() {
            let local = address.ip().to_canonical().is_loopback();
            checks.require(local || self.insecure || self.requires_tls(), name, || {
                format!(
                    "{address} is not a loopback address and connections may be unencrypted; set tls-cert with \
                        tls-mode require, or allow it with insecure = true or --insecure"
                )
            });
            for (other, taken) in addresses.into_iter().take(at) {
                checks.require(!conflicts(address, taken), name, || {
                    format!("{address} conflicts with {other} = {taken}")
                });
            }
        }
        for address in &self.join {
            checks.require(is_host_port(address), "join", || host_port_error(address));
        }
        let advertised = [("advertise", &self.advertise), ("peer-advertise", &self.peer_advertise)];
        for (name, address) in advertised.into_iter().filter(|(_, address)| !address.is_empty()) {
            checks.require(is_host_port(address), name, || host_port_error(address));
            let everywhere: Result<SocketAddr, _> = address.parse();
            let is_one = !everywhere.is_ok_and(|address| address.ip().is_unspecified());
            checks.require(is_one, name, || {
                format!("{address} is a wildcard address; advertise one that others can connect to")
            });
        }
    }
}

impl Timing {
    /// Checks that the timeouts relate as Raft requires. The limit on the lease also bounds the heartbeat interval and
    /// the election timeout.
    fn check(&self, checks: &mut Checks) {
        let Self { heartbeat, election_min, lease, ping } = *self;
        let min = *TIMES.start();
        checks.require(heartbeat >= min, "timing.heartbeat", || {
            format!("must be at least {min}, got {heartbeat}")
        });
        checks.require(
            heartbeat.get().saturating_mul(3) <= election_min.get(),
            "timing.election-min",
            || format!("must be at least three times timing.heartbeat = {heartbeat}, got {election_min}"),
        );
        checks.require(election_min < lease, "timing.lease", || {
            format!("must be greater than timing.election-min = {election_min}, got {lease}")
        });
        checks.within("timing.lease", lease, &TIMES);
        checks.within("timing.ping", ping, &TIMES);
    }
}

impl Wal {
    fn check(&self, checks: &mut Checks) {
        let Self { segment_bytes, budget } = *self;
        let min = ByteSize(segment_bytes.0.saturating_mul(MIN_SEGMENTS_PER_BUDGET));
        let is_size = SEGMENTS.contains(&segment_bytes);
        checks.require(is_size, "wal.segment-bytes", || {
            let (min, max) = (SEGMENTS.start(), SEGMENTS.end());
            format!("must be between {min} and {max}, got {}", segment_bytes.legible())
        });
        checks.require(!is_size || budget >= min, "wal.budget", || {
            let (segment_bytes, budget) = (segment_bytes.legible(), budget.legible());
            format!("must be at least {MIN_SEGMENTS_PER_BUDGET} times wal.segment-bytes = {segment_bytes}, \
                 got {budget}")
        });
    }
}

/// Whether two listen addresses conflict. Port 0 picks a free port, so it never does.
fn conflicts(one: SocketAddr, other: SocketAddr) -> bool {
    let everywhere = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0 && one.port() == other.port() && (one.ip() == other.ip() || everywhere)
}

fn is_host_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    // `parse` alone would accept a leading `+`.
    let port_fits = port.bytes().all(|byte| byte.is_ascii_digit())
        && port.parse::<u16>().is_ok_and(|port| port > 0);
    let named = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let host_fits = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => (1..=MAX_HOST_BYTES).contains(&host.len()) && host.bytes().all(named),
    };
    port_fits && host_fits
}

fn host_port_error(text: &str) -> String {
    format!(
        "expected host:port, got {text:?}; the host is an IP address (IPv6 in brackets) or a name of at most \
            {MAX_HOST_BYTES} letters, digits, dots, dashes and underscores, and the port is from 1 to {}",
        u16::MAX
    )
}
