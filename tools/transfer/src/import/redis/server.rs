//! The connection to the Redis server that an import reads.
//!
//! Invariants:
//! - No command changes data.
//! - No error contains the password.
//! - A lost connection is not replaced, because a restarted server would misread the cursor of a scan.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use annulus_client::Error;
use annulus_types::limits::VALUE_BYTES;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Cmd, ConnectionInfo, FromRedisValue, InfoDict, IntoConnectionInfo as _,
    Pipeline, RedisError, Value, cmd,
};

use crate::connection::install_tls_provider;
use crate::errors::StorageFailure;
use crate::record::quoted;

/// The highest database of the gateway.
pub const LAST_DATABASE: u32 = 15;

/// How often a key is read outside a transaction before its changing TTL is an error.
const MAX_READS: usize = 10;

const URL_FORM: &str = "expected redis://[USER:PASSWORD@]HOST[:PORT][/DB] with no options, or rediss:// for TLS; \
    percent-encode special characters in the password, or pass it in REDISCLI_AUTH";
const CLUSTER: &str = "is a node of a Redis Cluster, and has only some of the keys; for each primary, save a \
    snapshot with `redis-cli --rdb dump.rdb`, start a standalone server on that file, and import from there";

/// Whether `text` is meant as the URL of a Redis server, even if it is malformed.
pub fn is_url(text: &str) -> bool {
    let scheme = text.trim_start().split_once(":/").unwrap_or_default().0;
    ["redis", "rediss", "valkey", "valkeys"].iter().any(|it| scheme.eq_ignore_ascii_case(it))
}

/// What a key holds.
pub enum Entry<T> {
    String(T),
    /// The name of another type.
    Other(String),
    Absent,
}

impl<T> Entry<T> {
    /// The entry for a reply to `TYPE` other than `string`.
    fn other(kind: String) -> Self {
        if kind == "none" { Self::Absent } else { Self::Other(kind) }
    }
}

/// A value with its remaining TTL in milliseconds.
type Content = (Vec<u8>, Option<u64>);

/// A connected Redis server.
pub struct Server {
    /// Names the server in messages.
    pub(super) name: String,
    connection: MultiplexedConnection,
    /// The database in the URL.
    only: Option<u32>,
    selected: u32,
    has_getrange: bool,
    /// The server has refused a transaction, as Redis up to 7.2 does at `maxmemory` even if it only reads.
    pub(super) is_full: bool,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Server {
    /// Connects to `url`, and checks that the server is a complete source. `password` applies if the URL has none, and
    /// `timeout` bounds each request.
    pub async fn open(url: &str, password: Option<&str>, timeout: Duration) -> Result<Self, Error> {
        let (info, only) = parse(url, password).map_err(|why| Error::bad_request("url", why))?;
        let name = format!("Redis at {}", info.addr());
        install_tls_provider();
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(timeout))
            .set_response_timeout(Some(timeout));
        let failed = |error| failure(&name, error, info.redis_settings().password());
        let client = redis::Client::open(info.clone()).map_err(failed)?;
        let connecting = Box::pin(client.get_multiplexed_async_connection_with_config(&config));
        let connection = connecting.await.map_err(failed)?;
        let mut server =
            Self { name, connection, only, selected: 0, has_getrange: false, is_full: false };
        server.check().await?;
        let probe = server.replies(redis::pipe().getrange("kvctl", 0, 0)).await?;
        server.has_getrange = matches!(probe[..], [Value::BulkString(_)]);
        Ok(server)
    }

