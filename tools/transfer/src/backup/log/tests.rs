//! Tests of the log's files, of the choice of steps, and of its verification and pruning.

use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::{Clock, Random};
use annulus_types::ClusterId;
use prost::Message;

use super::names::owner;
use super::step::decode_changes;
use super::timeline::Base;
use super::*;
use crate::backup::boots::{self, tests::node};
use crate::backup::dest::ABANDONED_AFTER_MS;
use crate::backup::manifest::{MANIFEST, Manifest, Shard};
use crate::backup::{
    BackupId, Check, Contents, Dest, Hash, Identities, Location, Packing, PrunePlan, Retention,
    list,
};
use crate::fuzzing::{self, mutate};
use crate::observer::Silent;

const HISTORY: History = History { cluster: ClusterId([7; 16]), epochs: 0 };

/// The mark at a place has that many seconds as its time.
fn mark(place: u64) -> Mark {
    Mark {
        history: HISTORY,
        time_ms: place * 1_000,
        revisions: vec![place],
        shard_times_ms: vec![5],
        boots: Vec::new(),
    }
}

/// A step with one change and its data file, or the empty step that begins a run.
fn step(folder: Arc<Folder>, from: u64, to: u64) -> (Step, Vec<u8>) {
    let change = Change { key: "k".into(), version: to, deadline_ms: 9, value: Some("v".into()) };
    let data = change.encode_length_delimited_to_vec();
    let file = StepFile { bytes: data.len() as u64, xxh3: Hash::of(&data) };
    let files = Vec::from_iter((from < to).then_some(file));
    let id = StepId {
        from: from.into(),
        to: to.into(),
        time_ms: to * 1_000,
        folder,
        token: to as u32,
        files: files.len() as u32,
        is_first: from == to,
        is_damaged: false,
    };
    let changes = files.len() as u64;
    (Step { id, from: vec![from], to: mark(to), changes, files, packing: Packing::default() }, data)
}

fn folder(place: u64) -> Arc<Folder> {
    Arc::new(Folder { history: HISTORY, place: place.into(), number: place })
}

fn log(backups: &[u64], steps: &[(u64, u64)]) -> Log {
    let id = |place: u64| Some(BackupId::new(place, 0, 0));
    let base =
        |place: &u64| Base { id: id(*place), moment: mark(*place).moment(), is_damaged: false };
    let mut steps: Vec<_> =
        steps.iter().map(|(from, to)| step(folder(0), *from, *to).0.id).collect();
    listing::sort(&mut steps);
    Log { backups: backups.iter().map(base).collect(), steps, ..Log::default() }
}

/// The base and the ends of the steps, or the refusal.
fn outcome(log: &Log, when: When) -> String {
    match log.path(when, None) {
        Ok(Path { base, steps, warnings, .. }) => {
            let ends: Vec<_> = steps.iter().map(|step| step.to).collect();
            format!("{} {ends:?}{}", base.unwrap().number, warnings.concat())
        }
        Err(error) => error.to_string(),
    }
}

/// Stores each step in a folder of its own.
async fn store(backups: &[u64], steps: &[(u64, u64)]) -> (tempfile::TempDir, Dest, Vec<StepId>) {
    let dir = tempfile::tempdir().unwrap();
    let location = Location::new(dir.path());
    let dest = Dest::open(&location, Duration::from_secs(60), Arc::new(Silent));
    let (dest, mut ids) = (dest.await.unwrap(), Vec::new());
    for &revision in backups {
        let shard = Shard {
            id: 0,
            first_token: 0,
            last_token: u32::MAX,
            revision,
            recovery_epoch: None,
            time_ms: None,
        };
        let manifest = Manifest {
            id: BackupId::new(revision, 0, 0),
            base: None,
            cluster: HISTORY.cluster.to_string(),
            created_ms: revision * 1_000,
            contents: Contents::default(),
            shards: vec![shard],
            files: Vec::new(),
            boots: Vec::new(),
            rollbacks: 0,
            configuration: None,
            packing: Packing::default(),
        };
        dest.write(&manifest.id, MANIFEST, manifest.encode()).await.unwrap();
    }
    for &(from, to) in steps {
        let (step, data) = step(folder(from), from, to);
        if from < to {
            data_file(&dest, &step.id).write(data.into()).await.unwrap();
        }
        step.id.manifest(&dest).write(step.encode().into()).await.unwrap();
        ids.push(step.id);
    }
    (dir, dest, ids)
}

fn data_file(dest: &Dest, id: &StepId) -> crate::backup::dest::Place {
    id.folder.dir(dest).join(&data_name(id.from, id.token, 0))
}

