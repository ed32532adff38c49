//! A build finds its commit, and reports it together with its version.

use std::path::Path;
use std::process::Command;

use annulus_harness::cluster::Cluster;
use serde_json::{Value, json};

use crate::data::{ONE_CLUSTER, kvctl};
use crate::output::http;

#[expect(dead_code, reason = "only cargo calls `main`")]
#[path = "../../build.rs"]
mod script;

const ANNULUS: &str = env!("CARGO_BIN_EXE_annulus");
const VERSION: &str = env!("CARGO_PKG_VERSION");
const COMMIT: &str = env!("ANNULUS_BUILD_COMMIT");

fn stdout(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

/// Runs git without the user's configuration, and without the variables of a hook that may have started the tests.
fn git(dir: &Path, line: &str) -> String {
    let mut git = Command::new("git");
    git.current_dir(dir).env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    stdout(git.args(["-c", "user.name=a", "-c", "user.email=a@example.net"]).args(line.split(' ')))
}

#[test]
fn build_script_follows_head_and_ignores_an_enclosing_repository() {
    if Command::new("git").arg("--version").output().is_err() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (main, linked) = (dir.path(), &dir.path().join("linked"));
    git(main, "init --initial-branch main");
    git(main, "commit --allow-empty -m first");
    git(main, "worktree add linked");
    for (root, branch) in [(main, "refs/heads/main"), (linked, "refs/heads/linked")] {
        git(root, &format!("commit --allow-empty -m {branch}"));
        assert_eq!(script::head(root), Some(git(root, "rev-parse --short=7 HEAD")));
        assert!(script::head_files(root)[1].ends_with(branch));
        git(root, "pack-refs --all");
        assert!(script::head_files(root)[1].ends_with("refs/heads"));
        git(root, "checkout --detach");
        assert!(matches!(&script::head_files(root)[..], [file] if file.ends_with("HEAD")));
    }
    let unpacked = tempfile::tempdir_in(main).unwrap();
    assert_eq!(script::head(unpacked.path()), None);
    assert!(script::head_files(unpacked.path()).is_empty());
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the build script reads a real file")]
fn build_script_reads_the_commit_of_a_packaged_crate() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(script::packaged(dir.path()), None);
    let info =
        json!({"git": {"sha1": "0123456789abcdef", "dirty": true}, "path_in_vcs": "annulus"});
    std::fs::write(dir.path().join(".cargo_vcs_info.json"), format!("{info:#}")).unwrap();
    assert_eq!(script::packaged(dir.path()).as_deref(), Some("0123456"));
}

#[test]
fn binaries_print_version_and_commit() {
    let kvctl = env!("CARGO_BIN_EXE_kvctl");
    for (program, line, expected) in [
        (ANNULUS, "version", format!("annulus {VERSION} ({COMMIT})")),
        (ANNULUS, "--version", format!("annulus {VERSION} ({COMMIT})")),
        (ANNULUS, "kvctl --version", format!("kvctl {VERSION} ({COMMIT})")),
        (kvctl, "version -o table", format!("kvctl {VERSION} ({COMMIT})")),
        (kvctl, "version -o json", format!(r#"{{"version":"{VERSION}","commit":"{COMMIT}"}}"#)),
        (kvctl, "version -o value", VERSION.to_owned()),
    ] {
        assert_eq!(stdout(Command::new(program).args(line.split(' '))), expected, "{line}");
    }
}

#[tokio::test]
async fn nodes_report_version_and_commit_unless_they_are_down() {
    let _turn = ONE_CLUSTER.lock().await;
    let mut cluster = Cluster::start(Path::new(ANNULUS), 3, "version").await.unwrap();
    let labels = format!(r#"annulus_node_info{{commit="{COMMIT}",node="1",release="{VERSION}","#);
    assert!(http(&cluster.http(1), "metrics").contains(&labels));

    cluster.stop(3).await.unwrap();
    let status: Value =
        serde_json::from_slice(&kvctl(&cluster, &["upgrade", "status"]).stdout).unwrap();
    let nodes = status["nodes"].as_array().unwrap().iter();
    let shown: Value = nodes.map(|node| json!([node["release"], node["commit"]])).collect();
    assert_eq!(shown, json!([[VERSION, COMMIT], [VERSION, COMMIT], [null, null]]));
}
