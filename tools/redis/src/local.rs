//! The commands that are not jobs. Each runs alone on its connection.

use std::sync::Arc;

use bytes::Bytes;

use crate::args::{SYNTAX, database, integer, keyword, shown, unsupported, wrong_arity};
use crate::commands::{COMMANDS, Command, Kind};
use crate::info::{REDIS_VERSION, info};
use crate::job::Job;
use crate::keyspace;
use crate::limits::CLIENT_NAME_BYTES;
use crate::reply::{Outcome, Reply, failure};
use crate::session::Session;
use crate::view::ALL_DATABASES;

pub async fn execute(session: &mut Session, command: &Command) -> Outcome {
    let (db, args) = (session.db, &command.args[1..]);
    let executor = session.executor().cloned();
    match command.spec.name {
        "hello" => hello(session, args).await,
        "auth" => match args {
            [token] => log_in(session, b"default", token).await,
            [user, token] => log_in(session, user, token).await,
            _ => Err(SYNTAX.to_owned()),
        },
        "select" => select(session, &args[0]),
        "quit" => Ok(Reply::OK),
        "info" => info(session, args).await,
        "client" => client(session, args),
        "command" => commands(args),
        "watch" => session.watch(args).await,
        "script" => script(session, args).await,
        "scan" => keyspace::scan(&session.gateway, &executor?.client, db, args).await,
        "keys" => keyspace::keys(&executor?.client, db, &args[0]).await,
        "dbsize" => keyspace::dbsize(&executor?.client, db).await,
        "flushdb" => keyspace::flush(&executor?.client, Some(db), args).await,
        "flushall" => keyspace::flush(&executor?.client, None, args).await,
        name => Err(unsupported("command", name.as_bytes())),
    }
}

/// Executes the connection commands of a block that has committed, and puts their replies in its `reply`.
pub async fn complete_block(session: &mut Session, job: &Job, mut reply: Reply) -> Reply {
    if let Reply::Array(replies) = &mut reply {
        for (command, slot) in job.commands.iter().zip(replies) {
            if matches!(command.spec.kind, Kind::Connection) {
                *slot = execute(session, command).await.into();
            }
        }
    }
    reply
}

async fn log_in(session: &mut Session, user: &[u8], token: &[u8]) -> Outcome {
    session.logged_in = Some(session.gateway.log_in(user, token).await?);
    Ok(Reply::OK)
}

async fn hello(session: &mut Session, args: &[Bytes]) -> Outcome {
    let is_resp3 = match args.first().map(|arg| integer(arg)) {
        None => session.is_resp3,
        Some(Ok(version @ 2..=3)) => version == 3,
        Some(Ok(_)) => return Err("NOPROTO unsupported protocol version".to_owned()),
        Some(Err(_)) => {
            return Err("ERR Protocol version is not an integer or out of range".to_owned());
        }
    };
    let (mut options, mut name, mut credentials) =
        (args.get(1..).unwrap_or_default(), session.name.clone(), None);
    while let [option, rest @ ..] = options {
        match (keyword(option).as_str(), rest) {
            ("auth", [user, token, rest @ ..]) => {
                (credentials, options) = (Some((user, token)), rest)
            }
            ("setname", [new, rest @ ..]) => (name, options) = (label("Client names", new)?, rest),
            _ => return Err(format!("ERR Syntax error in HELLO option '{}'", shown(option))),
        }
    }
    if let Some((user, token)) = credentials {
        log_in(session, user, token).await?;
    }
    if session.must_log_in() {
        return Err(
            "NOAUTH HELLO must be called with the client already authenticated, or with AUTH"
                .to_owned(),
        );
    }
    (session.is_resp3, session.name) = (is_resp3, name);
    let fields = [
        ("server", Reply::bulk("redis")),
        ("version", Reply::bulk(REDIS_VERSION)),
        ("proto", Reply::Integer(2 + i64::from(is_resp3))),
        ("id", Reply::Integer(session.id)),
        ("mode", Reply::bulk("standalone")),
        ("role", Reply::bulk("master")),
        ("modules", Reply::Array(Vec::new())),
    ];
    Ok(Reply::Map(
        fields.into_iter().flat_map(|(name, value)| [Reply::bulk(name), value]).collect(),
    ))
}

