//! Baselines: the minimum work that any store must do on this machine. A result close to its baseline is limited by the
//! machine or the transport, not by the store.

pub mod disk;
pub mod echo;
mod sync;

use std::sync::Arc;

use annulus_harness::process::{PortBlock, Process, WorkDir, wait_until};
use annulus_load::{Meter, Space, Workload};
use anyhow::{Context as _, Result};

use crate::args::Compare;
use crate::host::START_TIMEOUT;
use crate::round::{CONNECTIONS, PREFIX, Round, Subject};
use crate::routes::{Routes, connect};
use crate::streams::Streams;
use crate::unary::Unary;

fn needs_echo_server(args: &Compare) -> bool {
    args.measures(Subject::Echo, Workload::Get) || args.measures(Subject::Stream, Workload::Get)
}

pub fn any_chosen(args: &Compare) -> bool {
    needs_echo_server(args)
        || args.measures(Subject::Disk, Workload::Get)
        || args.measures(Subject::Sync, Workload::Put)
}

/// Starts and measures the chosen baselines, except for `disk`, whose file lasts for all rounds.
pub async fn run(round: &mut Round<'_>) -> Result<()> {
    let (args, dir) = (round.args, WorkDir::new("baselines")?);
    let space = Arc::new(Space::new(PREFIX, round.keys, args.value_bytes(), &round.env.random));
    if needs_echo_server(args) {
        let ports = PortBlock::reserve(1)?;
        let addr = format!("127.0.0.1:{}", ports.client(1));
        let program = std::env::current_exe().context("cannot locate the current executable")?;
        let server = Process::spawn(
            "echo",
            &program,
            ["echo", &addr, &args.value_bytes().to_string()],
            dir.path(),
        )?;
        let meter = Meter { pages: Vec::new(), processes: vec![server.id()] };
        wait_until("the echo server accepts connections", START_TIMEOUT, || async {
            connect(&addr).await.is_ok()
        })
        .await?;
        let routes = Routes::spread(&addr, CONNECTIONS);
        let echo: Unary<false> = Unary::open(&routes).await?;
        round.measure_all(Subject::Echo, &echo, &space, &meter).await?;
        let stream = Streams::open(&round.env.tasks, &routes, 1).await?;
        round.measure_all(Subject::Stream, &stream, &space, &meter).await?;
    }
    if args.measures(Subject::Sync, Workload::Put) {
        let log = sync::Log::start(&round.env, dir.path())?;
        round.measure_all(Subject::Sync, &log, &space, &Meter::default()).await?;
    }
    Ok(())
}