async fn verified(dest: &Dest) -> Survey {
    let check = Check::Records(Identities::default());
    Log::load(dest).await.unwrap().verify(dest, &check).await.unwrap()
}

#[test]
fn time_is_restored_only_within_a_range() {
    let log = log(&[12, 25, 52], &[(10, 10), (10, 20), (20, 30), (30, 40), (50, 50), (50, 59)]);
    for (seconds, expected) in [
        (11, "first restorable moment; the nearest time that works is --at 1970-01-01T00:00:12"),
        (12, "12 []"),
        (24, "12 [20]"),
        (29, "25 []"),
        (40, "25 [30, 40]"),
        (45, "lies in a gap of the log"),
        (50, "--at 1970-01-01T00:00:40.000Z and --at 1970-01-01T00:00:52.000Z"),
        (60, "after the last restorable moment"),
    ] {
        let outcome = outcome(&log, When::At(seconds * 1_000));
        assert!(outcome.contains(expected), "{seconds}: {outcome}");
    }
    assert_eq!(outcome(&log, When::Latest), "52 [59]");
    assert_eq!(log.path(When::At(40_000), Some("12")).unwrap().steps.len(), 3);
    assert!(log.path(When::Latest, Some("12")).is_err());
    assert_eq!(log.path_from(&mark(20).moment(), When::At(40_000)).unwrap().base, None);
    assert_eq!(log.path_from(&mark(20).moment(), When::Latest).unwrap().base.unwrap().number, 52);
    let spans = log.survey().spans;
    assert_eq!(Vec::from_iter(spans.iter().map(|it| it.steps)), [3, 0, 1]);
}

#[test]
fn latest_does_not_settle_for_an_earlier_state() {
    let outcome = outcome(&log(&[10], &[(10, 20), (30, 40)]), When::Latest);
    assert!(
        outcome.contains("cannot be reached") && outcome.contains("--at 1970-01-01T00:00:20"),
        "{outcome}"
    );
}

#[test]
fn clock_that_goes_back_causes_a_warning_but_no_missed_step() {
    let mut log = log(&[10], &[(10, 20), (20, 30), (30, 40), (40, 50)]);
    log.steps[2].time_ms = 15_000;
    assert!(outcome(&log, When::At(16_000)).contains("a clock has jumped"));
    assert_eq!(outcome(&log, When::Latest), "10 [20, 30, 40, 50]");
}

#[test]
fn any_overlapping_steps_give_a_connected_path() {
    fuzzing::run(500, |random| {
        let span = |_| {
            let from = random.below(30);
            (from, from + random.below(12))
        };
        let steps: Vec<_> = (0..14).map(span).collect();
        let (base, end) = (random.below(10), steps.iter().map(|it| it.1).max().unwrap());
        let extend =
            |reach, _| steps.iter().filter(|it| it.0 <= reach).map(|it| it.1).fold(reach, u64::max);
        let reach = (0..steps.len()).fold(base, extend);
        let path = log(&[base], &steps).path(When::Latest, None);
        assert_eq!(path.is_ok(), reach >= end, "{base} {steps:?}");
        let Ok(path) = path else { return false };
        let apply = |place, step: &StepId| {
            assert!(step.from <= place && place <= step.to, "{base} {steps:?}");
            step.to
        };
        assert_eq!(path.steps.iter().fold(u128::from(base), apply), u128::from(reach));
        true
    });
}

#[test]
fn parsers_accept_only_what_was_written() {
    fuzzing::run(2_000, |random: &Random| {
        let (step, mut data) = step(folder(3), 3, 300);
        let mutated = |text: String| {
            let mut bytes = text.into_bytes();
            mutate(random, &mut bytes);
            String::from_utf8_lossy(&bytes).into_owned()
        };
        let name = mutated(step.id.name());
        if let Some(id) = StepId::parse(&step.id.folder, &name) {
            assert_eq!(owner(&name), Some((id.from, id.token)));
            assert_eq!(Step::decode(&id, &step.encode()).is_ok(), id == step.id, "{name}");
        }
        let name = mutated(step.id.folder.to_string());
        assert!(Folder::parse(&name).is_none_or(|folder| folder.to_string() == name));
        let text = String::from_utf8(step.encode()).unwrap();
        let decoded = Step::decode(&step.id, mutated(text.clone()).as_bytes());
        assert!(decoded.ok().is_none_or(|decoded| decoded == step));
        let body = mutated(text.split_once('\n').unwrap().1.to_owned());
        let forged = format!("annulus-step 1 {}\n{body}", Hash::of(body.as_bytes()));
        let forged = Step::decode(&step.id, forged.as_bytes()).ok();
        assert!(forged.is_none_or(|it| it.from == step.from && it.to.moment() == step.to.moment()));
        mutate(random, &mut data);
        let Ok(changes) = decode_changes(&data, &step.from, &step.to) else { return false };
        assert!(changes.iter().all(|it| !it.key.is_empty() && (4..=300).contains(&it.version)));
        true
    });
}