fn select(session: &mut Session, index: &[u8]) -> Outcome {
    session.db = database(index)?;
    Ok(Reply::OK)
}

/// Checks a name that a client gives itself. An empty one means none.
fn label(what: &str, text: &Bytes) -> Outcome<Option<Bytes>> {
    if !text.iter().all(u8::is_ascii_graphic) {
        return Err(format!("ERR {what} cannot contain spaces, newlines or special characters."));
    }
    if text.len() > CLIENT_NAME_BYTES {
        return Err(format!("ERR {what} may have at most {CLIENT_NAME_BYTES} bytes"));
    }
    Ok(Some(text.clone()).filter(|text| !text.is_empty()))
}

fn client(session: &mut Session, args: &[Bytes]) -> Outcome {
    match (keyword(&args[0]).as_str(), &args[1..]) {
        ("id", []) => Ok(Reply::Integer(session.id)),
        ("getname", []) => Ok(Reply::value(session.name.clone())),
        ("setname", [name]) => {
            session.name = label("Client names", name)?;
            Ok(Reply::OK)
        }
        ("setinfo", [field, value]) => match keyword(field).as_str() {
            "lib-name" | "lib-ver" => label(&shown(field), value).map(|_| Reply::OK),
            _ => Err(format!("ERR Unrecognized option '{}'", shown(field))),
        },
        (name @ ("id" | "getname" | "setname" | "setinfo"), _) => {
            Err(wrong_arity(&format!("client|{name}")))
        }
        _ => Err(unsupported("subcommand", &args[0])),
    }
}

fn commands(args: &[Bytes]) -> Outcome {
    match args {
        [] => Err("ERR only COMMAND COUNT and COMMAND LIST are supported".to_owned()),
        [only] if keyword(only) == "count" => Ok(Reply::count(COMMANDS.len())),
        [only] if keyword(only) == "list" => {
            Ok(Reply::Array(COMMANDS.iter().map(|spec| Reply::bulk(spec.name)).collect()))
        }
        [first, _, ..] if keyword(first) == "count" => Err(wrong_arity("command|count")),
        [first, second, ..] if keyword(first) == "list" && keyword(second) != "filterby" => {
            Err(SYNTAX.to_owned())
        }
        _ => Err(unsupported("subcommand", &args.join(&b' '))),
    }
}

/// All users share the script cache, and no node sees a flush, so the gateway checks the caller's grants itself.
async fn check_may_write(session: &Session) -> Outcome<()> {
    let Some(executor) = &session.logged_in else { return session.executor().map(drop) };
    let identity = executor.client.who_am_i().await.map_err(failure)?;
    let databases = ALL_DATABASES.as_bytes();
    let may_write = identity.grants.iter().any(|grant| {
        grant.write && (grant.prefix.starts_with(databases) || databases.starts_with(&grant.prefix))
    });
    if may_write || !identity.enabled {
        return Ok(());
    }
    Err(format!("NOPERM SCRIPT FLUSH needs write access to a prefix under {ALL_DATABASES}"))
}

async fn script(session: &Session, args: &[Bytes]) -> Outcome {
    let scripts = &session.gateway.scripts;
    match (keyword(&args[0]).as_str(), &args[1..]) {
        ("load", [source]) => {
            let (shared, source) = (Arc::clone(scripts), source.clone());
            let sha =
                scripts.on_thread(&session.script_threads, move || shared.load(&source)).await;
            sha.map_err(failure)?.map(Reply::bulk)
        }
        ("exists", shas @ [_, ..]) => Ok(Reply::Array(
            shas.iter().map(|sha| Reply::Integer(scripts.get(sha).is_some().into())).collect(),
        )),
        ("flush", options) if keyspace::is_flush_mode(options) => {
            check_may_write(session).await?;
            scripts.flush();
            Ok(Reply::OK)
        }
        ("flush", _) => Err("ERR SCRIPT FLUSH only support SYNC|ASYNC option".to_owned()),
        (name @ ("load" | "exists"), _) => Err(wrong_arity(&format!("script|{name}"))),
        _ => Err(unsupported("subcommand", &args[0])),
    }
}
