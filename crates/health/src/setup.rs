//! The rules about how nodes are set up.

use annulus_proto::v1;

use crate::finding::Finding;
use crate::sample::Sample;

const DAY_MS: u64 = 86_400_000;
const MIN_CERTIFICATE_MS: u64 = 14 * DAY_MS;

pub fn check(sample: &Sample) -> Vec<Finding> {
    sample.all_measured().filter_map(|(id, node)| certificate(id, node)).collect()
}

fn certificate(id: u32, node: &v1::NodeDiagnostics) -> Option<Finding> {
    let left_ms = node.certificate_expires_at_ms?.saturating_sub(node.wall_ms);
    let when = match left_ms {
        0 => "has expired".to_owned(),
        1..DAY_MS => "expires in less than a day".to_owned(),
        DAY_MS..MIN_CERTIFICATE_MS => format!("expires in less than {} days", left_ms / DAY_MS + 1),
        _ => return None,
    };
    let problem = format!("The certificate of node {id} {when}.");
    let action = "Replace the certificate and key files. The node reloads them without a restart.";
    let finding = Finding::new("certificate-expiry", Some(id), problem, action);
    Some(finding.critical_if(left_ms < DAY_MS).degrades_if(left_ms == 0))
}
