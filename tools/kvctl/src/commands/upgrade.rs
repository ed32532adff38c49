//! `upgrade status` and `upgrade finish`: the step to a newer state machine version after a rolling upgrade.
//!
//! Both commands also work while some or all nodes run a release that does not have them.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind};
use annulus_proto::v1;
use annulus_text::table::{Table, numbers, or_dash, words};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::consent::{self, Consent};
use crate::context::Context;
use crate::errors::{exit_code, nothing_applied};
use crate::exit;
use crate::output::{Answer, Format};

pub const HELP: &str = "\
After all nodes have been restarted with a new release, the cluster keeps its state machine version, so you can
still go back to the old release. `finish` switches to the new version, which newer features need. Version 3
adds access control, watches and leases. With version 4, idle clients make room in a full writer table.
Version 5 adds scans in transactions, quotas, leader zones and a changeable replication factor. Version 6 adds
balancing by size and load. With version 7, watch history shrinks before a disk is full. With version 8,
request ids are safe across restores and reordered steps. This cannot be undone. New clusters start with the
newest version.

Examples:
  kvctl upgrade status
  kvctl upgrade finish --dry-run
  kvctl upgrade finish --yes";

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often `finish` asks again before it refuses. A node that has just restarted needs a moment to report its version.
const GRACE_POLLS: u32 = 10;
/// The time to find out which binaries the nodes run. A node waits about 1 s for another that does not respond.
const BINARIES_TIMEOUT: Duration = Duration::from_secs(3);
/// The version that all binaries before 0.1.4 report.
const UNNUMBERED: &str = "0.1.0";

#[derive(Debug, Args)]
pub struct Upgrade {
    #[command(subcommand)]
    command: UpgradeCommand,
}

#[derive(Debug, Subcommand)]
enum UpgradeCommand {
    /// Show the cluster's state machine version, each node's release, and which nodes support the newest version
    Status,
    /// Switch to the newest state machine version and wait for all groups; --timeout applies to each request
    Finish(Consent),
}

impl Upgrade {
    /// The flags of `finish`, or `None` for `status`.
    #[must_use]
    pub fn consent(&self) -> Option<&Consent> {
        match &self.command {
            UpgradeCommand::Status => None,
            UpgradeCommand::Finish(consent) => Some(consent),
        }
    }
}

#[derive(Debug, Serialize)]
struct UpgradeView {
    /// Absent if no node is new enough to report the versions.
    version: Option<u32>,
    newest_version: Option<u32>,
    /// Whether all groups have the newest version.
    finished: bool,
    /// Whether `upgrade finish` would be accepted.
    can_finish: bool,
    nodes: Vec<NodeView>,
    pending_groups: Vec<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
}

#[derive(Debug, Default, Serialize)]
struct NodeView {
    node: u32,
    /// The version and commit of the node's binary, if it reported them.
    release: Option<String>,
    commit: Option<String>,
    supported_version: Option<u32>,
    /// `ready`, `too_old` or `unknown`.
    state: &'static str,
}

impl From<&v1::UpgradeStatus> for UpgradeView {
    fn from(status: &v1::UpgradeStatus) -> Self {
        let nodes = status.nodes.iter().map(|&v1::NodeVersion { node, supported_version }| {
            let state = match supported_version {
                Some(version) if version >= status.newest_version => "ready",
                Some(_) => "too_old",
                None => "unknown",
            };
            NodeView { node, supported_version, state, ..NodeView::default() }
        });
        let is_decided = status.version >= status.newest_version;
        Self {
            version: Some(status.version),
            newest_version: Some(status.newest_version),
            finished: is_decided && status.pending_groups.is_empty(),
            can_finish: is_decided || status.check_nodes().is_ok(),
            nodes: nodes.collect(),
            pending_groups: status.pending_groups.clone(),
            dry_run: false,
        }
    }
}

impl UpgradeView {
    fn with_binaries(mut self, reports: &[v1::NodeDiagnostics]) -> Self {
        for view in &mut self.nodes {
            let report =
                reports.iter().find(|it| it.info.as_ref().is_some_and(|it| it.id == view.node));
            view.release = report.map(|it| it.release.clone());
            view.commit = report.map(|it| it.commit.clone()).filter(|it| !it.is_empty());
        }
        self
    }
}

