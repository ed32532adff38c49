//! Baselines: the minimum work that any store must do on this machine. A result close to its baseline is limited by the
//! machine or the transport, not by the store.

pub mod echo;
mod sync;

use annulus_benches::{Meter, Workload};
use annulus_harness::process::{PortBlock, Process, WorkDir, wait_until};
use anyhow::{Context as _, Result};

use crate::bench::{CONNECTIONS, Round, Subject};
use crate::host::START_TIMEOUT;
use crate::routes::{Routes, connect};
use crate::streams::Streams;
use crate::unary::Unary;

pub async fn run(round: &mut Round<'_>) -> Result<()> {
    let dir = WorkDir::new("baselines")?;
    let space = round.space();
    {
        let ports = PortBlock::reserve(1)?;
        let addr = format!("127.0.0.1:{}", ports.client(1));
        let program = std::env::current_exe().context("cannot locate the current executable")?;
        let server = Process::spawn("echo", &program, ["echo", &addr], dir.path())?;
        let meter = Meter { pages: Vec::new(), processes: vec![server.id()] };
        wait_until("the echo server accepts connections", START_TIMEOUT, || async {
            connect(&addr).await.is_ok()
        })
        .await?;
        let routes = Routes::spread(&addr, CONNECTIONS);
        let echo: Unary<false> = Unary::open(&routes).await?;
        round.measure(Subject::Echo, Workload::Get, &echo, &space, &meter).await?;
        let stream: Streams<false> = Streams::open(&round.env.tasks, &routes, 1).await?;
        round.measure(Subject::Stream, Workload::Get, &stream, &space, &meter).await?;
    }
    let log = sync::Log::start(&round.env, dir.path())?;
    round.measure(Subject::Sync, Workload::Put, &log, &space, &Meter::default()).await
}
