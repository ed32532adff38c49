//! `recover`: rebuilds the groups that have lost their majority for good.
//!
//! The command shows the manager's dry run, asks for confirmation, starts the recovery, and repeats the dry run to
//! follow it. The manager does the work, so an interrupted command can simply be run again.
//!
//! The command may reach nodes that the manager cannot, so it checks for itself that no lost node is serving (H8 e).

use std::io::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use annulus_client::lost_nodes::{Action, PROBE_TIMEOUT, RunningNodes, addresses_of, down_nodes};
use annulus_client::{Client, Error, ErrorKind};
use annulus_health::{Cluster, restart_advice};
use annulus_proto::v1;
use annulus_runtime::{Network as _, RealNetwork};
use annulus_text::table::{Table, commas, numbers, words};
use futures_util::future::join_all;
use serde::Serialize;

use crate::consent::{self, Consent};
use crate::context::Context;
use crate::errors::{exit_code, nothing_applied};
use crate::exit;
use crate::output::{Answer, Format};

pub const HELP: &str = "\
Use this only if the data directories of the listed nodes are gone for good, or too many replicas of a group are
corrupt. Each group that has no majority without them is rebuilt from its newest intact replica. Writes that it lacks
are lost, even if they were acknowledged, and a transaction across shards can be left half applied. The lost data
directories are rejected from then on; the nodes may rejoin with empty ones.

If the manager has lost its majority too, first run `annulus init --adopt --force` on a surviving node.
The command waits until the groups serve again; --timeout applies to each request. It is safe to repeat.

Examples:
  kvctl recover --lost 2,3 --dry-run
  kvctl recover --lost 2,3
  kvctl recover               # all nodes are running, but replicas are corrupt";

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The last millisecond of the year 9999. Later times cannot be formatted.
const MAX_TIME_MS: u64 = 253_402_300_799_999;

#[derive(Debug, clap::Args)]
#[group(id = "recover")]
pub struct Args {
    /// The nodes whose data is gone. Each must be stopped, or have rejoined with an empty data directory
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    lost: Vec<u32>,
    /// Recreate shards of which no copy survives. All their keys are lost, and their corrupt copies erased
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Serialize)]
struct RecoverView {
    lost: Vec<u32>,
    /// The groups without a majority, as they were before the recovery.
    groups: Vec<GroupView>,
    /// Whether the recovery also upgrades the state machine version.
    upgrades: bool,
    needs_allow_empty: bool,
    /// Damage that the groups' entries do not show.
    warnings: Vec<&'static str>,
    /// Whether this command completed a recovery.
    recovered: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
}

#[derive(Debug, Serialize)]
struct GroupView {
    group: u64,
    name: String,
    slices: Vec<u32>,
    /// The slices of which no copy survives.
    empty_slices: Vec<u32>,
    /// The slices that may survive only in a copy from before an earlier recovery.
    outdated_slices: Vec<u32>,
    survivors: Vec<u32>,
    last_write_ms: Option<u64>,
}

impl RecoverView {
    fn new(args: &Args, reply: v1::RecoverReply) -> Self {
        let group = |it: v1::LostGroup| GroupView {
            group: it.group,
            name: match it.home {
                0 => it.group.to_string(),
                home => format!("{home}/{}", it.lane),
            },
            slices: it.slices,
            empty_slices: it.empty_slices,
            outdated_slices: it.outdated_slices,
            survivors: it.survivors,
            last_write_ms: Some(it.last_write_ms).filter(|ms| *ms != 0),
        };
        let warnings =
            if reply.groups.is_empty() { Vec::new() } else { vec![HALF_APPLIED, MIRRORED] };
        Self {
            lost: args.lost.clone(),
            groups: reply.groups.into_iter().map(group).collect(),
            upgrades: reply.upgrades,
            needs_allow_empty: reply.needs_allow_empty,
            warnings,
            recovered: false,
            dry_run: args.consent.dry_run,
        }
    }

    /// Completes a sentence about a majority.
    fn without(&self) -> String {
        match &self.lost[..] {
            [] => "without corrupt replicas".to_owned(),
            lost => format!("without nodes {}", ids(lost)),
        }
    }

    /// The question to confirm, which states the loss.
    fn change(&self) -> String {
        let all = match self.empty_shards() {
            0 => String::new(),
            shards => format!(", and of all keys in {shards} of these shards"),
        };
        let (shards, without) = (self.shards(), self.without());
        format!("rebuild {shards} shards {without}, accepting the loss of recent writes{all}")
    }

