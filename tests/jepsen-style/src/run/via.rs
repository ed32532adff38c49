//! The ways in which the clients of a run reach the cluster.
//!
//! Client n lists the endpoints from the n-th on, so clients that stay with one endpoint start at different nodes. The
//! setup, the probes and the final reads always use a Rust client with a routing table.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Builder, Client};
use anyhow::{Context as _, Result};
use futures_util::future::{join_all, try_join_all};
use serde_json::{Map, Value, json};
use tokio::sync::{Mutex, mpsc};

use super::options::Options;
use crate::python::{Failures, Interpreter, Object};

/// Ends the wait for a Python process that has failed. The others close within 3 s.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub enum Via {
    /// The Rust client, which sends each call to the node that serves it.
    Routed,
    /// The Rust client without a routing table, which calls one node as stock stubs do.
    Forwarded,
    /// The Python package. Even clients use its blocking API, and odd ones asyncio. Every second pair only forwards.
    Python(Interpreter),
    /// The `redis` crate. Even clients call one gateway, and odd ones another. Only for a local cluster.
    Redis,
    /// The nodes' HTTP API. Only for a local cluster. Sending no request ids plants a bug, which checkers must find.
    Http { sends_ids: bool },
}

impl fmt::Display for Via {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Routed => f.write_str("routed: the Rust client"),
            Self::Forwarded => f.write_str("forwarded: the Rust client without a routing table"),
            Self::Python(Interpreter { program, version }) => {
                write!(f, "python: annulus {version} in {}", program.display())
            }
            Self::Redis => f.write_str("redis: two gateways"),
            Self::Http { .. } => f.write_str("http: the HTTP API"),
        }
    }
}

/// The TLS settings and credentials, in the forms of both client libraries.
#[derive(Clone)]
pub struct Credentials {
    pub builder: Builder,
    /// Keyword arguments of `annulus.connect`.
    pub python: Map<String, Value>,
}

impl Default for Credentials {
    fn default() -> Self {
        Self { builder: Client::builder(), python: Map::new() }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The arguments for Python may include a token.
        f.debug_struct("Credentials").field("builder", &self.builder).finish_non_exhaustive()
    }
}

/// The clients that run the workloads.
pub(super) struct Callers {
    /// The Rust client of each, and the Python client that makes the calls instead.
    pub(super) clients: Vec<(Client, Option<Arc<Object>>)>,
    pub(super) failures: Failures,
    failed: Mutex<mpsc::Receiver<anyhow::Error>>,
}

impl Callers {
    pub(super) async fn connect(
        options: &Options,
        endpoints: &[String],
        credentials: &Credentials,
        own: &Client,
    ) -> Result<Self> {
        let (failures, failed) = mpsc::channel(1);
        let failures = &failures;
        let connect = |number: usize| async move {
            let mut endpoints = endpoints.to_vec();
            let first = number % endpoints.len();
            endpoints.rotate_left(first);
            let builder = credentials.builder.clone().endpoints(&endpoints);
            let builder = match &options.via {
                Via::Routed => builder,
                Via::Forwarded => builder.forwarding(),
                Via::Redis | Via::Http { .. } => return Ok((own.clone(), None)),
                Via::Python(python) => {
                    let mut arguments = Value::Object(credentials.python.clone());
                    arguments["endpoints"] = json!(endpoints);
                    arguments["timeout"] = json!(options.shape.deadline.as_secs_f64());
                    arguments["forwarding"] = json!(number % 4 >= 2);
                    let module = python.spawn(number % 2 == 1, failures)?;
                    let client = module.open("connect", arguments).await?;
                    return Ok((own.clone(), Some(Arc::new(client))));
                }
            };
            anyhow::Ok((Box::pin(builder.connect()).await?, None))
        };
        let connecting = try_join_all((0..usize::try_from(options.shape.clients)?).map(connect));
        let mut callers =
            Self { clients: Vec::new(), failures: failures.clone(), failed: Mutex::new(failed) };
        callers.clients = callers.guard(connecting).await.context("cannot connect the clients")?;
        Ok(callers)
    }

    /// Runs `work`, unless a Python process, a gateway or an HTTP client fails first.
    pub(super) async fn guard<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            result = work => result,
            Some(error) = async { self.failed.lock().await.recv().await } => {
                Err(error.context("a client failed"))
            }
        }
    }

    /// Closes the clients' writers, as far as the cluster answers. Writers that stay open expire.
    pub(super) async fn close(&self) {
        let closing = self.clients.iter().map(|(client, python)| async move {
            match python {
                Some(python) => {
                    let closing = python.ask::<()>("close");
                    drop(tokio::time::timeout(CLOSE_TIMEOUT, closing).await);
                }
                None => Box::pin(client.close()).await,
            }
        });
        join_all(closing).await;
    }
}
