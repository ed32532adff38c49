//! A warmed-up client, so that measurements exclude opening connections and writers (client sessions).

use annulus_client::Client;
use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;

use super::{Cluster, READY};

impl Cluster {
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