/// Offers a cut of nodes that report no boots, and returns its number of rollbacks.
async fn admit(dest: &Dest, mut mark: Mark) -> Result<u16, annulus_client::Error> {
    Lineage::load(dest, HISTORY.cluster).await?.admit(dest, &mut mark, &[]).await?;
    Ok(mark.history.rollbacks())
}

#[tokio::test]
async fn rollback_stays_detected_after_the_cluster_has_overtaken_the_log() {
    let (_dir, dest, _) = store(&[10], &[(10, 10), (10, 20)]).await;
    assert_eq!(admit(&dest, mark(20)).await, Ok(0));
    for place in [15, 30] {
        let error = admit(&dest, mark(place)).await.unwrap_err();
        assert!(error.to_string().contains("was rolled back"), "{place}: {error}");
    }
    let outcome = outcome(&Log::load(&dest).await.unwrap(), When::Latest);
    assert!(outcome.starts_with("10 [20]") && outcome.contains("was rolled back"), "{outcome}");
    let recovered = Mark { history: History { epochs: 1, ..HISTORY }, ..mark(5) };
    assert_eq!(admit(&dest, recovered).await, Ok(0));
}

#[tokio::test]
async fn rollback_begins_a_new_history_in_a_destination_without_a_log() {
    let (_dir, dest, _) = store(&[10], &[]).await;
    assert_eq!(admit(&dest, mark(5)).await, Ok(1));
}

#[tokio::test]
async fn step_does_not_apply_to_a_state_of_another_history() {
    let (_dir, dest, _) = store(&[], &[]).await;
    let boots = |number, id| boots::latest(&[node(1, &[(number, id, 0)])]);
    let mut step = step(folder(10), 10, 20).0;
    step.to.boots = boots(2, 20);
    for (number, id, applies) in [(1, 10, true), (2, 20, true), (2, 21, false), (3, 30, false)] {
        let state = Mark { boots: boots(number, id), ..mark(15) };
        assert_eq!(step.check_applies(&dest, &state).is_ok(), applies, "boot {number}, id {id}");
    }
}

#[test]
fn backup_that_an_earlier_release_took_after_a_rollback_is_no_base() {
    let mut log = log(&[10, 15], &[(10, 20)]);
    log.backups[1].moment.time_ms = 30_000;
    assert_eq!(outcome(&log, When::Latest), "15 [20]");
    log.unchecked.extend(log.backups[1].id.clone());
    let outcome = outcome(&log, When::Latest);
    assert!(outcome.starts_with("10 [20]") && outcome.contains("rolled back"), "{outcome}");
    log.backups.remove(0);
    assert!(log.path(When::Latest, None).is_err() && log.path(When::Latest, Some("15")).is_ok());
}

#[tokio::test]
async fn survey_shows_restarts_and_long_waits_of_the_logger() {
    let steps = [(10, 10), (10, 20), (20, 30), (30, 40), (40, 400), (400, 410)];
    let (_dir, dest, ids) = store(&[10], &steps).await;
    ids[2].folder.dir(&dest).join(&ids[2].resumed_name()).write("".into()).await.unwrap();
    let survey = verified(&dest).await;
    let pauses: Vec<_> =
        survey.spans[0].pauses.iter().map(|pause| [pause.from.clone(), pause.to.clone()]).collect();
    assert_eq!(pauses, [[20_000, 30_000].map(time_text), [40_000, 400_000].map(time_text)]);
    assert!(survey.notes[0].ends_with(&format!("nothing since {}", time_text(410_000))));
}

#[tokio::test]
async fn steps_after_a_state_stop_at_a_hole() {
    let (_dir, dest, _) =
        store(&[], &[(0, 10), (10, 20), (20, 30), (25, 40), (50, 50), (50, 60)]).await;
    let ahead = steps_after(&dest, &mark(15).moment()).await.unwrap();
    assert_eq!(Vec::from_iter(ahead.steps.iter().map(|step| step.to)), [20, 30, 40]);
    assert_eq!(ahead.beyond, Some(mark(60).moment()));
    let ahead = steps_after(&dest, &mark(60).moment()).await.unwrap();
    assert!(ahead.steps.is_empty() && ahead.beyond.is_none());
    assert_eq!(newest_step(&dest, HISTORY.cluster).await.unwrap().unwrap().to, 60);
}

