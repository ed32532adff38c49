//! Warns of maintenance that would leave a group depending on a slow node.
//!
//! A warning never changes a command's result, not even if the cluster does not answer in time.

use std::fmt::Display;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind};
use annulus_health::{Cluster, SlowNodes};
use annulus_proto::v1::node_change::Change;
use tokio::time::timeout;

use crate::commands::change::AdminChange;
use crate::consent;
use crate::context::Context;

/// A node waits about 1 s for another that does not respond.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the warning of `rule`, or says why it could not be applied. Takes at most half of `budget`.
pub async fn check(
    client: &Client,
    budget: Duration,
    rule: impl FnOnce(&SlowNodes, &Cluster<'_>) -> Option<String>,
) -> Option<String> {
    let admin = client.admin();
    let checking = async {
        let (status, measured) = tokio::try_join!(client.status(false), admin.diagnostics(false))?;
        let cluster = Cluster::new(&status)?;
        let warning = rule(&SlowNodes::of(&measured.nodes), &cluster);
        Ok(warning.or_else(|| SlowNodes::unchecked(&measured.nodes, &cluster).map(unchecked)))
    };
    or_unchecked(timeout(TIMEOUT.min(budget / 2), Box::pin(checking)).await.ok())
}

/// `None` stands for a timeout.
fn or_unchecked(outcome: Option<Result<Option<String>, Error>>) -> Option<String> {
    let why = match outcome {
        Some(Ok(warning)) => return warning,
        Some(Err(error)) => error.to_string(),
        None => "the cluster did not answer in time".to_owned(),
    };
    Some(unchecked(why))
}

fn unchecked(why: impl Display) -> String {
    format!("slow nodes were not checked: {why}")
}

/// Prints the warning for a change that the user is about to confirm.
pub async fn warn_before_prompt(context: &Context, change: &AdminChange) -> Result<(), Error> {
    if let AdminChange::Node(_, Change::Draining(true))
    | AdminChange::Leader(..)
    | AdminChange::Balance = change
    {
        // Unreadable credentials end the command here, because a pipe cannot be read again.
        context.builder().await?;
        let warning = match context.connect().await {
            Ok(client) => warning_for(&client, context.limit, change).await,
            // The change itself would fail for the same reason.
            Err(error) if matches!(error.kind, ErrorKind::BadRequest { .. }) => return Err(error),
            Err(error) => Some(unchecked(error)),
        };
        // Without a terminal there is no prompt either.
        let _ = consent::warn(warning.as_slice());
    }
    Ok(())
}

/// A removal needs no warning, because only a node without replicas can be removed.
pub async fn warning_for(
    client: &Client,
    budget: Duration,
    change: &AdminChange,
) -> Option<String> {
    match *change {
        AdminChange::Node(node, Change::Draining(true)) => {
            let rule = |slow: &SlowNodes, cluster: &Cluster<'_>| {
                let warning = slow.majority_warning(cluster, &[node])?;
                Some(format!(
                    "do not stop node {node} before the drain ends. Until then, {warning}"
                ))
            };
            check(client, budget, rule).await
        }
        AdminChange::Leader(_, node) => {
            let rule = |slow: &SlowNodes, _: &Cluster<'_>| {
                Some(format!(
                    "a slow leader delays all requests to its group. {}",
                    slow.cause(node)?
                ))
            };
            check(client, budget, rule).await
        }
        AdminChange::Balance => check(client, budget, |slow, _| slow.balance_warning()).await,
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_that_could_not_run_is_a_warning() {
        assert_eq!(or_unchecked(Some(Ok(None))), None);
        for outcome in [None, Some(Err(Error::bad_request("node", "unknown")))] {
            assert!(or_unchecked(outcome).unwrap().starts_with("slow nodes were not checked"));
        }
    }
}
