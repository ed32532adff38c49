//! Runs a parsed command: asks for confirmation, reads its input, and calls it within `--timeout`.

use annulus_client::Error;
use clap::CommandFactory as _;

use crate::cli::{Action, Cli};
use crate::commands::{
    append, auth, autoscale, backup, batch, bench, completions, delete, doctor, elect, expire,
    explain, export, get, hot, import, incr, leader, lease, lock, manager, mirror, moves, node, op,
    put, quota, rebalance, recover, restore, ring, scan, settings, slow_nodes, status, txn, unlock,
    upgrade, verify, version, watch, what_if,
};
use crate::context::Context;
use crate::output::{Answer, Format, notice};
use crate::{consent, errors, input, signals, stages};

pub async fn execute(
    cli: &Cli,
    format: Format,
    terminal: bool,
    commit: &'static str,
) -> Result<Answer, Error> {
    let properties = cli.action.properties();
    if format == Format::Value && !properties.has_value {
        let why = "this command does not support -o value; use table, json or jsonl";
        return Err(Error::bad_request("output", why));
    }
    if cli.global.explain {
        stages::check(&cli.action)?;
    }
    let mut context = Context::new(&cli.global, format, None, commit)?;
    // Confirm and read the input before the timeout starts: the user, or the program that produces the input, may take
    // any amount of time.
    if let (Some(flags), Some(change)) = (properties.consent, cli.action.change()?) {
        if terminal && flags.needs_prompt() {
            Box::pin(slow_nodes::warn_before_prompt(&context, &change)).await?;
        }
        if !consent::ask(flags, terminal, &change.to_string()).await? {
            return Ok(consent::declined());
        }
    }
    context.input = input::read(properties.input).await?;
    context.restart();
    let done = bounded(&context, &cli.action).await;
    let shown = |error: &Error| match cli.action.looked_up() {
        Some(op) => errors::in_doubt(error.clone(), op),
        None => error.clone(),
    };
    if let Err(error) = &done
        && *error == Error::refused(annulus_client::ErrorKind::Forbidden)
        && let Some(user) = Box::pin(context.user_without_role()).await
    {
        return Ok(errors::no_role(&shown(error), format, &user));
    }
    if let Err(error) = &done
        && *error == Error::refused(annulus_client::ErrorKind::Unauthenticated)
        && let Some(problem) = context.tls_problem()
    {
        let message = format!("{}: {problem}", error.kind);
        return Ok(errors::refusal(&shown(error), format, message, ()));
    }
    done.map(|answer| stages::add(&context, &cli.action, answer))
}

/// Runs a command within `--timeout`, then uses the remaining time to close the client.
async fn bounded(context: &Context, action: &Action) -> Result<Answer, Error> {
    let properties = action.properties();
    // Boxed because this future contains those of all commands.
    let work = Box::pin(dispatch(context, action));
    let done = if properties.is_bounded {
        let done = tokio::time::timeout(context.limit, work).await;
        done.unwrap_or_else(|_| Err(context.timeout_error()))
    } else {
        tokio::select! {
            done = work => done,
            never = context.warn_of_tls_problems() => match never {},
        }
    };
    if !signals::is_hurried() {
        let limit = if properties.is_bounded { context.budget() } else { context.limit };
        Box::pin(context.close(limit)).await;
    } else if let Some(problem) = context.tls_problem() {
        notice(&format!("warning: {problem}"));
    }
    if properties.mutates { done } else { done.map_err(errors::nothing_applied) }
}

async fn dispatch(context: &Context, action: &Action) -> Result<Answer, Error> {
    match action {
        Action::Put(args) => put::put(context, args).await,
        Action::Scan(args) => scan::scan(context, args).await,
        Action::Count(args) => scan::count(context, args).await,
        Action::Get(args) => get::get(context, args).await,
        Action::Delete(args) => delete::delete(context, args).await,
        Action::Incr(args) => incr::incr(context, args).await,
        Action::Append(args) => append::append(context, args).await,
        Action::Watch(args) => Box::pin(watch::watch(context, args)).await,
        Action::Lease(args) => Box::pin(lease::lease(context, args)).await,
        Action::Lock(args) => Box::pin(lock::lock(context, args)).await,
        Action::Unlock(args) => Box::pin(unlock::unlock(context, args)).await,
        Action::Elect(args) => Box::pin(elect::elect(context, args)).await,
        Action::Auth(args) => auth::auth(context, args).await,
        Action::Batch(args) => batch::batch(context, args).await,
        Action::Txn(args) => txn::txn(context, args).await,
        Action::Expire(args) => expire::set_ttl(context, &args.target, Some(args.ttl)).await,
        Action::Persist(args) => expire::set_ttl(context, args, None).await,
        Action::Import(args) => import::import(context, args).await,
        Action::Export(args) => export::export(context, args).await,
        Action::Mirror(args) => Box::pin(mirror::run(context, args)).await,
        Action::Backup(args) => backup::backup(context, args).await,
        Action::Restore(args) => restore::restore(context, args).await,
        Action::Upgrade(args) => upgrade::upgrade(context, args).await,
        Action::Recover(args) => recover::run(context, args).await,
        Action::WhatIf(args) => what_if::run(context, args).await,
        Action::Autoscale(args) => Box::pin(autoscale::run(context, args)).await,
        Action::Op(args) => op::op(context, args).await,
        Action::Status => status::status(context).await,
        Action::Doctor => Box::pin(doctor::run(context)).await,
        Action::Hot(args) => hot::run(context, args).await,
        Action::Nodes => status::nodes(context).await,
        Action::Groups => status::groups(context).await,
        Action::Shards(args) => status::shards(context, args).await,
        Action::Ring(args) => ring::ring(context, args).await,
        Action::Explain(args) => explain::explain(context, args).await,
        Action::Moves(args) => moves::moves(context, args).await,
        Action::Rebalance(args) => rebalance::rebalance(context, args).await,
        Action::Node(args) => node::node(context, args).await,
        Action::Leader(args) => leader::leader(context, args).await,
        Action::Settings(args) => settings::settings(context, args).await,
        Action::Quota(args) => quota::quota(context, args).await,
        Action::Manager(args) => manager::manager(context, args).await,
        Action::Verify(args) => verify::verify(context, args).await,
        Action::Bench(args) => bench::bench(context, args).await,
        Action::Completions(args) => Ok(completions::script(args.shell, Cli::command())),
        Action::Version => Ok(version::version(context.format, context.commit)),
    }
}
