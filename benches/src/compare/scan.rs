//! Compares full scans of Annulus with paging through etcd, and measures short listings.
//!
//! Both stores get the same keys once and keep running, so that their measurements can take turns in each round. A scan
//! that misses a key or returns keys out of order fails the run.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::KeyRange;
use annulus_harness::process::WorkDir;
use annulus_load::{Cluster, Distribution, Meter, Plan, Report, Space, Workload, drive};
use annulus_runtime::Env;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt as _;

use crate::annulus::Annulus;
use crate::args::Scan;
use crate::etcd::{self, Etcd, Leader};
use crate::host::{Host, version_of};
use crate::preload::preload;
use crate::round::{PREFIX, VALUE_BYTES, WARM_UP};
use crate::table::{markdown, median, thousands};

const TAGGED_PREFIX: &str = "{tag}:";
const MAX_TAGGED_KEYS: u64 = 10_000;
/// etcd counts the rest of the range for every page, so it needs large pages.
const ETCD_PAGE_KEYS: [u64; 3] = [10_000, 100_000, 500_000];
const LISTING_DURATION: Duration = Duration::from_secs(3);

/// A way to read all keys.
#[derive(Clone, Copy)]
enum Method<'a> {
    Ordered,
    Unordered,
    Etcd { leader: &'a Leader, page_keys: u64 },
}

impl Method<'_> {
    fn name(self) -> String {
        match self {
            Self::Ordered => "Annulus, ordered".to_owned(),
            Self::Unordered => "Annulus, unordered".to_owned(),
            Self::Etcd { page_keys, .. } => {
                format!("etcd, pages of {}", thousands(page_keys as f64))
            }
        }
    }

    /// Reads all keys with their values, and checks that there are `expected` of them.
    async fn run(self, cluster: &Cluster, expected: u64) -> Result<()> {
        let (range, is_ordered) = (KeyRange::prefix(PREFIX), !matches!(self, Self::Unordered));
        let (mut count, mut last) = (0, Bytes::new());
        let mut visit = |key: Bytes, value: Bytes| {
            ensure!(!is_ordered || key > last, "{key:?} is out of order");
            ensure!(value.len() == VALUE_BYTES, "{key:?} has a wrong value");
            (count, last) = (count + 1, key);
            Ok(())
        };
        if let Self::Etcd { leader, page_keys } = self {
            leader.page_through(&range, page_keys, visit).await?;
        } else {
            let scan = cluster.client.scan(range);
            let mut pages = if is_ordered { scan } else { scan.unordered() }.pages();
            while let Some(page) = pages.try_next().await? {
                page.entries.into_iter().try_for_each(|entry| visit(entry.key, entry.value))?;
            }
        }
        ensure!(count == expected, "expected {expected} keys, got {count}");
        Ok(())
    }
}

