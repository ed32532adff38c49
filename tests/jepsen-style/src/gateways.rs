//! Makes calls through two `annulus redis` processes, so that the same workloads and checkers test the gateway.
//!
//! The run's prefix is that of database 0, so the setup and the final reads reach the same keys with the Rust client.
//! A `MultiplexedConnection` never reconnects or resends. Each call has one to itself, and discards it after an error,
//! so no `WATCH`, `MULTI` or late reply carries over to another call.
//!
//! Invariant (W4): only `TRYAGAIN`, `ERR not applied` and an aborted `EXEC` mean "not applied". `ERR outcome unknown`,
//! a timeout and a broken connection are unknown. Any other error, and a gateway that accepts no connection, ends the
//! run.

use std::time::Duration;

use annulus_client::{Error, ErrorKind};
use annulus_runtime::Random;
use anyhow::{Context as _, Result, anyhow};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, RedisError, RedisResult, Value, cmd};

use crate::cluster::{Cluster, READY};
use crate::process::{PortBlock, Process, wait_for};
use crate::python::Failures;

/// The key prefix of database 0.
pub(crate) const PREFIX: &str = "redis/0/";
const GATEWAYS: u16 = 2;
/// Well above the 5 s for which a gateway retries, so that its own verdict on a command is what gets checked.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

const SWAP: &str = "
    if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
    redis.call('SET', KEYS[1], ARGV[2])
    return 1";
const TRANSFER: &str = "
    if tonumber(redis.call('GET', KEYS[1])) < tonumber(ARGV[1]) then return 0 end
    redis.call('DECRBY', KEYS[1], ARGV[1])
    redis.call('INCRBY', KEYS[2], ARGV[1])
    redis.call('INCR', KEYS[3])
    return 1";

/// The clients' side of one gateway. Its calls take keys that have the run's prefix.
pub(crate) struct Gateway {
    client: redis::Client,
    idle: Mutex<Vec<MultiplexedConnection>>,
    failures: Failures,
}

/// Starts the gateways, which log next to the nodes. They run until their guards are dropped.
pub(crate) async fn start(
    cluster: &Cluster,
    failures: &Failures,
) -> Result<(Vec<Gateway>, Vec<(Process, PortBlock)>)> {
    let (mut gateways, mut guards) = (Vec::new(), Vec::new());
    for number in 1..=GATEWAYS {
        let (name, ports) = (format!("gateway-{number}"), PortBlock::reserve(1)?);
        let listen = format!("127.0.0.1:{}", ports.client(1));
        let args = ["redis", "--listen", &listen, "--endpoints", &cluster.endpoints().join(",")];
        guards.push((Process::spawn(&name, cluster.program(), args, cluster.path())?, ports));
        let client = redis::Client::open(format!("redis://{listen}"))?;
        let gateway = Gateway { client, idle: Mutex::default(), failures: failures.clone() };
        wait_for(&format!("{name} accepts connections"), READY, || gateway.connect()).await?;
        gateways.push(gateway);
    }
    Ok((gateways, guards))
}

impl Gateway {
    /// Runs a command on one key. Half are sent as they are, and the others in a script or a `MULTI` block.
    pub(crate) async fn command<T: FromRedisValue>(
        &self,
        random: &Random,
        name: &str,
        key: &str,
        argument: Option<String>,
    ) -> Result<T, Error> {
        let mut plain = cmd(name);
        plain.arg(in_database(key)).arg(&argument);
        match random.below(4) {
            0 => {
                let rest = if argument.is_some() { ", ARGV[1]" } else { "" };
                let script = format!("return redis.call('{name}', KEYS[1]{rest})");
                self.query(cmd("EVAL").arg(script).arg(1).arg(in_database(key)).arg(argument)).await
            }
            1 => {
                let block = self.call(|mut it| async move { multi(&mut it, &[plain]).await });
                block.await.map(|(reply,)| reply)
            }
            _ => self.query(&plain).await,
        }
    }

    pub(crate) async fn mget(&self, keys: &[String]) -> Result<Vec<Option<Vec<u8>>>, Error> {
        self.query(cmd("MGET").arg(Vec::from_iter(keys.iter().map(|it| in_database(it))))).await
    }

    /// Writes `to` if the key holds `from`, by a script or under `WATCH`. Returns whether it did.
    pub(crate) async fn swap(
        &self,
        random: &Random,
        key: &str,
        from: u64,
        to: u64,
    ) -> Result<bool, Error> {
        let key = in_database(key);
        if random.below(2) == 0 {
            return self.query(cmd("EVAL").arg(SWAP).arg(1).arg(key).arg(from).arg(to)).await;
        }
        self.watch(&[key], |(found,): (Option<u64>,)| {
            (found == Some(from)).then(|| vec![Cmd::set(key, to)])
        })
        .await
    }

    /// Moves money from the first key to the second and increments the third, unless the first has too little.
    pub(crate) async fn transfer_by_script(
        &self,
        keys: &[String; 3],
        amount: i64,
    ) -> Result<bool, Error> {
        let keys = keys.each_ref().map(|it| in_database(it));
        self.query(cmd("EVAL").arg(TRANSFER).arg(3).arg(&keys[..]).arg(amount)).await
    }