    /// Fails unless the server has a whole and current set of keys. Returns its `INFO`.
    pub(super) async fn check(&mut self) -> Result<InfoDict, Error> {
        let info: InfoDict = self.query(&cmd("INFO")).await?;
        let is = |field: &str, value: &str| info.get::<String>(field).is_some_and(|it| it == value);
        let is_mode = |mode| is("redis_mode", mode) || is("server_mode", mode);
        let unsuitable = |why| Err(Error::bad_request("url", format!("{} {why}", self.name)));
        let not_ready =
            |why| Err(StorageFailure::RedisUnavailable.error(format!("{} {why}", self.name)));
        if is("cluster_enabled", "1") || is_mode("cluster") {
            unsuitable(CLUSTER)
        } else if is_mode("sentinel") {
            unsuitable("is a sentinel; import from the primary that it monitors")
        } else if is("master_link_status", "down") || is("master_sync_in_progress", "1") {
            not_ready("is a replica that is not in sync; wait for it, or import from its primary")
        } else if is("loading", "1") {
            not_ready("is still loading its data")
        } else {
            Ok(info)
        }
    }

    /// The databases to copy, each with its number of keys, or 0 if that is unknown.
    pub(super) async fn databases(&mut self) -> Result<BTreeMap<u32, u64>, Error> {
        let info = self.check().await?;
        let listed = info.keys().filter_map(|field| {
            let number = field.strip_prefix("db")?.parse().ok()?;
            let line: String = info.get(field)?;
            let keys = line.split(',').find_map(|it| it.strip_prefix("keys=")?.parse().ok());
            Some((number, keys.unwrap_or(0)))
        });
        let mut databases: BTreeMap<u32, u64> = listed.collect();
        if let Some(only) = self.only {
            self.select(only).await?;
            return Ok([(only, databases.remove(&only).unwrap_or(0))].into());
        }
        if databases.is_empty() {
            // The server is empty, or does not list its databases.
            for number in 0..=LAST_DATABASE {
                if !self.try_select(number).await? {
                    break;
                }
                if self.scan(number, "0", 1).await? != (None, Vec::new()) {
                    databases.insert(number, 0);
                }
            }
        }
        Ok(databases)
    }

    /// Returns whether the database exists.
    async fn try_select(&mut self, database: u32) -> Result<bool, Error> {
        if database != self.selected {
            match cmd("SELECT").arg(database).exec_async(&mut self.connection).await {
                Ok(()) => self.selected = database,
                Err(error) if error.detail().is_some_and(|it| it.contains("out of range")) => {}
                Err(error) => return Err(failure(&self.name, error, None)),
            }
        }
        Ok(database == self.selected)
    }

    async fn select(&mut self, database: u32) -> Result<(), Error> {
        if self.try_select(database).await? {
            return Ok(());
        }
        Err(Error::bad_request("url", format!("{} has no database {database}", self.name)))
    }

    /// Selects `database`. Returns the next cursor, unless the scan is complete, and about `count` keys.
    pub(super) async fn scan(
        &mut self,
        database: u32,
        cursor: &str,
        count: usize,
    ) -> Result<(Option<String>, Vec<Vec<u8>>), Error> {
        self.select(database).await?;
        let (next, keys): (String, _) =
            self.query(cmd("SCAN").arg(cursor).arg("COUNT").arg(count)).await?;
        Ok(((next != "0").then_some(next), keys))
    }

    /// The size of each key's value.
    pub(super) async fn sizes(&mut self, keys: &[&[u8]]) -> Result<Vec<Entry<usize>>, Error> {
        let mut pipeline = redis::pipe();
        for key in keys {
            pipeline.cmd("TYPE").arg(*key).cmd("STRLEN").arg(*key);
        }
        let mut replies = self.replies(&mut pipeline).await?.into_iter();
        let entry = |_| match [replies.next(), replies.next()] {
            [Some(Value::SimpleString(kind)), _] if kind != "string" => Ok(Entry::other(kind)),
            [Some(Value::SimpleString(_)), Some(Value::Int(size))] => {
                Ok(Entry::String(usize::try_from(size).unwrap_or(usize::MAX)))
            }
            // The type changed between the two commands. `values` will find out to what.
            [_, Some(Value::ServerError(error))] if error.code() == "WRONGTYPE" => {
                Ok(Entry::String(0))
            }
            others => Err(self.unexpected(others)),
        };
        keys.iter().map(entry).collect()
    }

