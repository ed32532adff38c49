//! The rules about how nodes are set up: certificates, files, security settings, memory, plain-text clients and
//! name servers.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_proto::v1;
use annulus_text::units::human_bytes;

use crate::finding::Finding;
use crate::flags;
use crate::sample::Sample;
use crate::text::{commas, name_nodes};

const DAY_MS: u64 = 86_400_000;
const MIN_CERTIFICATE_MS: u64 = 14 * DAY_MS;

pub fn check(sample: &Sample) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, node) in sample.all_measured() {
        findings.extend(certificate(id, node));
        let Some(setup) = &node.setup else { continue };
        findings.extend(setup.file_problems.iter().map(|problem| file(id, problem)));
        findings.extend(memory(id, setup));
        findings.extend(setup.has_empty_jwks.then(|| empty_jwks(id)));
        findings.extend(plain_text(id, &setup.plain_text_clients));
        findings.extend(slow_lookups(id, &setup.slow_lookups));
    }
    findings.extend(different_settings(sample));
    findings.extend(flags::check(sample));
    findings
}

/// Explains why a node with this memory budget does not fit within the limit of its machine, if it does not.
#[must_use]
pub fn memory_shortage(budget_bytes: u64, limit_bytes: Option<u64>) -> Option<String> {
    // Connection buffers and the allocator add about half.
    let needed_bytes = budget_bytes.saturating_add(budget_bytes / 2);
    let limit_bytes = limit_bytes.filter(|limit_bytes| *limit_bytes < needed_bytes)?;
    let [budget, needed, limit] = [budget_bytes, needed_bytes, limit_bytes].map(human_bytes);
    Some(format!(
        "a memory budget of {budget} needs about {needed}, but the machine or its cgroup has only {limit}"
    ))
}

fn memory(id: u32, setup: &v1::NodeSetup) -> Option<Finding> {
    let shortage = memory_shortage(setup.memory_budget_bytes, setup.memory_limit_bytes)?;
    let problem = format!("Node {id} may be killed under load: {shortage}.");
    let action = "Lower `memory` and restart the node, or give it more memory.";
    Some(Finding::new("memory-limit", Some(id), problem, action))
}

fn empty_jwks(id: u32) -> Finding {
    let problem = format!("Node {id} refuses every JWT, because its `jwks-file` has no keys.");
    let action = "Download the issuer's keys again; the node reloads the file without a restart. If no user needs a \
        JWT, remove the setting.";
    Finding::new("empty-jwks", Some(id), problem, action)
}

fn file(id: u32, file: &v1::FileProblem) -> Finding {
    let v1::FileProblem { problem, blocks_start, action } = file;
    let (check, problem) = if *blocks_start {
        ("cannot-restart", format!("Node {id} could not start again: {problem}."))
    } else {
        ("ignored-file", format!("Node {id} ignores a file: {problem}."))
    };
    let repair = "Repair the file before the node stops. `annulus config check` with the node's flags confirms it.";
    Finding::new(check, Some(id), problem, if action.is_empty() { repair } else { action })
}

fn plain_text(id: u32, clients: &[v1::PlainTextClient]) -> Option<Finding> {
    let describe = |client: &v1::PlainTextClient| match client.user_agent.as_str() {
        "" => client.addr.clone(),
        agent => format!("{} ({agent:?})", client.addr),
    };
    (!clients.is_empty()).then(|| {
        let clients = commas(clients.iter().map(describe));
        let problem = format!("Node {id} has clients that use plain text: {clients}.");
        let action = "Switch them to TLS before you set `tls-mode require`, which refuses them.";
        Finding::new("plain-text-clients", Some(id), problem, action)
    })
}

fn slow_lookups(id: u32, lookups: &[v1::SlowLookup]) -> Option<Finding> {
    let (slowest, others) = lookups.split_first()?;
    let seconds = Duration::from_millis(slowest.took_ms).as_secs_f64();
    let outcome = if slowest.is_resolved { "" } else { ", without an address so far" };
    let others = match others.len() {
        0 => String::new(),
        1 => " One other name is slow too.".to_owned(),
        count => format!(" {count} other names are slow too."),
    };
    let problem = format!(
        "Node {id} took {seconds:.1} s to look up {}{outcome}.{others} This delays restarts and changes of address.",
        slowest.name
    );
    let action = "Check each name server in the node's /etc/resolv.conf, and repair or remove those that do not \
        answer. `options timeout:1` there, or a local DNS cache, shortens the wait.";
    Some(Finding::new("slow-dns", Some(id), problem, action).brief_if(true))
}

/// Compares each setting among the nodes that report it.
fn different_settings(sample: &Sample) -> Vec<Finding> {
    let mut settings: BTreeMap<&str, BTreeMap<&str, Vec<u32>>> = BTreeMap::new();
    for (id, node) in sample.all_measured() {
        for it in node.setup.iter().flat_map(|setup| &setup.security) {
            settings.entry(&it.name).or_default().entry(&it.value).or_default().push(id);
        }
    }
    settings.retain(|_, values| values.len() > 1);
    let finding = |(name, values): (&str, BTreeMap<&str, Vec<u32>>)| {
        let values = values.iter().map(|(value, ids)| format!("{value:?} on {}", name_nodes(ids)));
        let values = values.collect::<Vec<_>>().join("; ");
        let problem = format!("The nodes differ in {name}: {values}.");
        let action = "Complete the rollout, or give all nodes the same settings and files.";
        Finding::new("security-mismatch", None, problem, action)
    };
    settings.into_iter().map(finding).collect()
}

