//! Probes write one key per group continuously, to measure how long a leader change blocks writes.
//!
//! Their failures count like any other request's (see [`super`]), and their final values are checked like registers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_client::{Client, RoutingTable};
use anyhow::{Context, Result};
use parking_lot::Mutex;

use super::{DEADLINE, Register, Shared, Verdict};
use crate::cluster::{Cluster, READY};

/// A client that continuously writes one key.
#[derive(Clone)]
pub(super) struct Probe {
    client: Client,
    key: String,
    group: u64,
    register: Arc<Mutex<Register>>,
    shared: Arc<Shared>,
}

impl Probe {
    /// Creates one probe per group and writes its key once. Fails if no key is found for a group.
    pub(super) async fn for_each_group(
        cluster: &Cluster,
        table: &RoutingTable,
        shared: &Arc<Shared>,
    ) -> Result<Vec<Self>> {
        let mut probes = Vec::new();
        for group in &table.groups {
            let group = group.id.0;
            let key = table
                .key_in("probe", |shard| shard.group.0 == group)
                .with_context(|| format!("found no key in group {group}"))?;
            let client = cluster.client().await?;
            let mut register = Register::default();
            let number = register.begin();
            let put = client.put(key.clone(), number.to_string()).deadline(READY).await;
            put.context("the first write to a probe key failed")?;
            register.acknowledged(number);
            let (register, shared) = (Arc::new(Mutex::new(register)), Arc::clone(shared));
            probes.push(Self { client, key, group, register, shared });
        }
        Ok(probes)
    }

    pub(super) async fn run(self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let number = self.register.lock().begin();
            let sent_us = self.shared.env.clock.monotonic_us();
            let put = self.client.put(self.key.clone(), number.to_string());
            let written = put.deadline(DEADLINE).await;
            let at_us = self.shared.record_response(sent_us);
            match written {
                Ok(written) => {
                    let ack = super::ack_of(&written.receipt, sent_us, at_us);
                    self.shared.probed.lock().acknowledged(self.group, ack);
                    self.register.lock().acknowledged(number);
                }
                Err(error) => {
                    if self.shared.failed("a probe write", &error) {
                        self.register.lock().record_unknown(number);
                    }
                }
            }
        }
    }

    /// Reads back and checks the probe's key.
    pub(super) async fn read_back(&self, reader: &Client) -> Result<()> {
        let found = reader.get(self.key.clone()).deadline(READY).await?;
        let text = found.value.as_deref().map(|value| std::str::from_utf8(value).ok());
        let verdict = match text.map(|text| text.and_then(|text| text.parse().ok())) {
            None => self.register.lock().check(None),
            Some(Some(number)) => self.register.lock().check(Some(number)),
            Some(None) => Verdict::Wrong,
        };
        let describe = || format!("{} during the read-back", self.key);
        self.shared.anomalies.lock().note(verdict, describe);
        Ok(())
    }
}
