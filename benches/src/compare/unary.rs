//! Sends one gRPC call per operation, without retries, either to the leader or to a node that forwards it. It also
//! drives the `echo` baseline.

use std::sync::Arc;

use annulus_client::Error;
use annulus_load::{Failure, Found, Target};
use annulus_proto::convert::error_of;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::{GetRequest, PutRequest};
use anyhow::Result;
use bytes::Bytes;
use tonic::Status;
use tonic::transport::Channel;

use crate::routes::{Routes, connect};

#[derive(Clone)]
pub struct Unary<const KEEPS_VALUES: bool> {
    routes: Arc<Routes>,
    connections: Arc<Vec<KvClient<Channel>>>,
    /// Added to the leader's index to choose the node to call: 0 for the leader, 1 for a node that must forward.
    leader_offset: usize,
}

impl<const KEEPS_VALUES: bool> Unary<KEEPS_VALUES> {
    pub async fn open(routes: &Routes) -> Result<Self> {
        let mut connections = Vec::new();
        for addr in &routes.addrs {
            connections.push(KvClient::new(connect(addr).await?));
        }
        Ok(Self {
            routes: Arc::new(routes.clone()),
            connections: Arc::new(connections),
            leader_offset: 0,
        })
    }

    /// Returns a copy that always calls a non-leader.
    pub fn forwarded(&self) -> Self {
        Self { leader_offset: 1, ..self.clone() }
    }

    fn connection(&self, key: &[u8]) -> KvClient<Channel> {
        let index = (self.routes.index_of(key) + self.leader_offset) % self.connections.len();
        self.connections[index].clone()
    }
}

fn failure(status: Status) -> Failure {
    Error::from(error_of(&status)).into()
}

impl<const VALUES: bool> Target for Unary<VALUES> {
    const KEEPS_VALUES: bool = VALUES;

    async fn read(&self, key: Bytes) -> Result<Found, Failure> {
        let mut kv = self.connection(&key);
        let reply = kv.get(GetRequest { header: None, key }).await.map_err(failure)?.into_inner();
        Ok(Found { value: reply.found.then_some(reply.value), version: Some(reply.version) })
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
        let mut kv = self.connection(&key);
        let request = PutRequest { key, value, ..PutRequest::default() };
        Ok(Some(kv.put(request).await.map_err(failure)?.into_inner().version))
    }
}
