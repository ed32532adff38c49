//! The steps that the admin commands share: reaching the manager, submitting a change and printing its decisions.

use std::time::Duration;

use annulus_client::{Admin, Client, Error, ErrorKind};
use annulus_proto::v1;
use annulus_text::names::GroupNames;
use serde::Serialize;

use crate::commands::change::AdminChange;
use crate::commands::plan::{DecisionView, decisions_lines};
use crate::commands::{shortages, slow_nodes};
use crate::consent::{self, Consent};
use crate::context::Context;
use crate::output::{Answer, Format};

/// How long a command waits to learn whether the moves that it has caused fit on the disks.
const PLAN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize)]
struct ChangeView {
    /// A description of the requested change.
    asked: String,
    dry_run: bool,
    /// The id of the resulting plan or move.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
    decisions: Vec<DecisionView>,
}

pub async fn admin(context: &Context) -> Result<Admin, Error> {
    Ok(admin_of(context, &context.connect().await?))
}

pub fn admin_of(context: &Context, client: &Client) -> Admin {
    client.admin().deadline(context.budget())
}

/// The group names for table output. Groups are shown by id if no node returns the routing table in time.
pub async fn names(context: &Context, client: &Client) -> GroupNames {
    if context.format == Format::Table
        && let Ok(Ok(table)) = tokio::time::timeout(context.budget() / 2, client.routes()).await
    {
        return GroupNames::of(&table);
    }
    GroupNames::default()
}

/// Submits a change. In a dry run, the manager only reports what it would decide.
pub async fn submit_change(
    context: &Context,
    change: &AdminChange,
    consent: &Consent,
) -> Result<Answer, Error> {
    submit_change_with(context, &context.connect().await?, change, consent).await
}

pub async fn submit_change_with(
    context: &Context,
    client: &Client,
    change: &AdminChange,
    consent: &Consent,
) -> Result<Answer, Error> {
    let names = names(context, client).await;
    let budget = if consent.dry_run { context.budget() } else { context.mutation_budget() };
    let admin = client.admin().deadline(budget);
    let warning = async {
        // The user has read it before the prompt.
        if consent.needs_prompt() {
            return None;
        }
        slow_nodes::warning_for(client, budget, change).await
    };
    let submitted = change.submit(client, &admin, consent.dry_run);
    let (reply, warning) = tokio::join!(Box::pin(submitted), Box::pin(warning));
    let reply = reply.map_err(|mut error| {
        if let ErrorKind::BadRequest { message, .. } = &mut error.kind {
            *message = names.shorten(message);
        }
        error
    })?;
    let mut answer = change_answer(context.format, change, consent.dry_run, &reply, &names);
    answer.err += &consent::warn(warning.as_slice());
    if change.moves_replicas() && !consent.dry_run {
        // The change is stored, so a failure of this request must not fail the command.
        let admin = client.admin().deadline(PLAN_TIMEOUT.min(context.budget() / 2));
        if let Ok(plan) = admin.plan_rebalance().await {
            answer.err += &shortages::text(&plan.shortages);
        }
    }
    Ok(answer)
}

fn change_answer(
    format: Format,
    change: &AdminChange,
    dry_run: bool,
    reply: &v1::ChangeReply,
    names: &GroupNames,
) -> Answer {
    let view = ChangeView {
        asked: change.to_string(),
        dry_run,
        id: (reply.id != 0).then_some(reply.id),
        decisions: reply.decisions.iter().map(DecisionView::from).collect(),
    };
    Answer::one(format, &view, |view| {
        let head = if view.dry_run { "would " } else { "done: " };
        let id = view.id.map(|id| format!(" ({id})")).unwrap_or_default();
        format!("{head}{}{id}\n{}", view.asked, decisions_lines(&view.decisions, names))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn reply() -> v1::ChangeReply {
        let decision = v1::Decision {
            at_ms: 9,
            what: "node 2 drains".to_owned(),
            why: "an operator asked".to_owned(),
            node: 2,
            ..Default::default()
        };
        v1::ChangeReply { id: 0, decisions: vec![decision] }
    }

    #[test]
    fn dry_run_reports_what_would_be_done() {
        let change = AdminChange::Cancel(3);
        let printed = |format, dry_run| {
            change_answer(format, &change, dry_run, &reply(), &GroupNames::default()).out
        };
        let text = |dry_run| String::from_utf8(printed(Format::Table, dry_run)).unwrap();
        assert_eq!(text(true), "would cancel move 3\nnode 2 drains: an operator asked\n");
        assert_eq!(text(false), "done: cancel move 3\nnode 2 drains: an operator asked\n");
        let view: Value = serde_json::from_slice(&printed(Format::Json, true)).unwrap();
        assert_eq!(
            view,
            json!({
                "asked": "cancel move 3",
                "dry_run": true,
                "decisions": [{
                    "at_ms": 9, "what": "node 2 drains", "why": "an operator asked", "node": 2,
                }],
            })
        );
    }
}
