//! Tests of the command line's defaults and errors.

use std::time::Duration;

use clap::CommandFactory as _;

use super::*;
use crate::nemesis::Nemesis;
use crate::run::{Target, Via};
use crate::workloads::Kind;

/// Splits a command line. `BINARY` stands for an existing executable.
fn words(line: &str) -> Vec<String> {
    let binary = std::env::current_exe().unwrap().display().to_string();
    line.split(' ').map(|word| word.replace("BINARY", &binary)).collect()
}

fn options(line: &str) -> Options {
    run_options(&words(line), Path::new("reports")).unwrap()
}

#[test]
fn definition_is_consistent_and_every_command_has_its_own_help() {
    Cli::command().debug_assert();
    for command in Cli::command().get_subcommands() {
        assert!(command.get_about().is_some(), "{}", command.get_name());
    }
    for name in Kind::NAMES.map(|it| it.0).iter().chain(&Nemesis::NAMES.map(|it| it.0)) {
        assert!(workloads::HELP.contains(name), "{name}");
    }
}

#[test]
fn campaign_has_every_workload_and_fault_but_two_and_run_has_one_of_each() {
    let campaign = options("campaign --program BINARY --minutes 0.5");
    assert_eq!(
        (campaign.workloads.len(), campaign.length),
        (Kind::NAMES.len(), Duration::from_secs(30))
    );
    let Target::Local(local) = campaign.target else { panic!("expected a local cluster") };
    for (name, nemesis) in Nemesis::NAMES {
        let is_available = cfg!(target_os = "linux") || !nemesis.needs_proxy();
        let is_default = !matches!(nemesis, Nemesis::None | Nemesis::Merge | Nemesis::Overload);
        assert_eq!(local.nemeses.contains(&nemesis), is_available && is_default, "{name}");
    }
    for command in ["run", "registers"] {
        let run = options(&format!("{command} --program BINARY"));
        assert_eq!((run.workloads, run.think), (vec![Kind::Register], Duration::ZERO));
        assert!(matches!(run.target, Target::Local(local) if local.nemeses == [Nemesis::Kill]));
    }
    assert!(matches!(campaign.via, Via::Routed));
    let all = options("run --program BINARY --via forwarded --nemesis all");
    assert!(matches!(all.via, Via::Forwarded));
    assert!(matches!(all.target, Target::Local(all) if all.nemeses.contains(&Nemesis::Delay)));
    let own = options("run --endpoints a:1,b:2");
    assert_eq!(own.workloads.len(), Kind::NAMES.len());
    assert!(matches!(own.target, Target::External(own) if own.endpoints == ["a:1", "b:2"]));
}

#[test]
fn campaign_on_sled_omits_splits_and_corruption() {
    let target = options("campaign --program BINARY --engine sled").target;
    let Target::Local(local) = target else { panic!("expected a local cluster") };
    assert_eq!(local.engine, "sled");
    assert!(local.nemeses.contains(&Nemesis::Kill) && !local.nemeses.contains(&Nemesis::Split));
    assert!(!local.nemeses.contains(&Nemesis::Corrupt));
}

#[test]
fn redis_runs_the_workloads_that_it_supports() {
    let workloads = |line| options(&format!("{line} --via redis --program BINARY")).workloads;
    assert_eq!(workloads("campaign"), [Kind::Register, Kind::Counter, Kind::Transfer]);
    assert_eq!(workloads("run --workload all"), workloads("campaign"));
    assert_eq!(workloads("run --workload bank"), [Kind::Transfer]);
}

#[test]
fn http_runs_the_workloads_that_it_supports() {
    let workloads = |line| options(&format!("{line} --via http --program BINARY")).workloads;
    assert_eq!(workloads("run"), [Kind::Register]);
    assert_eq!(workloads("run --workload lock"), [Kind::Lock]);
    assert_eq!(workloads("campaign").len(), 6);
}

