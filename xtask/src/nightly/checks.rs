//! The list of nightly checks, each with its command, its build and its tools.
//!
//! A scenario of the harness or a script in `tests/interop` that [`TABLE`] does not mention runs once with its defaults,
//! so a new one cannot be forgotten. Both are found in the sources, so the list needs no build.
//!
//! A check whose timing bound is noisy gets `--allow-slow`. It then prints a miss and exits with 0, but only if
//! everything else has passed. The record marks such a run, and no other failure can be excused.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};

const SCENARIOS: &str = "tests/jepsen-style/src/scenarios.rs";

/// A build that a check needs besides the usual programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Build {
    /// The static programs and the image's build context.
    Artifacts,
    /// The arguments of a cargo command.
    Cargo(&'static str),
    /// Every publishable crate, built from its package.
    Crates,
    Fuzz,
    InstallFromGit,
    InstallFromPath,
    /// The check compiles a program itself.
    Own,
}

/// These words in a command are replaced:
///
/// | word | meaning |
/// | --- | --- |
/// | `HARNESS`, `NEW` | the `annulus-harness` and the `annulus` under test |
/// | `DYNAMIC` | a dynamically linked `NEW`, because a static one ignores the libraries that inject disk faults |
/// | `OLD`, `COMMIT` | the previous release's `annulus`, and its commit |
/// | `PYTHON` | an interpreter with the scripts' packages |
/// | `BUILT/…` | a path in the directory of the check's own build |
#[derive(Clone, Debug)]
pub struct Check<Text = String> {
    pub name: Text,
    pub command: Text,
    pub build: Option<Build>,
    /// The programs that must be on `PATH`, separated by spaces.
    pub tools: &'static str,
}

const fn check(name: &'static str, command: &'static str) -> Check<&'static str> {
    Check { name, command, build: None, tools: "" }
}

impl Check<&'static str> {
    const fn after(self, build: Build) -> Self {
        Self { build: Some(build), ..self }
    }

    const fn with(self, tools: &'static str) -> Self {
        Self { tools, ..self }
    }
}

impl Check {
    pub fn new(name: &str, command: &str) -> Self {
        Self { name: name.into(), command: command.into(), build: None, tools: "" }
    }

    /// Whether the command has any of these words.
    pub fn uses(&self, words: &[&str]) -> bool {
        self.command.split(' ').any(|word| words.contains(&word))
    }

    pub fn needs_programs(&self) -> bool {
        self.uses(&["HARNESS", "NEW", "DYNAMIC"])
    }

    pub fn needs_old_release(&self) -> bool {
        self.uses(&["OLD", "COMMIT"])
    }
}

const SIM: Build = Build::Cargo("build --locked --release -p annulus-sim");
const KUBERNETES: &str = "containerd coredns ctr etcd git helm ip iptables kube-apiserver kube-controller-manager \
                          kube-proxy kube-scheduler kubectl kubelet ldd openssl runc setpriv unshare";

