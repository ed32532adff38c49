//! Power losses and kills at every disk operation of a script, with varying amounts of unsynced data surviving.

use annulus_runtime::Random;

use super::disk::TestDisk;
use super::model::{
    Model, Op, Run, indexed_options, observe, open_with, options, play, random_script, scenario,
};
use crate::weaken::{Weaken, Weakened};

/// Recovers a crashed disk. The state must lie between the last acknowledged and the last submitted operation, and must
/// survive an immediate power loss.
fn check(left: &TestDisk, run: &Run, weakened: Weakened) -> Result<(), String> {
    let indexed = open_with(&left.after_kill(), &indexed_options(), weakened);
    let indexed = observe(&indexed.map_err(|error| error.to_string())?.0)?;
    let opened = recover(left, weakened)?;
    if indexed != opened {
        return Err(format!(
            "full recovery found {opened:#?}\nbut segment indexes gave {indexed:#?}"
        ));
    }
    if !run.allows(&opened) {
        let (acknowledged, last) = (&run.models[run.acknowledged], run.last());
        return Err(format!(
            "found {opened:#?}\nacknowledged {acknowledged:#?}\nsubmitted {last:#?}"
        ));
    }
    let again = recover(&left.after_power_cut(|| false), weakened)?;
    if again != opened {
        return Err(format!("recovered {opened:#?}\nbut after a power loss found {again:#?}"));
    }
    Ok(())
}

fn recover(disk: &TestDisk, weakened: Weakened) -> Result<Model, String> {
    let (wal, _writer) =
        open_with(disk, &options(), weakened).map_err(|error| error.to_string())?;
    observe(&wal)
}

fn survives_crashes(script: &[Op], weakened: Weakened) -> Result<(), String> {
    let whole = TestDisk::default();
    let run = play(&whole, script, weakened);
    check(&whole.after_power_cut(|| false), &run, weakened)?;

    let random = Random::seeded(5);
    for cut in 0..whole.operations() {
        let disk = TestDisk::default();
        disk.fail_from(cut);
        let run = play(&disk, script, weakened);
        let remainders = [
            ("no unsynced data", disk.after_power_cut(|| false)),
            ("some unsynced data", disk.after_power_cut(|| random.below(2) == 0)),
            ("most unsynced data", disk.after_power_cut(|| random.below(8) != 0)),
            ("all data (kill)", disk.after_kill()),
        ];
        for (remainder, left) in remainders {
            check(&left, &run, weakened)
                .map_err(|error| format!("crash at operation {cut}, kept {remainder}: {error}"))?;
        }
    }
    Ok(())
}

#[test]
fn every_crash_recovers_a_prefix_with_all_acknowledged_writes() {
    assert_eq!(survives_crashes(&scenario(), Weakened::default()), Ok(()));
    for seed in 0..4 {
        let outcome = survives_crashes(&random_script(seed, 45), Weakened::default());
        assert_eq!(outcome, Ok(()), "seed {seed}");
    }
}

#[test]
fn standard_test_scenario_recycles_a_segment() {
    let run = play(&TestDisk::default(), &scenario(), Weakened::default());
    assert_eq!((run.recycled, run.acknowledged), (1, scenario().len() - 1));
}

#[test]
fn crash_test_fails_if_writes_are_acknowledged_before_the_sync() {
    let weakened = Weakened::by(Weaken::CompleteBeforeSync);
    assert!(survives_crashes(&scenario(), weakened).is_err());
}

#[test]
fn crash_test_fails_if_recovery_trusts_unsynced_batches() {
    let weakened = Weakened::by(Weaken::TrustPageCache);
    assert!(survives_crashes(&scenario(), weakened).is_err());
}

#[test]
fn crash_test_fails_if_new_segments_omit_the_hard_state() {
    let weakened = Weakened::by(Weaken::OmitHardState);
    assert!(survives_crashes(&scenario(), weakened).is_err());
}

#[test]
fn crash_during_recovery_loses_nothing() {
    let script = scenario();
    let whole = TestDisk::default();
    play(&whole, &script, Weakened::default());
    // Kill the process before the last sync, so that the last batch is only in the page cache.
    let killed = TestDisk::default();
    killed.fail_from(whole.operations() - 1);
    let run = play(&killed, &script, Weakened::default());
    assert!(run.acknowledged < script.len() - 1);

    let first = killed.after_kill();
    recover(&first, Weakened::default()).unwrap();
    for cut in 0..first.operations() {
        let disk = killed.after_kill();
        disk.fail_from(cut);
        assert!(
            open_with(&disk, &options(), Weakened::default()).is_err(),
            "crash at operation {cut}"
        );
        for left in [disk.after_kill(), disk.after_power_cut(|| false)] {
            assert_eq!(check(&left, &run, Weakened::default()), Ok(()), "crash at operation {cut}");
            // A second recovery must agree with the first, whose state peers may have seen.
            let reported = recover(&left, Weakened::default());
            let killed_again = left.after_kill();
            assert_eq!(
                recover(&killed_again, Weakened::default()),
                reported,
                "crash at operation {cut}"
            );
        }
    }
}

#[test]
fn restarts_without_writes_do_not_grow_the_log() {
    let mut disk = TestDisk::default();
    let run = play(&disk, &scenario(), Weakened::default());
    let files = disk.files().len();
    for restart in 0..6 {
        disk = disk.after_kill();
        assert_eq!(recover(&disk, Weakened::default()).as_ref(), Ok(run.last()));
        assert_eq!(disk.files().len(), files, "restart {restart}");
    }
}
