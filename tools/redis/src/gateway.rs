//! What all connections share, above all the clients of the cluster: an anonymous one, and one per token.

use std::collections::HashMap;
use std::sync::Arc;

use annulus_client::{Builder, Client, ClientTls, Error, ErrorKind};
use annulus_runtime::{Env, OnEnd};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::late::LateWrites;
use crate::limits::TOKENS;
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::optimistic::Executor;
use crate::reply::{Outcome, failure};
use crate::script::Scripts;

const NO_AUTH: &str = "NOAUTH Authentication required.";
const WRONG_PASS: &str = "WRONGPASS invalid username-password pair or user is disabled.";
/// Each first use of a token connects to the cluster.
const MAX_CONCURRENT_LOGINS: usize = 8;

#[derive(Debug)]
pub struct Gateway {
    pub env: Env,
    pub metrics: Metrics,
    pub memory: Arc<Memory>,
    pub scripts: Arc<Scripts>,
    pub late_writes: Arc<LateWrites>,
    builder: Builder,
    has_tls: bool,
    anonymous: Arc<Executor>,
    /// Guards what the gateway does itself, such as running scripts; the nodes guard the data.
    /// `None` until a node responds.
    requires_auth: Mutex<Option<bool>>,
    by_token: Mutex<HashMap<String, Arc<Executor>>>,
    logins: Semaphore,
}

impl Gateway {
    pub fn new(
        env: Env,
        metrics: Metrics,
        memory_bytes: usize,
        endpoints: Vec<String>,
        tls: Option<ClientTls>,
    ) -> Result<Self, Error> {
        // The client of a later login must not follow an endpoint to another cluster.
        let plain = Client::builder().endpoints(endpoints).same_cluster().long_running();
        let has_tls = tls.is_some();
        let builder = tls.into_iter().fold(plain, Builder::tls);
        let client = builder.clone().connect_lazily()?;
        let scripts = Scripts::new(env.clone())
            .map_err(|error| Error::refused(ErrorKind::NotReady { reason: error.to_string() }))?;
        let scripts = Arc::new(scripts);
        Ok(Self {
            anonymous: Arc::new(Executor::new(
                client,
                env.clone(),
                Arc::clone(&scripts),
                metrics.conflicts.clone(),
            )),
            memory: Arc::new(Memory::new(memory_bytes, metrics.memory_bytes.clone())),
            env,
            metrics,
            scripts,
            late_writes: Arc::default(),
            builder,
            has_tls,
            requires_auth: Mutex::new(None),
            by_token: Mutex::default(),
            logins: Semaphore::new(MAX_CONCURRENT_LOGINS),
        })
    }

    /// Finds out whether a node responds, and whether it wants credentials.
    pub async fn probe(&self) -> Result<(), Error> {
        // Only a new client tells why it cannot connect.
        if self.metrics.ready.get() == 0 {
            match Box::pin(self.builder.clone().connect()).await {
                Ok(client) => client.close().await,
                Err(Error { kind: ErrorKind::Unauthenticated, .. }) => {}
                Err(error) => return Err(error),
            }
            // An idle gateway must know the other nodes too, in case its endpoints fail.
            let _ = Box::pin(self.anonymous.client.routes()).await;
        }
        let identity = self.anonymous.client.who_am_i().await;
        let result = identity.map(|identity| *self.requires_auth.lock() = Some(identity.enabled));
        self.metrics.ready.set(result.is_ok().into());
        result
    }

    pub fn requires_auth(&self) -> bool {
        *self.requires_auth.lock() == Some(true)
    }

    /// The executor for connections without a token.
    pub fn anonymous(&self) -> Outcome<&Arc<Executor>> {
        match *self.requires_auth.lock() {
            None => {
                Err("TRYAGAIN the gateway has not reached the cluster yet; see its log".to_owned())
            }
            Some(true) => Err(NO_AUTH.to_owned()),
            Some(false) => Ok(&self.anonymous),
        }
    }

    /// Has a node verify the token, even if it is known.
    pub async fn log_in(&self, user: &[u8], token: &[u8]) -> Outcome<Arc<Executor>> {
        let builder = self.has_tls.then(|| self.builder.clone()).ok_or(
            "ERR AUTH <password> called without any password configured for the default user. Remove the password, or \
             turn on access control and give the gateway --ca",
        )?;
        let token = str::from_utf8(token).ok().filter(|text| !text.is_empty()).ok_or(WRONG_PASS)?;
        let explain = |error: Error| match error.kind {
            ErrorKind::Unauthenticated => WRONG_PASS.to_owned(),
            ErrorKind::BadRequest { field, .. } if field == "token" => WRONG_PASS.to_owned(),
            _ => failure(error),
        };
        let known = || self.by_token.lock().get(token).cloned();
        let _permit = if known().is_none() { self.logins.acquire().await.ok() } else { None };
        let executor = match known() {
            Some(executor) => executor,
            None => {
                let client = Box::pin(builder.token(token).connect()).await.map_err(explain)?;
                Arc::new(Executor::new(
                    client,
                    self.env.clone(),
                    Arc::clone(&self.scripts),
                    self.metrics.conflicts.clone(),
                ))
            }
        };
        let identity = executor.client.who_am_i().await.map_err(explain)?;
        if identity.user.is_empty() || (user != b"default" && user != identity.user.as_bytes()) {
            return Err(WRONG_PASS.to_owned());
        }
        self.remember(token, executor)
    }

    fn remember(&self, token: &str, executor: Arc<Executor>) -> Outcome<Arc<Executor>> {
        let mut by_token = self.by_token.lock();
        if by_token.len() >= TOKENS && !by_token.contains_key(token) {
            let (_, unused) = by_token.extract_if(|_, it| Arc::strong_count(it) == 1).next().ok_or_else(|| {
                format!("ERR a gateway serves at most {TOKENS} tokens at a time; share tokens, or add a gateway")
            })?;
            self.env.tasks.spawn("close redis client", OnEnd::Ignore, async move {
                unused.client.clone().close().await
            });
        }
        Ok(Arc::clone(by_token.entry(token.to_owned()).or_insert(executor)))
    }

    /// Releases what the clients hold in the cluster.
    pub async fn close(&self) {
        let all: Vec<_> = self
            .by_token
            .lock()
            .values()
            .chain([&self.anonymous])
            .map(|it| it.client.clone())
            .collect();
        futures_util::future::join_all(
            all.into_iter().map(|client| async move { client.close().await }),
        )
        .await;
    }
}