    /// Reads the values and TTLs, atomically unless the server is full. A value above the limit may be cut off one
    /// byte after it.
    pub(super) async fn values(&mut self, keys: &[&[u8]]) -> Result<Vec<Entry<Content>>, Error> {
        if keys.is_empty() || self.is_full {
            return self.values_without_transaction(keys).await;
        }
        let mut pipeline = redis::pipe();
        for key in keys {
            pipeline.cmd("TYPE").arg(*key).cmd("PTTL").arg(*key);
            if self.has_getrange {
                pipeline.cmd("GETRANGE").arg(*key).arg(0).arg(VALUE_BYTES);
            } else {
                pipeline.cmd("GET").arg(*key);
            }
        }
        let reply = pipeline.atomic().ignore_errors().query_async(&mut self.connection).await;
        if reply.as_ref().is_err_and(|error| cause(error.clone()).code() == Some("OOM")) {
            self.is_full = true;
            return self.values_without_transaction(keys).await;
        }
        let mut replies = self.as_list(reply)?.into_iter();
        keys.iter()
            .map(|_| self.content([replies.next(), replies.next(), replies.next()]))
            .collect()
    }

    /// Reads each TTL before and after its value, and repeats the keys that were rewritten in between.
    async fn values_without_transaction(
        &mut self,
        keys: &[&[u8]],
    ) -> Result<Vec<Entry<Content>>, Error> {
        let mut entries: Vec<_> = keys.iter().map(|_| None).collect();
        for _ in 0..MAX_READS {
            let mut pipeline = redis::pipe();
            for (key, _) in keys.iter().zip(&entries).filter(|it| it.1.is_none()) {
                // `GETRANGE` would return an empty value for a key that has just been evicted.
                for name in ["TYPE", "PTTL", "GET", "PTTL"] {
                    pipeline.cmd(name).arg(*key);
                }
            }
            let mut replies = self.replies(&mut pipeline).await?.into_iter();
            for entry in entries.iter_mut().filter(|it| it.is_none()) {
                let [kind, before, value, after] = std::array::from_fn(|_| replies.next());
                let is_string = matches!(&kind, Some(Value::SimpleString(it)) if it == "string");
                let has_changed = match (&before, &value, &after) {
                    (_, Some(Value::ServerError(error)), _) => error.code() == "WRONGTYPE",
                    (Some(Value::Int(before)), _, Some(Value::Int(after))) => {
                        after != before && !(0..*before).contains(after)
                    }
                    _ => false,
                };
                if !(is_string && has_changed) {
                    *entry = Some(self.content([kind, after, value])?);
                }
            }
        }
        entries.into_iter().collect::<Option<_>>().ok_or_else(|| {
            StorageFailure::RedisUnavailable.error(format!(
                "{} is at maxmemory, and a key changed during {MAX_READS} reads in a row; \
                 stop its writers, or raise maxmemory",
                self.name
            ))
        })
    }

    /// The entry for the replies to `TYPE`, `PTTL` and the read of the value.
    fn content(&self, replies: [Option<Value>; 3]) -> Result<Entry<Content>, Error> {
        match replies {
            [Some(Value::SimpleString(kind)), ..] if kind != "string" => Ok(Entry::other(kind)),
            // Before Redis 7, a key can expire within a transaction.
            [_, Some(Value::Int(-2 | 0)), _] | [_, _, Some(Value::Nil)] => Ok(Entry::Absent),
            [
                Some(Value::SimpleString(_)),
                Some(Value::Int(ttl)),
                Some(Value::BulkString(value)),
            ] => Ok(Entry::String((value, u64::try_from(ttl).ok()))),
            others => Err(self.unexpected(others)),
        }
    }

    async fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Error> {
        let reply = command.query_async(&mut self.connection).await;
        reply.map_err(|error| failure(&self.name, error, None))
    }