    /// Like [`Gateway::transfer_by_script`], but writes balances that it has read under `WATCH`.
    pub(crate) async fn transfer_by_watch(
        &self,
        keys: &[String; 3],
        amount: i64,
    ) -> Result<bool, Error> {
        let [source, target, counter] = keys.each_ref().map(|it| in_database(it));
        self.watch(&[source, target], |(from, to): (i64, i64)| {
            let (debit, credit) = (Cmd::set(source, from - amount), Cmd::set(target, to + amount));
            (from >= amount).then(|| vec![debit, credit, Cmd::incr(counter, 1)])
        })
        .await
    }

    /// Reads `keys` under `WATCH`, and commits the writes that `decide` returns. Returns whether there were any.
    async fn watch<T: FromRedisValue>(
        &self,
        keys: &[&str],
        decide: impl FnOnce(T) -> Option<Vec<Cmd>>,
    ) -> Result<bool, Error> {
        let watching = self.call(|mut it| async move {
            cmd("WATCH").arg(keys).exec_async(&mut it).await?;
            let Some(writes) = decide(cmd("MGET").arg(keys).query_async(&mut it).await?) else {
                return cmd("UNWATCH").exec_async(&mut it).await.map(|()| Some(false));
            };
            Ok(multi::<Option<Vec<Value>>>(&mut it, &writes).await?.map(|_| true))
        });
        watching.await?.ok_or_else(|| not_applied("a watched key has changed".to_owned()))
    }

    async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, Error> {
        self.call(|mut it| async move { command.query_async(&mut it).await }).await
    }

    /// Runs `exchange` on an idle connection. A call that ends the run never returns, so its outcome stays unknown.
    async fn call<T, F: Future<Output = RedisResult<T>>>(
        &self,
        exchange: impl FnOnce(MultiplexedConnection) -> F,
    ) -> Result<T, Error> {
        let idle = self.idle.lock().pop();
        let connection = if let Some(idle) = idle { Ok(idle) } else { self.connect().await };
        let failure = match connection {
            Ok(connection) => match exchange(connection.clone()).await {
                Ok(reply) => {
                    self.idle.lock().push(connection);
                    return Ok(reply);
                }
                Err(error) => match error_of(&error) {
                    Some(error) => return Err(error),
                    None => anyhow!("unexpected reply from a gateway: {error}"),
                },
            },
            Err(failure) => failure,
        };
        drop(self.failures.try_send(failure));
        std::future::pending().await
    }

    async fn connect(&self) -> Result<MultiplexedConnection> {
        // The defaults are 1 s to connect and 500 ms for a reply.
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(CALL_TIMEOUT))
            .set_response_timeout(Some(CALL_TIMEOUT));
        let connecting = self.client.get_multiplexed_async_connection_with_config(&config);
        Box::pin(connecting).await.context("cannot connect to a gateway")
    }
}

/// Runs a `MULTI` block. Unlike an atomic `redis::Pipeline`, it returns an error of `EXEC` as it was sent.
async fn multi<T: FromRedisValue>(
    connection: &mut MultiplexedConnection,
    commands: &[Cmd],
) -> RedisResult<T> {
    cmd("MULTI").exec_async(connection).await?;
    for command in commands {
        command.exec_async(connection).await?;
    }
    cmd("EXEC").query_async(connection).await
}

fn in_database(key: &str) -> &str {
    key.strip_prefix(PREFIX).unwrap_or(key)
}

fn not_applied(reason: String) -> Error {
    Error::refused(ErrorKind::NotReady { reason })
}

/// Maps an error to one with the same outcome. Returns `None` if no fault explains it.
fn error_of(error: &RedisError) -> Option<Error> {
    let says = |text| error.detail().is_some_and(|it| it.starts_with(text));
    let is_unknown = match error.code() {
        Some("TRYAGAIN") => return Some(not_applied(error.to_string())),
        Some("ERR") if says("not applied") => return Some(not_applied(error.to_string())),
        Some("ERR") => says("outcome unknown"),
        Some(_) => false,
        None => error.is_io_error(),
    };
    is_unknown.then(|| Error::unknown(ErrorKind::OutcomeUnknown))
}

#[cfg(test)]
mod tests {
    use std::io;

    use annulus_client::MayHaveApplied;

    use super::*;

    #[test]
    fn only_the_documented_errors_are_definite_failures() {
        let outcome = |error: RedisError| error_of(&error).map(|it| it.may_have_applied);
        for (reply, expected) in [
            ("-TRYAGAIN no leader\r\n", Some(MayHaveApplied::No)),
            ("-ERR not applied: no leader\r\n", Some(MayHaveApplied::No)),
            ("-ERR outcome unknown: operation 1\r\n", Some(MayHaveApplied::Unknown)),
            ("-ERR syntax error\r\n", None),
            ("-EXECABORT Transaction discarded\r\n", None),
        ] {
            let value = redis::parse_redis_value(reply.as_bytes()).unwrap();
            assert_eq!(outcome(value.extract_error().unwrap_err()), expected, "{reply}");
        }
        for kind in [io::ErrorKind::TimedOut, io::ErrorKind::BrokenPipe] {
            assert_eq!(outcome(io::Error::from(kind).into()), Some(MayHaveApplied::Unknown));
        }
    }
}