    fn empty_shards(&self) -> usize {
        self.groups.iter().map(|it| it.empty_slices.len()).sum()
    }

    fn shards(&self) -> usize {
        self.groups.iter().map(|it| it.slices.len()).sum()
    }
}

/// Tells the operator what to do about groups without a majority. `lost` holds the nodes whose replicas are
/// unavailable, and `endpoint` is the client address of a node that responds.
#[must_use]
pub fn advice(lost: &[u32], has_manager: bool, endpoint: &str) -> String {
    let mut lines = vec![
        format!("Groups have no majority within reach, because {} unavailable.", subject(lost)),
        "Check first that those nodes are not serving on the other side of a network partition.".to_owned(),
        "Otherwise the shards accept no writes until the replicas return. If the data is intact, restart the nodes."
            .to_owned(),
        "If it is gone for good, rebuild the groups from the survivors, which may lose recent writes:"
            .to_owned(),
    ];
    if !has_manager {
        lines.push(format!("  {}", adopt_command(endpoint)));
    }
    lines.push(format!("  kvctl recover --lost {} --endpoints {endpoint}", ids(lost)));
    lines.join("\n")
}

fn subject(nodes: &[u32]) -> String {
    match nodes {
        [node] => format!("the replicas on node {node} are"),
        _ => format!("the replicas on nodes {} are", ids(nodes)),
    }
}

/// Formats node ids as the value of `--lost`.
fn ids(nodes: &[u32]) -> String {
    nodes.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
}

fn adopt_command(endpoint: &str) -> String {
    format!("annulus init --adopt --force --endpoints {endpoint}")
}

pub async fn run(context: &Context, args: &Args) -> Result<Answer, Error> {
    let client = context.connect_for_bulk().await?;
    let preview = v1::RecoverRequest {
        header: None,
        lost: args.lost.clone(),
        allow_empty: args.allow_empty,
        dry_run: true,
    };
    let reply = match client.admin().recover(preview.clone()).await {
        Ok(reply) => reply,
        Err(error) => return Err(explain(&client, nothing_applied(error)).await),
    };
    let unidentified =
        check_not_serving(context, &client, &args.lost).await.map_err(nothing_applied)?;
    let has_work = reply.running || !reply.groups.is_empty();
    let mut view = RecoverView::new(args, reply);
    let status = client.status(false).await;
    let cluster = status.as_ref().ok().and_then(|status| Cluster::new(status).ok());
    tell(&restart_warning(cluster.as_ref()));
    let warning = cluster.as_ref().and_then(|cluster| other_losses(cluster, &args.lost));
    if let Some(warning) = warning.as_ref().filter(|_| !has_work) {
        return Err(Error::bad_request("lost", warning.clone()));
    }
    let healing = if has_work { None } else { cluster.as_ref().and_then(still_healing) };
    if let Some(reason) = healing.clone().filter(|_| !args.consent.dry_run && args.lost.is_empty())
    {
        return Err(Error::refused(ErrorKind::NotReady { reason }));
    }
    let mut err =
        warning.or(healing).map(|warning| format!("warning: {warning}\n")).unwrap_or_default();
    err.push_str(&unidentified);
    if args.consent.dry_run || !has_work {
        return Ok(Answer { err, ..Answer::one(context.format, &view, preview_text) });
    }
    tell(&err);
    if context.format == Format::Table || !args.consent.yes {
        tell(&consequences(&view));
    }
    if view.needs_allow_empty {
        return Err(Error::bad_request("allow_empty", NO_COPY));
    }
    if !consent::confirm(&args.consent, &view.change()).await? {
        return Ok(consent::declined());
    }
    if !args.consent.yes {
        // A node may have started while the prompt was waiting.
        tell(&check_not_serving(context, &client, &args.lost).await.map_err(nothing_applied)?);
    }
    client.admin().recover(v1::RecoverRequest { dry_run: false, ..preview.clone() }).await?;
    follow(context, &client, &preview).await?;
    view.recovered = true;
    let refill = if args.allow_empty { REFILL } else { "" };
    Ok(Answer::one(context.format, &view, |view| {
        format!(
            "Recovered {} shards. Each has one up-to-date copy until the manager has added replicas: start more \
                nodes if needed, and run `kvctl moves --wait`.\n{refill}",
            view.shards()
        )
    }))
}

