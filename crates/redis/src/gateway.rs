//! What all connections share, above all the clients of the cluster: an anonymous one, and one per token.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use annulus_client::{Builder, Client, ClientTls, Error, ErrorKind};
use annulus_runtime::{Env, OnEnd};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::limits::TOKENS;
use crate::metrics::Metrics;
use crate::optimistic::Executor;
use crate::reply::{Outcome, failure};
use crate::script::Scripts;

pub const NO_AUTH: &str = "NOAUTH Authentication required.";
const WRONG_PASS: &str = "WRONGPASS invalid username-password pair or user is disabled.";
/// Each first use of a token connects to the cluster.
const MAX_CONCURRENT_LOGINS: usize = 8;

#[derive(Debug)]
pub struct Gateway {
    pub env: Env,
    pub metrics: Metrics,
    pub scripts: Arc<Scripts>,
    endpoints: Vec<String>,
    tls: Option<ClientTls>,
    /// Set once the cluster has been reached.
    anonymous: OnceLock<Arc<Executor>>,
    /// Guards what the gateway does itself, such as running scripts. The nodes guard the data.
    requires_auth: AtomicBool,
    by_token: Mutex<HashMap<String, Arc<Executor>>>,
    logins: Semaphore,
}

impl Gateway {
    pub fn new(env: Env, metrics: Metrics, endpoints: Vec<String>, tls: Option<ClientTls>) -> Self {
        Self {
            scripts: Arc::new(Scripts::new(env.clone())),
            env,
            metrics,
            endpoints,
            tls,
            anonymous: OnceLock::new(),
            requires_auth: AtomicBool::new(false),
            by_token: Mutex::default(),
            logins: Semaphore::new(MAX_CONCURRENT_LOGINS),
        }
    }

    async fn connect(&self, builder: Builder) -> Result<Arc<Executor>, Error> {
        let builder = self
            .tls
            .clone()
            .into_iter()
            .fold(builder.endpoints(self.endpoints.clone()), Builder::tls);
        let (client, conflicts) =
            (Box::pin(builder.connect()).await?, self.metrics.conflicts.clone());
        Ok(Arc::new(Executor::new(client, self.env.clone(), Arc::clone(&self.scripts), conflicts)))
    }

    /// Finds out whether a node responds, and whether it wants credentials.
    pub async fn probe(&self) -> Result<(), Error> {
        let ask = async {
            let executor = match self.anonymous.get() {
                Some(executor) => Arc::clone(executor),
                None => self.connect(Client::builder()).await?,
            };
            self.requires_auth.store(executor.client.who_am_i().await?.enabled, Relaxed);
            self.anonymous.get_or_init(|| executor);
            Ok(())
        };
        let result = ask.await;
        self.metrics.ready.set(result.is_ok().into());
        result
    }

    pub fn requires_auth(&self) -> bool {
        self.requires_auth.load(Relaxed)
    }

    /// The executor for connections without a token.
    pub fn anonymous(&self) -> Outcome<&Arc<Executor>> {
        let executor = self
            .anonymous
            .get()
            .ok_or("TRYAGAIN the gateway has not reached the cluster yet; see its log")?;
        if self.requires_auth() { Err(NO_AUTH.to_owned()) } else { Ok(executor) }
    }

    /// Has a node verify the token, even if it is known.
    pub async fn log_in(&self, user: &[u8], token: &[u8]) -> Outcome<Arc<Executor>> {
        if self.tls.is_none() {
            return Err("ERR AUTH <password> called without any password configured for the default user. Remove the \
                 password, or turn on access control and give the gateway --ca"
                .to_owned());
        }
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
            None => self.connect(Client::builder().token(token)).await.map_err(explain)?,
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
            .chain(self.anonymous.get())
            .map(|it| it.client.clone())
            .collect();
        futures_util::future::join_all(
            all.into_iter().map(|client| async move { client.close().await }),
        )
        .await;
    }
}