#[test]
fn scenarios_accept_all_their_flags() {
    for line in [
        "load --nodes 1 --seconds 1 --clients 1 --reads 0 --value-bytes 1",
        "kills --times 1 --seed 2",
        "failover --times 1 --rate 1 --seed 2",
        "lasting --faults broken-link,full-disk --seconds 20 --seed 2",
        "minority --writes 1",
        "freshness --reads 1 --clients 1 --faults none --seed 2",
        "isolated",
        "deposed --times 1 --seed 2",
        "slow-apply --seconds 1 --apply-ms 1 --seed 2",
        "moves --keys 1 --value-bytes 1 --clients 1 --kills leaving,joining --times 1 --lanes 1 --seed 2",
        "growth --steps 1,2 --keys 1 --clients 1 --seed 2",
        "once --increments 1 --clients 1 --seed 2",
        "cuts --increments 1 --seed 2",
        "managerless --seconds 1 --clients 1 --seed 2",
        "dead --seed 2",
        "power --kills 0 --cuts 0 --seed 2 --engine sled",
        "restarts --puts 1 --keys 1 --value-bytes 1 --clients 1 --kills 0 --segment-mib 1 --engine sled",
        "refill --puts 1 --keys 1 --value-bytes 1 --clients 1 --rate 1 --away-dir a",
        "expiry --keys 1 --seconds 1 --rate 1",
        "stuck --times 1 --seed 2",
        "flips --flips 1 --seed 2",
        "upgrade --from BINARY --clients 1 --seed 2",
        "watchers --watchers 1 --leader-changes 0 --restarts 0 --joins 0 --rate 1 --seed 2",
        "tls --clients 1 --seed 2",
    ] {
        parse(&words(&format!("{line} --program BINARY"))).unwrap();
    }
    parse(&words("containers --from BINARY --context a --deploy b --seed 2")).unwrap();
}

#[test]
fn errors_name_the_flag_and_the_remedy() {
    for (line, expected) in [
        ("run --workload bank,bnak", "register, set"),
        ("run --workload set,set", "listed twice"),
        ("run --nemesis flood", "kill-all"),
        ("run --minutes NaN", "above 0"),
        ("run --clients 0", "1..=1000"),
        ("run --program /", "executable file"),
        ("run --via go", "forwarded"),
        ("run --python python3", "--via python"),
        ("run --via python --python /missing", "cannot run /missing"),
        ("run --via python --python false", "pip install"),
        ("run --via python --clients 65", "at most 64"),
        ("run --via redis --workload bank,lock", "bank and transfer; got lock"),
        ("run --via redis --endpoints a:1", "local cluster"),
        ("run --via http --workload register,set", "lock and transfer; got set"),
        ("run --via redis --workload bank --min-snapshots 1", "need the workload bank"),
        ("run --via http --endpoints a:1", "local cluster"),
        ("run --secnds 1", "--secnds"),
        ("run --prefix a/", "--endpoints"),
        ("run --endpoints db", "host:port"),
        ("run --endpoints a:1 --nemesis kill", "cannot be used with"),
        ("run --endpoints a:1 --prefix {a}/", "braces"),
        ("run --endpoints a:1 --token-file t", "--ca"),
        ("run --endpoints a:1 --ca c --cert c", "--key"),
        ("run --endpoints a:1 --ca missing.pem", "missing.pem"),
    ] {
        let error = run_options(&words(line), Path::new("reports")).unwrap_err();
        assert!(format!("{error:#}").contains(expected), "{line}: {error:#}");
    }
}

#[test]
fn allow_slow_excuses_only_a_missed_timing_bound() {
    assert!(parse(&words("refill --allow-slow")).unwrap().allow_slow);
    let slow = || Err(anyhow::anyhow!(MissedBound("p99".to_owned())));
    judge(slow(), true).unwrap();
    judge(slow(), false).unwrap_err();
    judge(Err(anyhow::anyhow!("missed a timing bound: a write was lost")), true).unwrap_err();
}
