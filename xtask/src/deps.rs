//! `cargo xtask deps`: checks cargo's dependency metadata against the project's layering rules.
//!
//! - [`EDGES`] lists the workspace packages that each package may use. A package without an entry fails the check, so
//!   adding one is a deliberate decision. Dev-dependencies are exempt, but nothing may depend on [`NEVER_USED`].
//! - [`CONFINED`] confines some external crates to one package.
//! - [`PINNED`] crates must have an exact version.
//! - [`UNIFIER`] depends on every external crate with all the features that we use, so that all tests share one build.
//!   It has no code, so the rules on who may use a crate do not apply to it.
//!
//! Three more rules protect programs that link our libraries, which inherit our features but not our lock file: only
//! [`BINARIES`] set a static log level, [`H2_USERS`] require a recent h2, and the client omits [`NOT_IN_CLIENT`].
//!
//! The checks are pure functions of cargo's output and the text of the root manifest.

use std::collections::BTreeSet;

use anyhow::Context;
use serde::Deserialize;

use crate::step::{self, UNIFIER};

/// The workspace packages that a package may depend on.
enum Allowed {
    Only(&'static [&'static str]),
    AllExcept(&'static [&'static str]),
}

impl Allowed {
    fn includes(&self, package: &str) -> bool {
        match self {
            Self::Only(list) => list.contains(&package),
            Self::AllExcept(list) => !list.contains(&package),
        }
    }
}

/// The layering of the workspace.
const EDGES: &[(&str, Allowed)] = &[
    ("annulus-types", Allowed::Only(&[])),
    ("annulus-ring", Allowed::Only(&["annulus-types", "annulus-proto"])),
    ("annulus-runtime", Allowed::Only(&["annulus-types"])),
    ("annulus-wal", Allowed::Only(&["annulus-types", "annulus-runtime"])),
    ("annulus-engine", Allowed::Only(&["annulus-types", "annulus-runtime"])),
    ("annulus-proto", Allowed::Only(&["annulus-types"])),
    (
        "annulus-health",
        Allowed::Only(&["annulus-types", "annulus-proto", "annulus-ring", "annulus-text"]),
    ),
    ("annulus-tls", Allowed::Only(&["annulus-runtime"])),
    ("annulus-auth", Allowed::Only(&["annulus-types", "annulus-runtime", "annulus-proto"])),
    (
        "annulus-peers",
        Allowed::Only(&["annulus-types", "annulus-runtime", "annulus-wal", "annulus-proto"]),
    ),
    (
        "annulus-raft",
        Allowed::Only(&[
            "annulus-types",
            "annulus-runtime",
            "annulus-wal",
            "annulus-engine",
            "annulus-proto",
            "annulus-peers",
        ]),
    ),
    (
        "annulus-client",
        Allowed::Only(&[
            "annulus-types",
            "annulus-ring",
            "annulus-runtime",
            "annulus-proto",
            "annulus-tls",
        ]),
    ),
    ("annulus-text", Allowed::Only(&["annulus-types"])),
    ("annulus-load", Allowed::Only(&["annulus-types", "annulus-runtime", "annulus-client"])),
    (
        "annulus-redis",
        Allowed::Only(&["annulus-types", "annulus-runtime", "annulus-client", "annulus-tls"]),
    ),
    (
        "annulus-transfer",
        Allowed::Only(&[
            "annulus-types",
            "annulus-runtime",
            "annulus-proto",
            "annulus-client",
            "annulus-text",
            "annulus-auth",
        ]),
    ),
    ("annulus-server", Allowed::Only(ROLE)),
    ("annulus-shard-manager", Allowed::Only(ROLE)),
    ("annulus-ports", Allowed::Only(PORTS)),
    ("annulus-node", Allowed::Only(NODE)),
    (
        "annulus-harness",
        Allowed::Only(&["annulus-client", "annulus-runtime", "annulus-tls", "annulus-types"]),
    ),
    (
        "annulus-kvctl",
        Allowed::Only(&[
            "annulus-auth",
            "annulus-load",
            "annulus-ring",
            "annulus-text",
            "annulus-transfer",
            "annulus-client",
            "annulus-health",
            "annulus-proto",
            "annulus-tls",
            "annulus-types",
            "annulus-runtime",
        ]),
    ),
    (
        "annulus-benches",
        Allowed::Only(&[
            "annulus-client",
            "annulus-harness",
            "annulus-load",
            "annulus-proto",
            "annulus-runtime",
            "annulus-text",
            "annulus-types",
        ]),
    ),
    (
        "annulus",
        Allowed::AllExcept(&["annulus-xtask", "annulus-sim", "annulus-simulated", UNIFIER]),
    ),
    ("annulus-simulated", Allowed::Only(&["annulus-runtime"])),
    ("annulus-sim", Allowed::AllExcept(&["annulus", "annulus-kvctl", "annulus-xtask"])),
    ("annulus-xtask", Allowed::Only(&[])),
    (UNIFIER, Allowed::Only(&[])),
];