/// Fails if the recovery would remove a node that is serving. Returns warnings about processes that might be one.
async fn check_not_serving(
    context: &Context,
    client: &Client,
    lost: &[u32],
) -> Result<String, Error> {
    if lost.is_empty() {
        return Ok(String::new());
    }
    let table = v1::RoutingTable::from(&*Box::pin(client.routes()).await?);
    let mut addresses = addresses_of(&table.nodes, lost);
    // An endpoint may lead to a node whose advertised address is out of reach or outdated.
    addresses.extend(context.endpoints.iter().cloned());
    let builder = context.builder().await?;
    // A slow lookup must not make a serving node look silent.
    join_all(addresses.iter().map(|address| RealNetwork.look_up(address))).await;
    let (mut running, status) = tokio::join!(
        RunningNodes::probe(&builder, &table.cluster_id, addresses, PROBE_TIMEOUT),
        Box::pin(client.status(false)),
    );
    if let Ok(status) = status {
        running.add_collected(&status);
    }
    let overview = client.admin().overview().await?;
    running.check(Action::Recovery, &down_nodes(&overview, lost))?;
    Ok(running.warnings())
}

/// Warns if a restart may be enough, or if that is unknown. The text is empty otherwise.
fn restart_warning(cluster: Option<&Cluster<'_>>) -> String {
    let Some(cluster) = cluster else { return NO_STATUS.to_owned() };
    let Some(restart) = restart_advice(cluster) else { return String::new() };
    format!("warning: a recovery may be unnecessary. {restart}\n")
}

/// Describes the nodes beyond `lost` without which groups have no majority now.
fn other_losses(cluster: &Cluster<'_>, lost: &[u32]) -> Option<String> {
    let mut nodes = cluster.lost_majority()?.nodes;
    nodes.retain(|node| !lost.contains(node));
    (!nodes.is_empty()).then(|| {
        format!("{} unavailable too; bring them back, or add them to --lost", subject(&nodes))
    })
}

/// Describes the groups that have lost half of their copies, but that the manager has not given up on.
fn still_healing(cluster: &Cluster<'_>) -> Option<String> {
    let count = cluster.mostly_corrupt_groups().len();
    (count > 0).then(|| {
        format!(
            "{count} groups have too few intact replicas, but may still repair themselves; if `kvctl doctor` \
                reports them after a minute, run this again"
        )
    })
}

const NO_STATUS: &str = "warning: the cluster's status is unavailable, so other nodes may be lost too, or a restart \
    may be enough; check with `kvctl doctor`\n";
const HALF_APPLIED: &str = "Transactions across shards can be left half applied, also in shards that kept their \
    majority. Check the data that they wrote, or restore a backup.";
/// A mirror and a backup log only read their source, so the cluster cannot tell whether it has one.
const MIRRORED: &str = "If a mirror reads this cluster, or it has a standby or a backup log, they may have the lost \
    writes, so consider a failover or `kvctl restore DEST --at latest` instead. A recovery stops every mirror that \
    reads or writes these shards, and every standby of this cluster. If this cluster is itself a standby, it can no \
    longer follow or be promoted.";
const REFILL: &str = "To get lost keys back from a backup, run `kvctl restore DEST --missing`.\n";
const NO_COPY: &str = "some shards have no surviving copy: bring back one of their nodes, or pass --allow-empty to \
    recreate them without their keys";

/// Adds the remedy to an error that a missing manager caused.
async fn explain(client: &Client, error: Error) -> Error {
    if exit_code(&error) != exit::UNAVAILABLE {
        return error;
    }
    let Ok(status) = client.status(false).await else { return error };
    let Ok(cluster) = Cluster::new(&status) else { return error };
    tell(&restart_warning(Some(&cluster)));
    if !cluster.may_have_lost_manager() {
        return error;
    }
    let Some(survivor) = status.nodes.iter().flat_map(|node| &node.info).next() else {
        return error;
    };
    let reason = format!(
        "the manager has no leader within reach; if `kvctl status` confirms that its majority is lost too, \
            first run `{}`",
        adopt_command(&survivor.addr)
    );
    Error::refused(ErrorKind::NotReady { reason })
}

