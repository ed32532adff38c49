//! The node settings in this process's environment. Each one either reaches the nodes or is named in a message.

use std::collections::BTreeMap;

use crate::config::Config;

/// Environment variables by name.
pub type Variables = BTreeMap<String, String>;

/// The prefixes of the settings that the layout decides, or that nodes cannot share.
const RESERVED: [&str; 14] = [
    "ADVERTISE",
    "AUDIT_LOG",
    "CONFIG",
    "DATA_DIR",
    "ENGINE",
    "HTTP_LISTEN",
    "INSECURE",
    "JOIN",
    "LISTEN",
    "NODE_ID",
    "PEER_",
    "ROLES",
    "TLS_",
    "ZONE",
];

/// The node settings in the environment. A value that is not UTF-8 is `None`.
fn settings() -> impl Iterator<Item = (String, Option<String>)> {
    std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok().filter(|name| name.starts_with("ANNULUS_"))?;
        Config::reads_variable(&name).then(|| (name, value.into_string().ok()))
    })
}

/// The settings in the environment that apply to all nodes of a local cluster alike.
#[must_use]
pub fn shared_settings() -> Variables {
    let is_reserved = |name: &str| {
        RESERVED.iter().any(|prefix| name.trim_start_matches("ANNULUS_").starts_with(prefix))
    };
    let shared = settings().filter(|(name, _)| !is_reserved(name));
    shared.filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Names the settings in the environment that nodes with the variables `passed` do not get.
pub fn report_ignored(passed: &Variables, why: &str) {
    let ignored =
        settings().filter(|(name, value)| value.is_none() || passed.get(name) != value.as_ref());
    let mut names: Vec<String> = ignored.map(|(name, _)| name).collect();
    if !names.is_empty() {
        names.sort();
        eprintln!("ignoring {}: {why}", names.join(", "));
    }
}