/// Allowed dependencies of a node's two roles, storage and manager.
const ROLE: &[&str] = &[
    "annulus-types",
    "annulus-ring",
    "annulus-runtime",
    "annulus-proto",
    "annulus-engine",
    "annulus-peers",
    "annulus-raft",
    "annulus-auth",
    "annulus-health",
    "annulus-text",
];

/// Allowed dependencies of a node's request path.
const PORTS: &[&str] = &[
    "annulus-types",
    "annulus-runtime",
    "annulus-proto",
    "annulus-peers",
    "annulus-raft",
    "annulus-server",
    "annulus-client",
    "annulus-auth",
    "annulus-tls",
];

/// Allowed dependencies of `annulus-node`.
const NODE: &[&str] = &[
    "annulus-types",
    "annulus-ring",
    "annulus-runtime",
    "annulus-wal",
    "annulus-engine",
    "annulus-proto",
    "annulus-peers",
    "annulus-raft",
    "annulus-server",
    "annulus-shard-manager",
    "annulus-ports",
    "annulus-client",
    "annulus-auth",
    "annulus-tls",
    "annulus-health",
    "annulus-text",
];

/// Packages that nothing may depend on, not even tests.
const NEVER_USED: &[&str] = &["annulus-sim", "annulus-xtask"];

/// Pairs of an external crate (with its `name-*` subcrates) and the only package that may depend on it.
const CONFINED: &[(&str, &str)] = &[
    ("openraft", "annulus-raft"),
    ("mlua", "annulus-redis"),
    ("fjall", "annulus-engine"),
    ("lsm-tree", "annulus-engine"),
    ("sled", "annulus-engine"),
];

/// Crates that depend on each other with caret requirements. Unless all are pinned, cargo may mix releases.
const PINNED: &[&str] = &["openraft", "openraft-macros", "openraft-rt", "openraft-rt-tokio"];

/// Packages that may compile log levels out. Such a feature applies to every crate in a build.
const BINARIES: &[&str] = &["annulus", "annulus-sim", UNIFIER];

/// Packages that must require [`MIN_H2`] although they never call it; see `docs/dependencies.md`.
const H2_USERS: &[&str] = &["annulus-client", "annulus-node"];
const MIN_H2: [u64; 3] = [0, 4, 21];

/// Dependencies that the client must not have, as `cargo tree` prints them.
const NOT_IN_CLIENT: &[&str] = &["axum ", "rcgen ", "tonic feature \"server\""];

#[derive(Debug, Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Debug, Deserialize)]
struct Package {
    name: String,
    dependencies: Vec<Dependency>,
}

#[derive(Debug, Deserialize)]
struct Dependency {
    name: String,
    req: String,
    /// `None` for a normal dependency, as opposed to a dev or build dependency.
    kind: Option<Kind>,
    /// Includes the features inherited from the workspace.
    #[serde(default)]
    features: Vec<String>,
    #[serde(default)]
    optional: bool,
    /// The platforms that the dependency is limited to.
    target: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Dev,
    Build,
}

pub fn run() -> anyhow::Result<()> {
    let root = step::root()?;
    step::timed("dependency edges", || {
        let metadata: Metadata = step::metadata(&root)?;
        let manifest = std::fs::read_to_string(root.join("Cargo.toml"))
            .context("cannot read the root Cargo.toml")?;
        let mut found = forbidden(&metadata);
        found.extend(unpinned(&manifest));
        found.extend(not_unified(&metadata));
        found.extend(metadata.packages.iter().filter_map(static_log_level));
        found.extend(metadata.packages.iter().filter_map(missing_h2_minimum));
        let tree = ["tree", "--package=annulus-client", "--all-features", "--prefix=none"];
        let tree = step::output(step::cargo(&root, &tree).arg("--edges=no-dev,features"))?;
        found.extend(unwanted_in_client(&tree));
        step::report(&found)
    })
}