/// The long scenarios get less data or fewer faults, but no bound is changed. The simulation's seeds and some scripts
/// are split, to keep each check well within the time limit.
#[rustfmt::skip]
const TABLE: &[Check<&str>] = &[
    check("advisories", "cargo deny --locked check advisories").with("cargo-deny git"),
    // The benchmark has the `dist` profile, because it must send several times more than the nodes apply. Its goodput
    // is compared with a separate run; see docs/testing.md#served-against-offered-load.
    check("bench-overload", "BUILT/dist/annulus-bench overload --seconds 40 --program NEW --allow-slow")
        .after(Build::Cargo("build --locked --profile dist -p annulus-benches --features compare")),
    check("campaign", "HARNESS campaign"),
    check("campaign-overload", "HARNESS campaign --nemesis overload,kill,overload,split --seconds 90"),
    check("campaign-ranges", "HARNESS campaign --workload transfer,cycle,booking"),
    check("campaign-sled", "HARNESS campaign --engine sled"),
    check("containers", "BUILT/annulus-harness containers --from OLD")
        .after(Build::Artifacts)
        .with("ldd podman podman-compose"),
    check("deposed", "HARNESS deposed --times 10"),
    // Two slow cores need 50 s to write the keys, which is close to the default TTL.
    check("expiry", "HARNESS expiry --seconds 90"),
    check("failover", "HARNESS failover --times 3"),
    check("flips", "HARNESS flips --flips 400"),
    check("freshness", "HARNESS freshness --reads 20000"),
    check("fuzz", "cargo xtask fuzz --seconds 120").after(Build::Fuzz),
    check("growth-24", "HARNESS growth --steps 3,24,3 --clients 4 --merge-after 2s"),
    check("growth-merges", "HARNESS growth --steps 3,10,3 --merge-after 2s"),
    check("http", "HARNESS run --via http --workload all --seconds 60 --think-ms 20 --nemesis kill,partition"),
    // This build lacks even the workspace's few optimisations, so the demo could run out of time.
    check("install-crates", "BUILT/debug/annulus version").after(Build::Crates),
    check("install-git", "BUILT/bin/annulus demo").after(Build::InstallFromGit),
    check("install-path", "BUILT/bin/annulus demo").after(Build::InstallFromPath),
    check("interop-ageing", "PYTHON tests/interop/ageing.py NEW steady downgrade --old OLD"),
    check("interop-ageing-ids", "PYTHON tests/interop/ageing.py NEW request-ids"),
    check("interop-balance", "PYTHON tests/interop/balance.py NEW --old OLD"),
    check("interop-bulk_load-one", "PYTHON tests/interop/bulk_load.py NEW one"),
    check("interop-bulk_load-three", "PYTHON tests/interop/bulk_load.py NEW three stall"),
    check("interop-cache", "PYTHON tests/interop/cache.py NEW").with("valkey-server"),
    check("interop-console", "PYTHON tests/interop/console.py NEW").with("chromium"),
    check("interop-generated_clients", "PYTHON tests/interop/generated_clients.py NEW").with("node npm"),
    check("interop-haproxy", "PYTHON tests/interop/haproxy.py NEW").with("haproxy ip unshare"),
    check("interop-helm", "PYTHON tests/interop/helm.py NEW values manifests repair").with(KUBERNETES),
    check("interop-helm-pod-down", "PYTHON tests/interop/helm.py NEW pod-down").with(KUBERNETES),
    check("interop-helm-scaling", "PYTHON tests/interop/helm.py NEW scaling lost-volume").with(KUBERNETES),
    check("interop-helm-tls", "PYTHON tests/interop/helm.py NEW tls secured").with(KUBERNETES),
    check("interop-helm-upgrade", "PYTHON tests/interop/helm.py NEW upgrade --old OLD").with(KUBERNETES),
    check("interop-http_kv", "PYTHON tests/interop/http_kv.py NEW").with("chromium curl nginx node"),
    check("interop-http_service", "PYTHON tests/interop/http_service.py NEW").with("ip nginx node unshare"),
    check("interop-large_data-overlap", "PYTHON tests/interop/large_data.py DYNAMIC overlap").with("cc"),
    // The chart's default size would exceed the time limit.
    check("interop-large_data-survive", "PYTHON tests/interop/large_data.py NEW survive --memory-mib=64"),
    check("interop-names", "PYTHON tests/interop/names.py NEW").with("ip unshare"),
    check("interop-otel", "PYTHON tests/interop/otel.py BUILT/annulus").after(Build::Artifacts),
    check("interop-packages", "PYTHON tests/interop/packages.py target/artifacts").after(Build::Artifacts),
    check("interop-prometheus", "PYTHON tests/interop/prometheus.py NEW").with("haproxy prometheus promtool"),
    check("interop-redis_gateway", "PYTHON tests/interop/redis_gateway.py NEW")
        .with("node npm valkey-benchmark valkey-cli valkey-server"),
    check("interop-redis_import", "PYTHON tests/interop/redis_import.py NEW").with("openssl valkey-server"),
    check("interop-rust_client", "PYTHON tests/interop/rust_client.py NEW").after(Build::Own).with("git"),
    check("interop-s3", "PYTHON tests/interop/s3.py NEW").with("curl weed"),
    check("interop-standby-cost", "PYTHON tests/interop/standby.py NEW cost"),
    check("interop-standby-faults", "PYTHON tests/interop/standby.py NEW faults"),
    check("interop-systemd", "PYTHON tests/interop/systemd.py NEW --old OLD --commit COMMIT")
        .with("adduser dpkg git ip nsenter setpriv systemd-analyze unshare"),
    check("interop-tight_disks", "PYTHON tests/interop/tight_disks.py NEW --old OLD").with("unshare"),
    check("interop-tls", "PYTHON tests/interop/tls.py NEW").with("curl openssl"),
    check("interop-upgrade_history", "PYTHON tests/interop/upgrade_history.py NEW --old OLD"),
    check("kills", "HARNESS kills --times 3"),
    check("lasting", "HARNESS lasting --program DYNAMIC").with("cc"),
    check("lasting-slow-3", "HARNESS lasting --program DYNAMIC --nodes 3 \
                             --faults starved-node,slow-network,packet-loss,slow-reads,hung-reads,slow-syncs")
        .with("cc ip iptables unshare"),
    check("lasting-slow-5", "HARNESS lasting --program DYNAMIC --nodes 5 \
                             --faults starved-node,slow-network,packet-loss,slow-reads,hung-reads,slow-syncs")
        .with("cc ip iptables unshare"),
    check("managerless", "HARNESS managerless --seconds 10"),
    check("merge-model", "env LARGE_SCOPES=1 cargo test --locked -p annulus-raft --test merge_model")
        .after(Build::Cargo("test --locked -p annulus-raft --test merge_model --no-run")),
    check("moves", "HARNESS moves --keys 10000"),
    // Seven kills reach each state of a move. With one lane, the drained node would be no group's home.
    check("moves-joining", "HARNESS moves --keys 1000 --clients 4 --lanes 2 --kills joining --times 7"),
    check("moves-leader", "HARNESS moves --keys 1000 --clients 4 --lanes 2 --kills group-leader --times 7"),
    check("moves-leaving", "HARNESS moves --keys 1000 --clients 4 --lanes 2 --kills leaving --times 7"),
    check("moves-manager", "HARNESS moves --keys 1000 --clients 4 --lanes 2 --kills manager-leader --times 7"),
    check("once", "HARNESS once --increments 1000"),
    check("power", "HARNESS power --kills 30 --cuts 15 --program DYNAMIC").with("cc"),
    check("python-oldest", "cargo xtask python oldest --program NEW"),
    check("python-released", "cargo xtask python released COMMIT --program NEW").with("git"),
    check("redis", "HARNESS run --via redis --seconds 12 --workload register,counter,bank \
                    --think-ms 20 --clients 4 --nemesis kill,isolate"),
    check("refill", "HARNESS refill --puts 7000 --keys 500"),
    // With its defaults, the scenario reverses only a change between three and five voters.
    check("replication-1-3", "HARNESS replication --factors 1,3"),
    check("restarts", "HARNESS restarts --puts 8000 --keys 500 --kills 3"),
    check("sim-0", "BUILT/release/annulus-sim --seeds 0..25").after(SIM),
    check("sim-25", "BUILT/release/annulus-sim --seeds 25..50").after(SIM),
    check("sim-50", "BUILT/release/annulus-sim --seeds 50..75").after(SIM),
    check("sim-75", "BUILT/release/annulus-sim --seeds 75..100").after(SIM),
    check("sim-merges", "BUILT/release/annulus-sim --merge-cases all").after(SIM),
    check("sim-overload", "BUILT/release/annulus-sim --overload --seeds 0..20").after(SIM),
    check("sim-voters", "BUILT/release/annulus-sim --voters 5 --seeds 100..105").after(SIM),
    check("snapshots", "HARNESS run --workload bank --nemesis kill,partition,merge,moves --seconds 120 \
                        --think-ms 20 --min-snapshots 10"),
    check("snapshots-forwarded", "HARNESS run --via forwarded --workload bank --nemesis kill,partition,merge,moves \
                                  --seconds 120 --think-ms 20 --min-snapshots 10"),
    check("snapshots-http", "HARNESS run --via http --workload bank,register --nemesis kill,partition,merge,moves \
                             --seconds 120 --think-ms 20 --min-snapshots 10"),
    check("snapshots-python", "HARNESS run --via python --python PYTHON --workload bank --seconds 120 \
                               --nemesis kill,partition,merge,moves --think-ms 20 --min-snapshots 10"),
    check("stuck", "HARNESS stuck --times 1 --program DYNAMIC").with("cc"),
    check("sweeps", "env ANNULUS_SWEEP_SEEDS=20 ANNULUS_TABLES=2000 cargo test --locked -p annulus-engine --lib")
        .after(Build::Cargo("test --locked -p annulus-engine --lib --no-run")),
    check("upgrade", "HARNESS upgrade --from OLD"),
];