/// Measures and prints the tables.
pub async fn run(args: &Scan) -> Result<()> {
    let env = Env::real()?;
    let space = |prefix, keys| Arc::new(Space::new(prefix, keys, VALUE_BYTES, &env.random));
    let program = args.program.canonicalize();
    let program = program.with_context(|| format!("cannot find {}", args.program.display()))?;
    let annulus = Annulus::start(&program).await?;
    let cluster = annulus.patient();
    let mut listings = [
        ("with a {tag}", space(TAGGED_PREFIX, args.keys.min(MAX_TAGGED_KEYS)), Vec::new()),
        ("without a tag", space(PREFIX, args.keys), Vec::new()),
    ];
    for (_, space, _) in &listings {
        preload("Annulus", &cluster, space, 0).await?;
    }

    let (dir, etcd_version) = (WorkDir::new("etcd")?, version_of(&args.etcd).await);
    let etcd = match etcd_version {
        Some(_) => {
            let etcd = Etcd::start(&args.etcd, &dir).await?;
            preload("etcd", &etcd.leader().await?, &space(PREFIX, args.keys), 0).await?;
            Some((etcd.leader().await?, etcd))
        }
        None => None,
    };
    let mut scans = vec![(Method::Ordered, Vec::new()), (Method::Unordered, Vec::new())];
    if let Some((leader, _)) = &etcd {
        scans.extend(ETCD_PAGE_KEYS.map(|page_keys| (Method::Etcd { leader, page_keys }, vec![])));
    }

    for round in 1..=args.rounds {
        for (method, seconds) in &mut scans {
            let started_us = env.clock.monotonic_us();
            method.run(&cluster, args.keys).await.with_context(|| method.name())?;
            let took = (env.clock.monotonic_us() - started_us) as f64 / 1e6;
            eprintln!("round {round} of {}: {}: {took:.2} s", args.rounds, method.name());
            seconds.push(took);
        }
        for (name, space, reports) in &mut listings {
            let listed = Box::pin(list(&env, &cluster, space, round)).await;
            reports.push(listed.with_context(|| format!("listing {name}"))?);
        }
    }

    println!("\n{}", Host::read());
    match etcd_version {
        Some(version) => print!("etcd {version}, "),
        None => println!("etcd: not found; {}", etcd::INSTALL_HINT),
    }
    println!("{VALUE_BYTES}-byte values, medians across rounds: {}\n", args.rounds);
    println!("{}\n{}", scan_table(args.keys, scans), listing_table(&listings));
    Ok(())
}

/// Measures listings from random start keys, one at a time.
async fn list(env: &Env, cluster: &Cluster, space: &Arc<Space>, round: u32) -> Result<Report> {
    let plan = Plan {
        workload: Workload::List,
        distribution: Distribution::Uniform,
        in_flight: 1,
        rate: None,
        warm_up: WARM_UP,
        length: LISTING_DURATION,
        seed: round.into(),
    };
    let (meter, never) = (Meter::default(), std::future::pending());
    let outcome = drive(env, cluster.clone(), space, &plan, &meter, never, |_| {}).await?;
    let report = Report::new(&plan, &outcome);
    ensure!(report.violations == 0 && report.failed.is_empty(), "{}", report.examples.join("; "));
    ensure!(report.latency.count > 0, "no listing completed");
    Ok(report)
}

fn scan_table(keys: u64, scans: Vec<(Method<'_>, Vec<f64>)>) -> String {
    let medians = scans.into_iter().filter_map(|(method, took)| Some((method, median(took)?)));
    let medians: Vec<_> = medians.collect();
    let etcd = medians.iter().filter(|(method, _)| matches!(method, Method::Etcd { .. }));
    let fastest_etcd = etcd.map(|(_, seconds)| *seconds).min_by(f64::total_cmp);
    let head = ["keys", "full scan", "seconds", "keys/s", "× fastest etcd"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(medians.iter().map(|(method, seconds)| {
        let ratio = fastest_etcd.map(|etcd| format!("{:.2}", etcd / seconds)).unwrap_or_default();
        let (keys, rate) = (thousands(keys as f64), thousands(keys as f64 / seconds));
        vec![keys, method.name(), format!("{seconds:.2}"), rate, ratio]
    }));
    markdown(&rows)
}

fn listing_table(listings: &[(&str, Arc<Space>, Vec<Report>)]) -> String {
    let head = ["keys", "list 100 keys in Annulus", "p50 ms", "p99 ms"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(listings.iter().map(|(name, space, reports)| {
        let ms = |us: fn(&Report) -> u64| {
            let ms = median(reports.iter().map(|report| us(report) as f64 / 1_000.0).collect());
            format!("{:.2}", ms.unwrap_or_default())
        };
        let (p50, p99) = (ms(|report| report.latency.p50_us), ms(|report| report.latency.p99_us));
        vec![thousands(space.keys() as f64), (*name).to_owned(), p50, p99]
    }));
    markdown(&rows)
}
