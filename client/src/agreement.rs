//! Chooses the cluster behind a list of addresses. Not part of the stable API.
//!
//! An outdated DNS record or a reused IP address can lead to a node of another cluster. A program therefore asks every
//! address, and attaches only if all that name a cluster name the same one. Addresses that are down or belong to no
//! cluster have no say.
//!
//! Invariant: a client never changes its cluster. Every later request names it, and other clusters refuse those.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_proto::convert::cluster_of;
use annulus_proto::v1;
use annulus_types::{ClusterId, ErrorKind};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::channels::{Destination, Limits};
use crate::client::send_routes;
use crate::poll::SECOND_ANSWER_WAIT;
pub use crate::poll::{DOUBT_PERIOD, disagreement};
use crate::retry::Failure;
use crate::{Builder, Client, Error};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The replies of a list of endpoints.
#[derive(Debug, Default)]
pub struct Survey {
    /// The endpoints that belong to a cluster.
    pub members: Vec<(String, ClusterId)>,
    /// The endpoints whose nodes know of no cluster.
    pub unassigned: Vec<String>,
}

impl Survey {
    /// Asks each endpoint of `builder` once, and waits for slow lookups.
    ///
    /// # Errors
    /// Fails if the builder's settings are invalid.
    pub async fn take(builder: Builder) -> Result<Self, Error> {
        let client = builder.connect_lazily()?;
        let mut endpoints: BTreeSet<String> = client.endpoints().into_iter().collect();
        if let [name] = &client.endpoints()[..]
            && let records = client.channels().look_up(name).await
            && !records.is_empty()
        {
            endpoints = records.into_iter().collect();
        }
        let replies =
            join_all(endpoints.iter().map(|addr| Box::pin(table_at(&client, addr)))).await;
        let mut survey = Self::default();
        for (addr, reply) in endpoints.into_iter().zip(replies) {
            match reply {
                Ok(table) => {
                    if let Ok(cluster) = cluster_of(&table.cluster_id) {
                        survey.members.push((addr, cluster));
                    }
                }
                // A member that is starting asks for a retry.
                Err(Failure::Reported(error))
                    if matches!(error.kind, ErrorKind::NotReady { .. })
                        && error.retry_after_ms == 0 =>
                {
                    survey.unassigned.push(addr);
                }
                Err(_) => {}
            }
        }
        Ok(survey)
    }

    /// See [`disagreement`].
    #[must_use]
    pub fn disagreement(&self) -> Option<String> {
        let members = self.members.iter().map(|(addr, cluster)| (addr.as_str(), *cluster));
        disagreement(&members.collect::<Vec<_>>())
    }
}

async fn table_at(client: &Client, addr: &str) -> Result<v1::RoutingTable, Failure> {
    client.env().network.look_up(addr).await;
    let limits = Limits::new(SECOND_ANSWER_WAIT, SECOND_ANSWER_WAIT).patient();
    let send = |channel, limits| send_routes(channel, v1::RequestHeader::default(), limits);
    client.channels().call(Destination::unchecked(addr), 0, limits, send).await
}

/// Connects a long-running program. It keeps trying while the endpoints disagree, and passes each new reason to
/// `on_wait`.
///
/// # Errors
/// See [`Builder::connect`].
pub async fn connect_when_agreed(
    builder: Builder,
    on_wait: impl Fn(&str),
) -> Result<Client, Error> {
    let (builder, mut shown) = (builder.long_running(), None);
    loop {
        let client = builder.clone().connect_lazily()?;
        let Err(error) = Box::pin(client.first_contact()).await else { return Ok(client) };
        let Some(reason) = client.last_disagreement() else { return Err(error.into()) };
        if shown.as_ref() != Some(&reason) {
            on_wait(&reason);
            shown = Some(reason);
        }
        sleep(RETRY_INTERVAL).await;
    }
}