/// Returns every check, sorted by name.
pub fn all(root: &Path) -> Result<Vec<Check>> {
    let mut checks = Vec::new();
    for &Check { name, command, build, tools } in TABLE {
        checks.push(Check { build, tools, ..Check::new(name, command) });
    }
    for name in scenarios(root).with_context(|| format!("cannot read {SCENARIOS}"))? {
        if checks.iter().all(|check| check.name != name) {
            checks.push(Check::new(&name, &format!("HARNESS {name}")));
        }
    }
    for entry in fs::read_dir(root.join("tests/interop"))? {
        let file = entry?.file_name().to_string_lossy().into_owned();
        let path = format!("tests/interop/{file}");
        if let Some(name) = file.strip_suffix(".py")
            && !checks.iter().any(|check| check.uses(&[&path]))
        {
            checks.push(Check::new(&format!("interop-{name}"), &format!("PYTHON {path} NEW")));
        }
    }
    checks.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(checks)
}

/// Returns the commands that clap derives from the harness's enum `Scenario`.
fn scenarios(root: &Path) -> Result<Vec<String>> {
    for item in syn::parse_file(&fs::read_to_string(root.join(SCENARIOS))?)?.items {
        if let syn::Item::Enum(item) = item
            && item.ident == "Scenario"
        {
            let names = item.variants.iter().map(|variant| kebab_case(&variant.ident.to_string()));
            return Ok(names.collect());
        }
    }
    bail!("the enum Scenario is missing")
}

