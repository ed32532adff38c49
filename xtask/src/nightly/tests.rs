//! Whole runs in a directory without a workspace, where any build would fail.

use std::os::unix::fs::symlink;

use super::checks::Build;
use super::*;

/// Creates a root with these rows in its record.
fn root_with(rows: &str) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("tests")).unwrap();
    fs::write(root.path().join(record::FILE), rows).unwrap();
    root
}

#[test]
fn oldest_checks_that_fit_run_even_behind_failures() {
    let root = root_with(
        "failing old 2020-01-01T00:00:00Z 5
         very-long old 2020-01-02T00:00:00Z 9000
         long old 2020-01-03T00:00:00Z 9000
         short old 2020-01-04T00:00:00Z 5",
    );
    let checks = [
        Check { build: Some(Build::Own), ..Check::new("building", "true") },
        Check::new("failing", "false"),
        Check::new("long", "true"),
        Check::new("short", "true"),
        Check { tools: "absent-tool", ..Check::new("toolless", "true") },
        Check::new("upgrading", "true OLD"),
        Check::new("very-long", "true"),
    ];
    let error = nightly(root.path(), &checks, &parse(&["--minutes", "20"]).unwrap()).unwrap_err();
    assert!(error.to_string().starts_with("2 problem"), "{error}");

    let record = Record::read(root.path()).unwrap();
    for name in ["building", "failing", "toolless", "upgrading"] {
        assert_eq!(record.pass(name), None, "{name}");
    }
    assert_eq!(record.seconds("failing"), Some(5));
    assert_eq!(record.pass("long").unwrap().commit, "old");
    assert_ne!(record.pass("short").unwrap().commit, "old");
    assert!(record.seconds("very-long").unwrap() < 9000);
    assert!(!should_start(Some(1), 0, 0), "failures must not extend the run for ever");
}

#[test]
fn given_programs_run_without_a_build_and_name_the_commit() {
    let root = root_with("");
    let directory = root.path().join("my programs");
    let checks = [Check::new("minority", "HARNESS minority"), Check::new("upgrade", "NEW OLD")];
    let run = |name| {
        let options = parse(&["--programs", directory.to_str().unwrap(), name]).unwrap();
        nightly(root.path(), &checks, &options).map_err(|error| error.to_string())
    };
    assert!(run("minority").unwrap_err().contains("annulus is missing"));

    fs::create_dir(&directory).unwrap();
    // A child writes the script. If this process had it open while another test forks, it could not be executed.
    let write = r#"printf '#!/bin/sh\necho "annulus 0.1.4 (79e242a)"' >annulus; chmod +x annulus"#;
    step::output(Command::new("sh").args(["-c", write]).current_dir(&directory)).unwrap();
    for name in ["annulus-harness", "kvctl"] {
        symlink("annulus", directory.join(name)).unwrap();
    }
    run("minority").unwrap();
    assert_eq!(Record::read(root.path()).unwrap().pass("minority").unwrap().commit, "79e242a");
    assert!(run("upgrade").unwrap_err().contains("needs --from"));

    // The files are uncommitted from here on, unless the machine lacks git.
    let has_git = step::output(Command::new("git").arg("init").arg(root.path())).is_ok();
    let commit = if has_git { "79e242a+" } else { "79e242a" };
    let directory = directory.to_str().unwrap();
    let old = format!("{directory}/annulus");
    let options = parse(&["--programs", directory, "--from", &old]).unwrap();
    for (release, recorded) in [("72f274e", None), ("79e242a", Some(commit))] {
        let table = format!("| version | commit |\n| --- | --- |\n| 0.1 | {release} |");
        fs::write(root.path().join("CHANGELOG.md"), table).unwrap();
        nightly(root.path(), &checks, &options).unwrap();
        let record = Record::read(root.path()).unwrap();
        assert_eq!(record.pass("upgrade").map(|pass| pass.commit.as_str()), recorded);
    }
}

#[test]
fn run_that_misses_its_timing_bound_is_marked_and_counts_for_no_release() {
    let root = root_with("long old 2020-01-01T00:00:00Z 9000");
    let checks = [Check::new("long", "true"), Check::new("slow", &format!("echo {MISSED_BOUND}"))];
    nightly(root.path(), &checks, &parse(&["--minutes", "1"]).unwrap()).unwrap();

    let record = Record::read(root.path()).unwrap();
    let head = &record.pass("long").unwrap().commit;
    assert_ne!(head, "old", "the slow check has starved the long one");
    assert_eq!(record.pass("slow").unwrap().commit, format!("{head}-slow"));
    assert!(record.has_passed_on("long", head));
    assert!(!record.has_passed_on("slow", head));
}

#[test]
fn run_that_missed_its_timing_bound_is_repeated_first() {
    let root =
        root_with("older old 2020-01-01T00:00:00Z 9000\nslow old-slow 2020-01-02T00:00:00Z 9000");
    let checks = [Check::new("older", "true"), Check::new("slow", "true")];
    nightly(root.path(), &checks, &parse(&["--minutes", "1"]).unwrap()).unwrap();

    let record = Record::read(root.path()).unwrap();
    assert_eq!(record.pass("older").unwrap().commit, "old");
    assert_ne!(record.pass("slow").unwrap().commit, "old-slow");
}

#[test]
fn invalid_arguments_are_refused() {
    for line in ["--minutes 0", "--minutes", "--artifacts --programs bin", "--values-only"] {
        assert!(parse(&Vec::from_iter(line.split(' '))).is_none(), "{line}");
    }
}

#[test]
fn project_has_its_scenarios_record_and_release() {
    let root = step::root().unwrap();
    checks::select(&checks::all(&root).unwrap(), &["slow-apply", "interop-mirror"]).unwrap();
    Record::read(&root).unwrap();
    let workflow = fs::read_to_string(root.join(".github/workflows/nightly.yml")).unwrap();
    let release = record::previous_release(&root).unwrap();
    assert!(workflow.contains(&format!("PREVIOUS_RELEASE: \"{release}\"")), "{release}");
}

#[test]
fn failure_crash_timeout_and_missing_tool_fail_even_after_a_missed_bound() {
    let root = tempfile::tempdir().unwrap();
    let run = |end: &str, limit_s| {
        let script = format!("echo {MISSED_BOUND}; exec 2>/dev/null; {end}");
        run_command(root.path(), "slow", &["sh", "-c", &script].map(OsString::from), limit_s)
    };
    assert!(run("exit 0", 60).unwrap().is_some(), "the miss is reported");
    for end in ["exit 1", "kill -KILL $$", "./absent"] {
        assert!(run(end, 60).is_err(), "{end}");
    }
    assert!(run("trap 'exit 0' INT; sleep 60", 1).is_err(), "a timeout");
}