/// Waits, without a time limit, until the recovery has finished.
async fn follow(
    context: &Context,
    client: &Client,
    preview: &v1::RecoverRequest,
) -> Result<(), Error> {
    let mut shown = String::new();
    loop {
        let progress = match client.admin().recover(preview.clone()).await {
            Ok(reply) if reply.needs_allow_empty => {
                return Err(Error::unknown(Error::bad_request("allow_empty", NO_COPY).kind));
            }
            Ok(reply) if reply.running => format!("waiting for {}", reply.waiting),
            Ok(reply) if reply.groups.is_empty() => return Ok(()),
            Ok(_) => {
                let reason = "some groups still have no majority; run the command again".to_owned();
                return Err(Error::unknown(ErrorKind::NotReady { reason }));
            }
            Err(error) if exit_code(&error) == exit::UNAVAILABLE => format!("waiting: {error}"),
            Err(error) => return Err(Error::unknown(error.kind)),
        };
        if context.format == Format::Table && progress != shown {
            tell(&format!("{progress}\n"));
            shown = progress;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn tell(text: &str) {
    // A closed stderr is no reason to stop.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

fn preview_text(view: &RecoverView) -> String {
    if view.groups.is_empty() {
        return format!("Every group has a majority {}. Nothing was changed.\n", view.without());
    }
    format!("{}Nothing was changed.\n", consequences(view))
}

/// Lists the groups, and states what may be lost.
fn consequences(view: &RecoverView) -> String {
    let table = Table::of(
        &view.groups,
        [
            (words("group"), |it| it.name.clone()),
            (numbers("shards"), |it| it.slices.len().to_string()),
            (numbers("without copy"), |it| it.empty_slices.len().to_string()),
            (words("survivors"), |it| commas(&it.survivors)),
            (words("last surviving write"), |it| {
                it.last_write_ms.map_or_else(|| "unknown".to_owned(), format_time)
            }),
        ],
    );
    let mut text = format!(
        "These groups have no majority {}:\n\n{table}\n\
            Later writes to these shards are lost, even if they were acknowledged, and sessions do not notice.\n",
        view.without()
    );
    if !view.lost.is_empty() {
        text += "Never start the lost data directories again: together they could still serve clients.\n";
    }
    text.extend(view.warnings.iter().flat_map(|warning| [warning, "\n"]));
    let empty = view.empty_shards();
    if empty > 0 {
        text +=
            &format!("All keys of {empty} shards are lost. Recreating them needs --allow-empty.\n");
    }
    text += "Any corrupt copies are erased, even if they are the newest. Save their readable keys first, with \
        `annulus debug salvage`.\n";
    let outdated: usize = view.groups.iter().map(|it| it.outdated_slices.len()).sum();
    if outdated > 0 {
        text += &format!(
            "{outdated} shards may survive only in a copy from before an earlier recovery. All writes to them since \
                that recovery may be lost, and deleted keys may return.\n"
        );
    }
    if view.upgrades {
        text +=
            "The cluster gets state machine version 3, which rules out a downgrade below 0.1.3.\n";
    }
    text
}

fn format_time(wall_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(wall_ms.min(MAX_TIME_MS));
    humantime::format_rfc3339_seconds(time).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_starts_with_an_adoption_only_without_a_manager() {
        let recover = "\n  kvctl recover --lost 2,3 --endpoints a:1";
        let with = advice(&[2, 3], true, "a:1");
        assert!(with.ends_with(recover) && !with.contains("adopt"), "{with}");
        let without = advice(&[2, 3], false, "a:1");
        let both = format!("\n  annulus init --adopt --force --endpoints a:1{recover}");
        assert!(without.ends_with(&both), "{without}");
    }

    #[test]
    fn checks_that_lack_a_status_are_not_skipped_in_silence() {
        assert!(restart_warning(None).starts_with("warning: the cluster's status is unavailable"));
    }

    #[test]
    fn preview_states_what_is_lost() {
        let consent = Consent { dry_run: true, yes: false };
        let args = Args { lost: vec![2, 3], allow_empty: false, consent };
        let group = v1::LostGroup {
            group: 77,
            home: 2,
            lane: 1,
            slices: vec![4, 5],
            empty_slices: vec![5],
            outdated_slices: vec![4],
            survivors: vec![1],
            last_write_ms: 1_700_000_000_000,
        };
        let idle = v1::LostGroup::default();
        let reply =
            v1::RecoverReply { groups: vec![group, idle], upgrades: true, ..Default::default() };
        let text = preview_text(&RecoverView::new(&args, reply));
        for part in
            ["2/1", "2023-11-14T22:13:20Z", "unknown", "acknowledged", "--allow-empty", "downgrade"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(text.contains("half applied") && text.contains("If a mirror reads"), "{text}");
        assert!(text.contains("1 shards may survive only in a copy from before"), "{text}");
        let text = preview_text(&RecoverView::new(&args, v1::RecoverReply::default()));
        assert!(text.starts_with("Every group has a majority"), "{text}");
    }
}