fn kebab_case(name: &str) -> String {
    let mut result = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !result.is_empty() {
            result.push('-');
        }
        result.push(letter.to_ascii_lowercase());
    }
    result
}

/// Returns the named checks, or all if there are no names.
pub fn select(checks: &[Check], names: &[&str]) -> Result<Vec<Check>> {
    let known: Vec<&str> = checks.iter().map(|check| check.name.as_str()).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        bail!("no check is named {name:?}; choose from {}", known.join(", "));
    }
    let mut selected = checks.to_vec();
    selected.retain(|check| names.is_empty() || names.contains(&check.name.as_str()));
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_scenarios_and_scripts_are_found_and_unknown_names_are_refused() {
        let root = tempfile::tempdir().unwrap();
        for file in [SCENARIOS, "tests/interop/new.py", "tests/interop/standby.py"] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "enum Scenario { BrandNew(A), Upgrade(B) }").unwrap();
        }
        let checks = all(root.path()).unwrap();
        assert_eq!(checks.len(), TABLE.len() + 2);
        let command = |name| select(&checks, &[name]).unwrap().remove(0).command;
        assert_eq!(command("brand-new"), "HARNESS brand-new");
        assert_eq!(command("upgrade"), "HARNESS upgrade --from OLD");
        assert_eq!(command("interop-new"), "PYTHON tests/interop/new.py NEW");
        assert!(select(&checks, &["upgrade", "help"]).is_err());

        fs::write(root.path().join(SCENARIOS), "enum Renamed {}").unwrap();
        assert!(all(root.path()).is_err());
    }
}