/// Reports the dependencies that the rules do not allow.
fn forbidden(metadata: &Metadata) -> Vec<String> {
    let ours: BTreeSet<&str> =
        metadata.packages.iter().map(|package| package.name.as_str()).collect();
    let mut found = Vec::new();
    for package in &metadata.packages {
        let from = package.name.as_str();
        let row = EDGES.iter().find(|(name, _)| *name == from).map(|(_, allowed)| allowed);
        if row.is_none() {
            found.push(format!(
                "{from}: no entry in EDGES; add one in xtask/src/deps.rs and docs/architecture.md"
            ));
        }
        for dependency in &package.dependencies {
            let to = dependency.name.as_str();
            if ours.contains(to) {
                let is_dev = dependency.kind == Some(Kind::Dev);
                if NEVER_USED.contains(&to) {
                    found.push(format!("{from} -> {to}: nothing may depend on {to}"));
                } else if !is_dev && row.is_some_and(|allowed| !allowed.includes(to)) {
                    found.push(format!("{from} -> {to}: not allowed by EDGES in deps.rs"));
                }
            }
            for (family, owner) in CONFINED {
                if is_in_family(to, family) && from != *owner && from != UNIFIER {
                    found.push(format!("{from} -> {to}: only {owner} may depend on {family}"));
                }
            }
            if is_in_family(to, "openraft") && !dependency.req.starts_with('=') {
                found.push(format!("{from} -> {to}: `{}` is not an exact version", dependency.req));
            }
        }
    }
    found
}

/// Reports what would make `cargo test -p` compile a dependency with other features than the workspace's tests do.
fn not_unified(metadata: &Metadata) -> Vec<String> {
    let (unifier, others): (Vec<_>, Vec<_>) =
        metadata.packages.iter().partition(|package| package.name == UNIFIER);
    let is_build = |dependency: &Dependency| dependency.kind == Some(Kind::Build);
    let mut found = Vec::new();
    for package in &others {
        let from = &package.name;
        if !package.dependencies.iter().any(|to| to.name == UNIFIER) {
            found.push(format!("{from}: add {UNIFIER} to its dev-dependencies"));
        }
        for to in &package.dependencies {
            let is_ours = metadata.packages.iter().any(|it| it.name == to.name);
            let mut listed = unifier.iter().flat_map(|it| &it.dependencies);
            let listed = listed.find(|it| it.name == to.name && is_build(it) == is_build(to));
            // Without an entry, an optional crate is built only by those who ask for it, as with the feature `otel`.
            let is_unified = listed.map_or(to.optional || to.target.is_some(), |it| {
                to.features.iter().all(|feature| it.features.contains(feature))
            });
            if !is_ours && !is_unified {
                found.push(format!(
                    "{from} -> {}: list it with the features {:?} in crates/workspace-hack/Cargo.toml",
                    to.name, to.features
                ));
            }
        }
    }
    found
}

/// Reports a library that would compile log statements out of its users' programs.
fn static_log_level(package: &Package) -> Option<String> {
    let from = package.name.as_str();
    let feature = package
        .dependencies
        .iter()
        .filter(|to| to.kind.is_none() && matches!(to.name.as_str(), "tracing" | "log"))
        .flat_map(|to| &to.features)
        .find(|feature| feature.contains("max_level_"))?;
    (!BINARIES.contains(&from)).then(|| format!("{from}: only binaries may enable `{feature}`"))
}

/// Reports a package that would let its users resolve an h2 older than [`MIN_H2`].
fn missing_h2_minimum(package: &Package) -> Option<String> {
    let from = package.name.as_str();
    let requires_min_h2 = package.dependencies.iter().any(|to| {
        let parts = to.req.trim_start_matches(['^', '~', '>', '=']).split(['.', ',']);
        let lowest = parts.map_while(|part| part.parse::<u64>().ok());
        to.name == "h2" && to.kind.is_none() && lowest.ge(MIN_H2)
    });
    let [major, minor, patch] = MIN_H2;
    (H2_USERS.contains(&from) && !requires_min_h2)
        .then(|| format!("{from}: must depend on h2 {major}.{minor}.{patch} or newer"))
}

/// Reports each of [`NOT_IN_CLIENT`] in the client's dependency tree.
fn unwanted_in_client(tree: &str) -> Vec<String> {
    let mut found = Vec::new();
    for name in NOT_IN_CLIENT {
        if tree.lines().any(|line| line.starts_with(name)) {
            found.push(format!("annulus-client: must build without {}", name.trim()));
        }
    }
    found
}

