//! Connects clients to a test cluster.

use std::sync::Arc;

use annulus_client::Client;
use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;

use super::{Cluster, READY};
use crate::network::FaultyNetwork;

impl Cluster {
    /// Connects a client that has the addresses of all nodes. Retries for up to [`READY`].
    pub async fn client(&self) -> Result<Client> {
        let mut builder = Client::builder().endpoints(self.endpoints());
        if let Some(tls) = &self.layout.client_tls {
            builder = builder.tls(tls.clone());
        }
        // Some nodes may be down. The client needs only one that responds.
        let deadline = tokio::time::Instant::now() + READY;
        let mut last = builder.clone().connect().await;
        while let Err(error) = &last {
            ensure!(tokio::time::Instant::now() < deadline, "no node responds: {error}");
            last = builder.clone().connect().await;
        }
        last.context("connecting")
    }

    /// Connects `count` clients, each with its own connections.
    pub(crate) async fn clients(&self, count: u64) -> Result<Vec<Client>> {
        let mut clients = Vec::new();
        for _ in 0..count {
            clients.push(self.client().await?);
        }
        Ok(clients)
    }

    /// Connects a client whose connections go through `network`.
    pub(crate) async fn client_over(&self, network: &Arc<FaultyNetwork>) -> Result<Client> {
        let builder = Client::builder().endpoints(self.endpoints()).network(network.clone());
        builder.connect().await.context("connecting")
    }

    /// Like [`Cluster::client`], but the client is already connected to every leader and has an open writer (client
    /// session) in every shard. Warming up puts one key, `warm-N`, into each shard.
    pub async fn warm_client(&self) -> Result<Client> {
        let client = self.client().await?;
        let table = client.routes().await?;
        let keys = table.key_in_each_shard("warm");
        ensure!(!keys.is_empty(), "the routing table is empty");
        let writes = keys.into_iter().map(|key| {
            let put = client.put(key, "").deadline(READY);
            async move { put.await }
        });
        try_join_all(writes).await.context("cannot write a warm-up key to every shard")?;
        Ok(client)
    }
}
