//! The output of a receipt.

use annulus_types::Receipt;
use serde::Serialize;

use crate::table::{or_dash, pairs};

/// JSON form of a receipt, which says which replica served a request, and how.
#[derive(Debug, Serialize)]
pub struct ReceiptView {
    mode: &'static str,
    shard: u64,
    epoch: u64,
    node: u32,
    replica: u64,
    role: &'static str,
    served_by: &'static str,
    term: u64,
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    staleness_bound_us: Option<u64>,
    table_version: u64,
}

impl From<&Receipt> for ReceiptView {
    fn from(receipt: &Receipt) -> Self {
        Self {
            mode: receipt.mode.as_str(),
            shard: receipt.shard.0,
            epoch: receipt.epoch.0,
            node: receipt.node.0,
            replica: receipt.replica.0,
            role: receipt.role.as_str(),
            served_by: receipt.served_by.as_str(),
            term: receipt.term,
            revision: receipt.revision.0,
            staleness_bound_us: receipt.staleness_bound_us,
            table_version: receipt.table_version.0,
        }
    }
}

impl ReceiptView {
    /// Formats the receipt as a table, preceded by the key's version and remaining TTL if given.
    pub fn table(&self, version: Option<u64>, expires_in_ms: Option<u64>) -> String {
        let bound = self.staleness_bound_us.map(|bound| format!("{bound} us"));
        let mut lines = Vec::new();
        lines.extend(version.map(|version| ("version", version.to_string())));
        lines.extend(expires_in_ms.map(|left_ms| ("expires in", format!("{left_ms} ms"))));
        lines.extend([
            ("mode", self.mode.to_owned()),
            ("shard", format!("{} (epoch {})", self.shard, self.epoch)),
            ("node", format!("{} (replica {}, {})", self.node, self.replica, self.role)),
            ("served by", self.served_by.to_owned()),
            ("term", self.term.to_string()),
            ("revision", self.revision.to_string()),
            ("staleness bound", or_dash(bound)),
            ("table version", self.table_version.to_string()),
        ]);
        pairs(&lines)
    }
}