/// Whether `name` is the crate `family` or starts with `family-`.
fn is_in_family(name: &str, family: &str) -> bool {
    name.strip_prefix(family).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// Reports [`PINNED`] crates without an exact version in `[workspace.dependencies]`. Expects one dependency per line.
fn unpinned(manifest: &str) -> Vec<String> {
    let table: Vec<(&str, &str)> = manifest
        .lines()
        .map(str::trim)
        .skip_while(|line| *line != "[workspace.dependencies]")
        .skip(1)
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| (name.trim(), value.trim()))
        .collect();
    let mut found = Vec::new();
    for pinned in PINNED {
        let version = table
            .iter()
            .find(|(name, _)| name == pinned)
            .and_then(|(_, value)| version_of(value))
            .unwrap_or("nothing");
        if !version.starts_with('=') {
            found.push(format!(
                "Cargo.toml: {pinned} needs an exact (`=`) version, found {version}"
            ));
        }
    }
    found
}

/// Extracts the version from `"1"` or `{ version = "1", … }`.
fn version_of(value: &str) -> Option<&str> {
    let text = if value.starts_with('{') { value.split_once("version")?.1 } else { value };
    text.split('"').nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds metadata for the whole workspace in which `from` has the only dependency.
    fn with_edge(from: &str, to: &str, kind: &str, req: &str) -> Metadata {
        let packages: Vec<String> = EDGES
            .iter()
            .map(|(name, _)| {
                let edge =
                    format!(r#"{{"name":"{to}","source":null,"req":"{req}","kind":{kind}}}"#);
                let edges = if *name == from { edge } else { String::new() };
                format!(r#"{{"name":"{name}","version":"0.1.0","dependencies":[{edges}]}}"#)
            })
            .collect();
        let text = format!(r#"{{"packages":[{}],"version":1}}"#, packages.join(","));
        serde_json::from_str(&text).unwrap()
    }

    const NORMAL: &str = "null";
    const DEV: &str = r#""dev""#;
    const BUILD: &str = r#""build""#;

    #[test]
    fn forbidden_dependencies_are_reported() {
        for (from, to, kind) in [
            ("annulus-types", "annulus-ring", NORMAL),
            ("annulus-ring", "annulus-runtime", NORMAL),
            ("annulus-wal", "annulus-engine", NORMAL),
            ("annulus-client", "annulus-raft", NORMAL),
            ("annulus-proto", "annulus-runtime", BUILD),
            ("annulus-kvctl", "annulus-shard-manager", NORMAL),
            ("annulus-xtask", "annulus-types", NORMAL),
            ("annulus", "annulus-xtask", NORMAL),
            ("annulus-server", "annulus-sim", DEV),
            ("annulus-raft", "annulus-xtask", DEV),
        ] {
            let found = forbidden(&with_edge(from, to, kind, "*"));
            assert_eq!(found.len(), 1, "{from} -> {to} ({kind}): {found:?}");
            assert!(found[0].starts_with(&format!("{from} -> {to}: ")), "{found:?}");
        }
    }

    #[test]
    fn client_must_not_contain_a_server_or_the_certificate_issuer() {
        assert!(unwanted_in_client("tonic feature \"channel\"\ntonic v0.14.11").is_empty());
        let tree = "axum v0.8.4\nrcgen v0.14.0\ntonic feature \"server\" (*)";
        assert_eq!(unwanted_in_client(tree).len(), 3);
    }

    #[test]
    fn allowed_dependencies_are_accepted() {
        for (from, to, kind) in [
            ("annulus-ring", "annulus-types", NORMAL),
            ("annulus-raft", "annulus-wal", NORMAL),
            ("annulus-proto", "annulus-types", BUILD),
            ("annulus", "annulus-harness", NORMAL),
            ("annulus-sim", "annulus-server", NORMAL),
            ("annulus-ring", "annulus-runtime", DEV),
            ("annulus-server", "tonic", NORMAL),
        ] {
            let found = forbidden(&with_edge(from, to, kind, "*"));
            assert_eq!(found, Vec::<String>::new(), "{from} -> {to} ({kind})");
        }
    }

    #[test]
    fn package_without_dependency_rules_is_reported() {
        let text = r#"{"packages":[{"name":"annulus-new","dependencies":[]}]}"#;
        let found = forbidden(&serde_json::from_str(text).unwrap());
        assert!(found.len() == 1 && found[0].starts_with("annulus-new: no entry"), "{found:?}");
    }

    #[test]
    fn external_crates_are_confined_to_their_package() {
        for (from, to, req, findings) in [
            ("annulus-raft", "openraft", "=0.10.2", 0),
            ("annulus-raft", "openraft-rt", "^0.10.2", 1),
            ("annulus-server", "openraft", "=0.10.2", 1),
            ("annulus-server", "openraft-rt-tokio", "^0.10.2", 2),
            ("annulus-engine", "fjall", "^3.1", 0),
            ("annulus-raft", "fjall", "^3.1", 1),
            ("annulus", "sled", "^0.34.7", 1),
            ("annulus", "sledge", "^1", 0),
        ] {
            for kind in [NORMAL, DEV, BUILD] {
                let found = forbidden(&with_edge(from, to, kind, req));
                assert_eq!(found.len(), findings, "{from} -> {to} ({kind}): {found:?}");
            }
        }
    }

    fn package(name: &str, dependency: &str) -> Package {
        let text = format!(r#"{{"name":"{name}","dependencies":[{{{dependency}}}]}}"#);
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn crate_or_feature_that_the_unifier_lacks_is_reported() {
        let unifier = format!(r#""name":"{UNIFIER}","req":"*","kind":"dev""#);
        let findings = |dependencies: &str| {
            let listed = package(UNIFIER, r#""name":"tokio","req":"*","features":["net"]"#);
            not_unified(&Metadata { packages: vec![listed, package("annulus-wal", dependencies)] })
        };
        for (dependency, count) in [
            (r#""name":"tokio","features":["net"]"#, 0),
            (r#""name":"tokio","features":["net","fs"]"#, 1),
            (r#""name":"tokio","features":["fs"],"optional":true"#, 1),
            (r#""name":"tokio","kind":"build""#, 1),
            (r#""name":"bytes""#, 1),
            (r#""name":"bytes","optional":true"#, 0),
        ] {
            let found = findings(&format!(r#"{unifier}}},{{"req":"*",{dependency}"#));
            assert_eq!(found.len(), count, "{dependency}: {found:?}");
        }
        assert_eq!(findings(r#""name":"tokio","req":"*""#).len(), 1);
    }

    #[test]
    fn only_binaries_may_set_a_static_log_level() {
        for (from, to, feature, is_reported) in [
            ("annulus-client", "tracing", "release_max_level_info", true),
            ("annulus-runtime", "log", "max_level_off", true),
            ("annulus-client", "tracing", "attributes", false),
            ("annulus", "tracing", "release_max_level_info", false),
        ] {
            let dependency = format!(r#""name":"{to}","req":"*","features":["{feature}"]"#);
            let found = static_log_level(&package(from, &dependency));
            assert_eq!(found.is_some(), is_reported, "{from}: {dependency}");
        }
    }

    #[test]
    fn client_package_must_require_a_recent_h2_version() {
        for (to, req, kind, is_reported) in [
            ("h2", "^0.4.21", NORMAL, false),
            ("h2", "^0.4.20", NORMAL, true),
            ("h2", "^0.5", NORMAL, false),
            ("h2", "^0.4.9", NORMAL, true),
            ("h2", "^0.4", NORMAL, true),
            ("h2", "*", NORMAL, true),
            ("h2", "^0.4.21", DEV, true),
            ("tonic", "^0.14.9", NORMAL, true),
        ] {
            let dependency = format!(r#""name":"{to}","req":"{req}","kind":{kind}"#);
            let found = missing_h2_minimum(&package("annulus-client", &dependency));
            assert_eq!(found.is_some(), is_reported, "{dependency}");
        }
    }

    #[test]
    fn pinned_crate_without_an_exact_version_is_reported() {
        let pinned = r#"
            [workspace.dependencies]
            openraft = { version = "=0.10.2", default-features = false }
            openraft-macros = "=0.10.2"
            openraft-rt = "=0.10.2"
            openraft-rt-tokio = "=0.10.2"

            [profile.dev]
            openraft = "1"
        "#;
        assert_eq!(unpinned(pinned), Vec::<String>::new());
        for (exact, loose, name) in [
            (r#""=0.10.2", default"#, r#""0.10.2", default"#, "openraft "),
            (r#"rt = "="#, r#"rt = ""#, "openraft-rt "),
            ("openraft-macros =", "other =", "openraft-macros "),
            (r#"version = "=0.10.2", "#, "", "openraft "),
        ] {
            let found = unpinned(&pinned.replacen(exact, loose, 1));
            assert_eq!(found.len(), 1, "{name}: {found:?}");
            assert!(found[0].starts_with(&format!("Cargo.toml: {name}")), "{found:?}");
        }
    }
}