pub async fn upgrade(context: &Context, args: &Upgrade) -> Result<Answer, Error> {
    let Some(consent) = args.consent() else {
        let client = context.connect().await?;
        let reports = async { Ok(binaries(&client, context.budget()).await) };
        let (fetched, reports) = tokio::try_join!(fetch(&client), reports)?;
        let view = match fetched {
            Fetched::Status(status) => UpgradeView::from(&status),
            Fetched::OldRelease(view) => view,
        };
        return Ok(answer(context.format, view, &reports));
    };
    let client = context.connect_for_bulk().await?;
    let mut status = checked_status(&client, context.limit).await.map_err(nothing_applied)?;
    if !consent.dry_run {
        if status.version < status.newest_version {
            let change = format!(
                "upgrade to state machine version {}, which rules out a downgrade",
                status.newest_version
            );
            if !consent::confirm(consent, &change).await? {
                return Ok(consent::declined());
            }
            status = client.admin().finish_upgrade().await?;
        }
        status = wait_for_groups(context, &client, status).await?;
    }
    let view = UpgradeView { dry_run: consent.dry_run, ..UpgradeView::from(&status) };
    Ok(answer(context.format, view, &binaries(&client, context.limit).await))
}

type Reports = Result<Vec<v1::NodeDiagnostics>, Error>;

/// Asks which binaries the nodes run. Nodes that are down or older than 0.1.3 do not report.
async fn binaries(client: &Client, limit: Duration) -> Reports {
    let admin = client.admin().deadline(limit.min(BINARIES_TIMEOUT));
    Ok(admin.diagnostics(false).await?.nodes)
}

/// Formats the view with the nodes' binaries, and says on standard error why any of them are missing.
fn answer(format: Format, view: UpgradeView, reports: &Reports) -> Answer {
    let lacks_commit = |it: &v1::NodeDiagnostics| it.commit.is_empty() && it.release != UNNUMBERED;
    let err = match reports {
        Err(error) => format!("kvctl: the nodes' releases and commits are unknown: {error}\n"),
        Ok(reports) if reports.iter().any(lacks_commit) => {
            "kvctl: a node of 0.1.3 answered, and omits the commits; use the endpoint of a newer node\n".to_owned()
        }
        Ok(_) => String::new(),
    };
    let view = view.with_binaries(reports.as_deref().unwrap_or_default());
    Answer { err, ..Answer::one(format, &view, text) }
}

enum Fetched {
    Status(v1::UpgradeStatus),
    /// No reachable node has the call.
    OldRelease(UpgradeView),
}

/// The manager's leader reports its own newest version. If it still runs an older release, the upgrade would look
/// finished.
fn with_newest_of_nodes(status: v1::UpgradeStatus) -> v1::UpgradeStatus {
    let supported = status.nodes.iter().filter_map(|it| it.supported_version);
    v1::UpgradeStatus { newest_version: supported.fold(status.newest_version, u32::max), ..status }
}

async fn fetch(client: &Client) -> Result<Fetched, Error> {
    // With the routing table, the client can try other nodes if its endpoints are too old.
    let table = client.routes().await?;
    match client.admin().upgrade_status().await {
        Err(Error { kind: ErrorKind::Unimplemented, .. }) => {}
        fetched => return fetched.map(with_newest_of_nodes).map(Fetched::Status),
    }
    let responding = client.status(false).await?.nodes;
    let nodes = table.nodes.iter().map(|info| {
        let node = info.id.0;
        let responds = responding.iter().flat_map(|it| &it.info).any(|it| it.id == node);
        let state = if responds { "too_old" } else { "unknown" };
        NodeView { node, state, ..NodeView::default() }
    });
    Ok(Fetched::OldRelease(UpgradeView {
        version: None,
        newest_version: None,
        finished: false,
        can_finish: false,
        nodes: nodes.collect(),
        pending_groups: Vec::new(),
        dry_run: false,
    }))
}