fn certificate(id: u32, node: &v1::NodeDiagnostics) -> Option<Finding> {
    let left_ms = node.certificate_expires_at_ms?.saturating_sub(node.wall_ms);
    let when = match left_ms {
        0 => "has expired".to_owned(),
        1..DAY_MS => "expires in less than a day".to_owned(),
        DAY_MS..MIN_CERTIFICATE_MS => format!("expires in less than {} days", left_ms / DAY_MS + 1),
        _ => return None,
    };
    let problem = match node.setup.as_ref().map_or("", |setup| &setup.expiring_certificate) {
        "" => format!("The certificate of node {id} {when}."),
        certificate => format!("On node {id}, {certificate} {when}."),
    };
    let action =
        "Renew that certificate and replace its file. The node reloads it without a restart.";
    let finding = Finding::new("certificate-expiry", Some(id), problem, action);
    Some(finding.critical_if(left_ms < DAY_MS).degrades_if(left_ms == 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::evidence;

    /// The findings of three nodes, as "check: problem". `plant` gets each node's id.
    fn found(plant: impl Fn(u32, &mut v1::NodeDiagnostics, &mut v1::NodeSetup)) -> Vec<String> {
        let mut sample = evidence(3, |_| {}).samples.remove(0);
        for (id, node) in (1..).zip(&mut sample.diagnostics.nodes) {
            let mut setup = v1::NodeSetup::default();
            plant(id, node, &mut setup);
            node.setup = Some(setup);
        }
        check(&sample).iter().map(|it| format!("{}: {}", it.check, it.problem)).collect()
    }

    #[test]
    fn files_certificates_and_clients_are_named() {
        let findings = found(|id, node, setup| match id {
            1 => {
                let file = |blocks_start| v1::FileProblem {
                    problem: "f is bad".into(),
                    blocks_start,
                    action: String::new(),
                };
                setup.file_problems = vec![file(true), file(false)];
            }
            2 => {
                node.certificate_expires_at_ms = Some(node.wall_ms + 1);
                setup.expiring_certificate = "the CA in ca.pem".into();
            }
            _ => {
                let (addr, user_agent) = ("10.0.0.7:5".into(), "app\t1".into());
                setup.plain_text_clients = vec![v1::PlainTextClient { addr, user_agent }];
            }
        });
        let expected = [
            "cannot-restart: Node 1 could not start again: f is bad.",
            "ignored-file: Node 1 ignores a file: f is bad.",
            "certificate-expiry: On node 2, the CA in ca.pem expires in less than a day.",
            r#"plain-text-clients: Node 3 has clients that use plain text: 10.0.0.7:5 ("app\t1")."#,
        ];
        assert_eq!(findings, expected);
    }

    #[test]
    fn slowest_lookup_of_each_node_is_named() {
        let lookup = |name: &str, took_ms, is_resolved| v1::SlowLookup {
            name: name.into(),
            took_ms,
            is_resolved,
        };
        let findings = found(|id, _, setup| match id {
            1 => setup.slow_lookups = vec![lookup("db2", 5_010, true), lookup("db3", 5_000, true)],
            2 => setup.slow_lookups = vec![lookup("db1", 700, false)],
            _ => {}
        });
        let expected = [
            "slow-dns: Node 1 took 5.0 s to look up db2. One other name is slow too. This delays restarts and changes \
                of address.",
            "slow-dns: Node 2 took 0.7 s to look up db1, without an address so far. This delays restarts and changes \
                of address.",
        ];
        assert_eq!(findings, expected);
    }

    #[test]
    fn memory_budget_must_fit_with_its_overhead() {
        let findings = found(|id, _, setup| {
            setup.memory_budget_bytes = 2 << 30;
            setup.memory_limit_bytes = [None, Some(3 << 30), Some(2 << 30)][id as usize - 1];
        });
        let expected = "memory-limit: Node 3 may be killed under load: a memory budget of 2.0 GiB needs about 3.0 GiB, \
            but the machine or its cgroup has only 2.0 GiB.";
        assert_eq!(findings, [expected]);
    }

    #[test]
    fn settings_are_compared_among_the_nodes_that_report_them() {
        let findings = found(|id, _, setup| {
            let setting = |name: &str, value: &str| v1::SecuritySetting {
                name: name.into(),
                value: value.into(),
            };
            setup.security = match id {
                2 => vec![setting("tls-mode", "off")],
                _ => vec![setting("tls-mode", "dial"), setting("tls-ca", "ab")],
            };
        });
        let expected = r#"security-mismatch: The nodes differ in tls-mode: "dial" on nodes 1, 3; "off" on node 2."#;
        assert_eq!(findings, [expected]);
    }
}