#[tokio::test]
async fn verification_tells_damage_from_a_gap() {
    let steps = [(10, 10), (10, 20), (20, 30), (30, 40), (50, 50), (50, 60)];
    let (_dir, dest, ids) = store(&[10, 50], &steps).await;
    assert_eq!(verified(&dest).await.problems, [""; 0]);
    data_file(&dest, &ids[1]).write("x".into()).await.unwrap();
    assert!(verified(&dest).await.problems[0].contains("is corrupt"));
    assert_eq!(Log::load(&dest).await.unwrap().survey().damaged, 1);
    assert!(!leads_to(&dest, &mark(10).moment(), &mark(40).moment()).await.unwrap());
    data_file(&dest, &ids[1]).write(step(folder(10), 10, 20).1.into()).await.unwrap();
    ids[5].manifest(&dest).remove().await.unwrap();
    let survey = verified(&dest).await;
    assert!(survey.damaged == 0 && survey.notes[0].contains("unfinished step"), "{survey:?}");
    assert!(leads_to(&dest, &mark(10).moment(), &mark(40).moment()).await.unwrap());
    ids[2].manifest(&dest).remove().await.unwrap();
    assert!(verified(&dest).await.problems[0].contains("a step is missing"));
}

#[tokio::test]
async fn prune_keeps_the_steps_after_the_oldest_kept_backup() {
    let steps = [(10, 10), (10, 20), (20, 30), (30, 40), (40, 50), (50, 60)];
    let (_dir, dest, ids) = store(&[10, 35, 45], &steps).await;
    for unfinished in [&ids[1], &ids[5]] {
        unfinished.manifest(&dest).remove().await.unwrap();
    }
    let retention = Retention { keep: Some(2), ..Retention::default() };
    let mut plan = PrunePlan::new(&dest, &retention).await.unwrap();
    assert_eq!((plan.deleted_steps, verified(&dest).await.steps), (2, 4));
    plan.run(&dest).await.unwrap();
    assert_eq!((plan.deleted_steps, verified(&dest).await.damaged), (2, 0));
    assert_eq!(outcome(&Log::load(&dest).await.unwrap(), When::At(40_000)), "35 [40]");
    let later_ms = Clock::real().wall_ms() + 2 * ABANDONED_AFTER_MS;
    Floors::of(list(&dest).await.unwrap().iter()).prune(&dest, later_ms, false).await.unwrap();
    let folders = listing::folders(&dest).await.unwrap();
    assert_eq!(Vec::from_iter(folders.iter().map(|it| it.place)), [30, 40, 50]);
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test changes real files")]
async fn broken_link_does_not_shorten_the_log() {
    let (dir, dest, ids) = store(&[1], &[(1, 1), (1, 2)]).await;
    let (log, hidden) = (dir.path().join("log"), dir.path().join("hidden"));
    std::os::unix::fs::symlink("missing", log.join("unrelated")).unwrap();
    let manifest = dir.path().join(ids[1].to_string());
    for path in [manifest.as_path(), manifest.parent().unwrap(), log.as_path()] {
        std::fs::rename(path, &hidden).unwrap();
        std::os::unix::fs::symlink("missing", path).unwrap();
        let (backups, loaded) = Box::pin(Log::load_beside_backups(&dest)).await.unwrap();
        assert_eq!(backups.len(), 1);
        assert!(loaded.unwrap_err().to_string().contains("cannot list"));
        std::fs::remove_file(path).unwrap();
        std::fs::rename(&hidden, path).unwrap();
        assert_eq!(Log::load(&dest).await.unwrap().steps.len(), 2);
    }
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test changes real files")]
async fn end_of_the_log_needs_no_old_folder_and_shows_an_unfinished_step() {
    let steps = [(10, 10), (10, 20), (20, 30), (30, 40), (40, 50), (50, 60)];
    let (dir, dest, ids) = store(&[10], &steps).await;
    ids[5].manifest(&dest).remove().await.unwrap();
    let old = dir.path().join("log").join(ids[0].folder.to_string());
    std::fs::rename(&old, dir.path().join("hidden")).unwrap();
    std::os::unix::fs::symlink("missing", old).unwrap();
    let ahead = listing::steps_after(&dest, &ids[3].moment()).await.unwrap();
    assert_eq!((&ahead.steps[..], ahead.beyond), (&ids[4..5], None));
    assert!(ahead.warning.unwrap().contains("unfinished step"));
    assert!(Log::load(&dest).await.is_err());
}