/// Returns the status if the upgrade can be finished, and otherwise an error that names the nodes in the way.
/// Nodes that have not reported their version are awaited for `limit`.
async fn checked_status(client: &Client, limit: Duration) -> Result<v1::UpgradeStatus, Error> {
    let started = tokio::time::Instant::now();
    let mut polls = 0;
    loop {
        let status = match fetch(client).await? {
            Fetched::Status(status) => status,
            Fetched::OldRelease(view) => {
                let nodes: Vec<_> =
                    view.nodes.iter().map(|it| format!("node {}", it.node)).collect();
                let message = format!("no node runs 0.1.3 or newer; upgrade {}", nodes.join(", "));
                return Err(Error::bad_request("upgrade", message));
            }
        };
        match status.check_nodes() {
            Err(refusal) if status.version < status.newest_version => {
                let mut reported = status.nodes.iter().filter_map(|node| node.supported_version);
                let has_old_node = reported.any(|version| version < status.newest_version);
                if polls >= GRACE_POLLS && (has_old_node || started.elapsed() >= limit) {
                    return Err(refusal.into());
                }
            }
            _ => return Ok(status),
        }
        polls += 1;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits, without a time limit, until every group has the cluster's version.
async fn wait_for_groups(
    context: &Context,
    client: &Client,
    mut status: v1::UpgradeStatus,
) -> Result<v1::UpgradeStatus, Error> {
    let mut shown = String::new();
    while !status.pending_groups.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let progress = match client.admin().upgrade_status().await {
            Ok(latest) => {
                status = latest;
                format!("groups still to upgrade: {}", status.pending_groups.len())
            }
            Err(error) if exit_code(&error) == exit::UNAVAILABLE => error.to_string(),
            Err(error) => return Err(Error::unknown(error.kind)),
        };
        if context.format == Format::Table && !status.pending_groups.is_empty() && progress != shown
        {
            // A closed stderr is no reason to stop waiting.
            let _ = writeln!(std::io::stderr(), "waiting: {progress}");
            shown = progress;
        }
    }
    Ok(status)
}

fn text(view: &UpgradeView) -> String {
    let (version, newest) = (or_dash(view.version), or_dash(view.newest_version));
    let summary = if view.version.is_none() {
        "No node runs 0.1.3 or newer yet.".to_owned()
    } else if view.finished {
        let releases: BTreeSet<_> = view.nodes.iter().map(|node| &node.release).collect();
        let state = if releases.contains(&None) {
            "There is nothing to finish. Some nodes did not report their release."
        } else if releases.len() > 1 {
            "There is nothing to finish, but the nodes run different releases."
        } else {
            "The upgrade is finished."
        };
        format!("The cluster is at state machine version {version}. {state}")
    } else if view.version >= view.newest_version {
        let pending = view.pending_groups.len();
        format!(
            "The cluster is at state machine version {version}. Groups still to upgrade: {pending}."
        )
    } else {
        let next = match (view.can_finish, view.dry_run) {
            (true, true) => format!("It would be upgraded to {newest}; nothing was changed."),
            (true, false) => format!("Run `kvctl upgrade finish` to upgrade it to {newest}."),
            (false, _) => {
                format!("All nodes must be ready for {newest} before `kvctl upgrade finish`.")
            }
        };
        format!("The cluster is at state machine version {version}. {next}")
    };
    let nodes = Table::of(
        &view.nodes,
        [
            (numbers("node"), |it| it.node.to_string()),
            (words("release"), |it| or_dash(it.release.as_deref().map(str::escape_debug))),
            (words("commit"), |it| or_dash(it.commit.as_deref().map(str::escape_debug))),
            (numbers("supports"), |it| or_dash(it.supported_version)),
            (words("state"), |it| it.state.replace('_', " ")),
        ],
    );
    let is_unnumbered = view.nodes.iter().any(|it| it.release.as_deref() == Some(UNNUMBERED));
    let note = if is_unnumbered {
        "\nBinaries before 0.1.4 call themselves 0.1.0 and report no commit.\n"
    } else {
        ""
    };
    format!("{summary}\n\n{nodes}{note}")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn upgrade_is_unfinished_even_if_the_leader_of_the_manager_is_the_old_node() {
        let nodes = [(1, Some(3)), (2, Some(4))]
            .map(|(node, supported_version)| v1::NodeVersion { node, supported_version });
        let (version, nodes) = (3, nodes.into());
        let old = v1::UpgradeStatus { version, newest_version: 3, nodes, ..Default::default() };
        let view = UpgradeView::from(&with_newest_of_nodes(old));
        assert_eq!(
            (view.finished, view.can_finish, view.nodes[0].state),
            (false, false, "too_old")
        );
    }

    #[test]
    fn mixed_cluster_shows_only_what_the_nodes_report() {
        let report = |id, release: &str, commit: &str| v1::NodeDiagnostics {
            info: Some(v1::NodeInfo { id, ..Default::default() }),
            release: release.to_owned(),
            commit: commit.to_owned(),
            ..Default::default()
        };
        let nodes = [1, 2, 3].map(|node| v1::NodeVersion { node, supported_version: Some(3) });
        let status = v1::UpgradeStatus { nodes: nodes.to_vec(), ..Default::default() };
        let reports = [report(2, "0.1.0", ""), report(3, "0.1.4", "abc1234")];
        let view = UpgradeView::from(&status).with_binaries(&reports);
        let shown: Value = view.nodes.iter().map(|it| json!([it.release, it.commit])).collect();
        assert_eq!(shown, json!([[null, null], ["0.1.0", null], ["0.1.4", "abc1234"]]));
        assert!(text(&view).contains("call themselves 0.1.0"));
        assert!(view.finished && text(&view).contains("did not report their release"));
        for (first, summary) in [("0.1.4", "different releases"), ("0.1.5", "upgrade is finished")]
        {
            let all = [report(1, first, ""), report(2, "0.1.5", ""), report(3, "0.1.5", "")];
            assert!(text(&UpgradeView::from(&status).with_binaries(&all)).contains(summary));
        }

        let remark = |reports| answer(Format::Json, UpgradeView::from(&status), &reports).err;
        assert_eq!(remark(Ok(reports.to_vec())), "");
        assert!(remark(Ok(vec![report(3, "0.1.4", "")])).contains("omits the commits"));
        assert!(remark(Err(Error::bad_request("local", "is invalid"))).contains("are unknown"));
    }
}