    /// The reply to each command, which may be an error.
    async fn replies(&mut self, pipeline: &mut Pipeline) -> Result<Vec<Value>, Error> {
        if pipeline.is_empty() {
            return Ok(Vec::new());
        }
        let reply = pipeline.ignore_errors().query_async(&mut self.connection).await;
        self.as_list(reply)
    }

    fn as_list(&self, reply: Result<Value, RedisError>) -> Result<Vec<Value>, Error> {
        match reply {
            Ok(Value::Array(replies)) => Ok(replies),
            Ok(other) => Err(self.unexpected([Some(other)])),
            Err(error) => Err(failure(&self.name, error, None)),
        }
    }

    fn unexpected<const N: usize>(&self, replies: [Option<Value>; N]) -> Error {
        let refusal = replies.into_iter().flatten().find_map(|reply| reply.extract_error().err());
        let other = || (redis::ErrorKind::UnexpectedReturnType, "unexpected reply").into();
        failure(&self.name, refusal.unwrap_or_else(other), None)
    }
}

/// Returns the connection's settings, and the database if the URL has one. The errors do not quote the URL.
fn parse(url: &str, password: Option<&str>) -> Result<(ConnectionInfo, Option<u32>), &'static str> {
    // These would end the URL within a password, whose start would then be printed as the address.
    if url.contains(['?', '#']) || !is_url(url) {
        return Err(URL_FORM);
    }
    let info = url.into_connection_info().map_err(|_| URL_FORM)?;
    let mut settings = info.redis_settings().clone();
    let database = u32::try_from(settings.db()).ok().filter(|it| *it <= LAST_DATABASE);
    let database = database.ok_or("the gateway has only the databases 0 to 15")?;
    let has_database = url.trim().trim_end_matches('/').matches('/').count() > 2;
    if settings.password().is_none() {
        match password.filter(|it| !it.is_empty()) {
            Some(password) => settings = settings.set_password(password),
            None if settings.username().is_some() => {
                return Err(
                    "a user needs a password: write USER:PASSWORD@ or :PASSWORD@, or set REDISCLI_AUTH",
                );
            }
            None => {}
        }
    }
    let settings = settings.set_db(0).set_skip_set_lib_name();
    Ok((info.set_redis_settings(settings), has_database.then_some(database)))
}

/// The first error within a pipeline or transaction, or else `error` itself.
fn cause(error: RedisError) -> RedisError {
    let first = error.clone().into_server_errors().and_then(|all| Some(all.first()?.1.clone()));
    first.map_or(error, RedisError::from)
}

/// Describes an error of the server called `name`. The `password` is needed if the request contained it.
fn failure(name: &str, error: RedisError, password: Option<&str>) -> Error {
    let error = cause(error);
    let text = match (error.code(), error.detail()) {
        (Some(code), Some(detail)) => format!("{code} {detail}"),
        _ => error.to_string(),
    };
    let is_denied = matches!(error.code(), Some("NOAUTH" | "NOPERM" | "WRONGPASS" | "DENIED"))
        || (error.kind() == redis::ErrorKind::AuthenticationFailed && !text.contains("max number"))
        || (error.is_io_error() && text.to_lowercase().contains("certificate"));
    // The error for an unknown command quotes the start of its arguments.
    let text = text.split(", with args").next().unwrap_or_default();
    let why = if error.is_timeout() {
        "no reply within --timeout".to_owned()
    } else if error.kind() == redis::ErrorKind::Parse {
        "its reply is not in the Redis protocol; check the port, and use rediss:// for TLS"
            .to_owned()
    } else if !error.is_io_error() && password.is_some_and(|it| text.contains(it)) {
        "authentication failed".to_owned()
    } else {
        quoted(text)
    };
    let class =
        if is_denied { StorageFailure::RedisDenied } else { StorageFailure::RedisUnavailable };
    class.error(format!("cannot read {name}: {why}"))
}

#[cfg(test)]
mod tests;
