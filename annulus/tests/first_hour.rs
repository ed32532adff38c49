//! A golden transcript of the commands that a user of etcdctl or redis-cli would try first.
//!
//! Each block in `first_hour/session.txt` has a shell command after `$`, its terminal output, and its exit code unless
//! that is 0. `ANNULUS_GOLDEN=update` regenerates the output. When you review the diff, check that every command gives
//! either a result or a message that names the next step.
//!
//! Values that vary by run are masked: addresses, long numbers, versions, and all numbers in tables.

use std::io::{Read as _, Seek as _};
use std::process::Command;
use std::time::Duration;

use annulus_harness::cluster::Cluster;
use annulus_harness::process::wait_until;

use crate::support::{program, shell};

const SESSION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/first_hour/session.txt");

const MIN_COMMANDS: usize = 60;

/// A shell in a temporary directory, and the cluster that it talks to.
struct Terminal {
    cluster: Cluster,
    dir: tempfile::TempDir,
}

impl Terminal {
    /// A node's peer port is its client port plus one.
    fn peer(&self, node: u16) -> String {
        let client: std::net::SocketAddr = self.cluster.endpoint(node).parse().unwrap();
        format!("{}:{}", client.ip(), client.port() + 1)
    }

    /// Runs a command line, and returns its output and any non-zero exit code.
    fn run(&self, line: &str) -> String {
        let mut screen = tempfile::tempfile().unwrap();
        let status = shell(line)
            .current_dir(self.dir.path())
            .env("ANNULUS_ENDPOINTS", self.cluster.endpoints().join(","))
            .env("CLIENT", self.cluster.endpoint(1))
            .env("PEER", self.peer(1))
            .env("HTTP", self.cluster.http(1))
            .stdin(std::process::Stdio::null())
            .stdout(screen.try_clone().unwrap())
            .stderr(screen.try_clone().unwrap())
            .status()
            .unwrap();
        let mut shown = String::new();
        screen.rewind().unwrap();
        screen.read_to_string(&mut shown).unwrap();
        if !status.success() {
            shown.push_str(&format!("[exit {}]\n", status.code().unwrap_or(-1)));
        }
        shown
    }

    /// Masks the values that vary by run.
    fn masked(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for node in self.cluster.nodes() {
            text = text.replace(&self.cluster.endpoint(node), &format!("CLIENT-{node}"));
            text = text.replace(&self.peer(node), &format!("PEER-{node}"));
            text = text.replace(&self.cluster.http(node), &format!("HTTP-{node}"));
        }
        // `status` also lists true findings about the machine, such as a low file limit, and skipped checks.
        let is_finding = |line: &&str| {
            ["  warning: ", "  critical: ", "  `kvctl doctor`", "  not checked: "]
                .iter()
                .any(|it| line.starts_with(it))
        };
        let lines = text.lines().filter(|line| !is_finding(line));
        let lines = lines.map(|line| line.split_inclusive("up to date.").next().unwrap_or(line));
        lines.map(|line| masked_line(line) + "\n").collect()
    }
}

/// Masks all numbers in a table row, whose cells are two spaces apart. In other lines, masks versions, revisions and
/// long numbers.
fn masked_line(line: &str) -> String {
    let is_table = line.trim().contains("  ");
    if is_table && line.starts_with("served by") {
        return "served by  …".to_owned();
    }
    let mut words: Vec<String> = Vec::new();
    for word in line.split(' ') {
        let digits = word.chars().filter(char::is_ascii_digit).count();
        let is_version =
            words.last().is_some_and(|last| ["version", "(revision"].contains(&last.as_str()));
        let is_address =
            ["CLIENT-", "PEER-", "HTTP-", "127.0.0.1"].iter().any(|name| word.contains(name));
        if !is_address && digits > 0 && (is_table || is_version || digits > 4) {
            words.push(without_digits(word));
        } else {
            words.push(word.to_owned());
        }
    }
    if is_table {
        let cells = words.join(" ");
        let cells = cells.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
        return cells.collect::<Vec<_>>().join("  ");
    }
    words.join(" ")
}

/// Replaces each number with `N`, or a word of 32 hexadecimal digits with `ID`.
fn without_digits(word: &str) -> String {
    if word.len() == 32 && word.chars().all(|c| c.is_ascii_hexdigit()) {
        return "ID".to_owned();
    }
    let mut masked = String::new();
    for c in word.chars() {
        match c {
            '0'..='9' if masked.ends_with('N') => {}
            '0'..='9' => masked.push('N'),
            other => masked.push(other),
        }
    }
    masked
}

#[expect(clippy::disallowed_methods, reason = "the golden file is rewritten in the source tree")]
fn update(printed: &str) {
    std::fs::write(SESSION, printed).unwrap();
}

#[tokio::test]
async fn transcript_matches_the_golden_file() {
    // Fewer groups start faster and look the same to a user.
    let cluster = Cluster::start_with_lanes(program(), 3, "first-hour", 1).await.unwrap();
    let terminal = Terminal { cluster, dir: tempfile::tempdir().unwrap() };
    wait_until("all replicas are up and measured", Duration::from_secs(60), || async {
        terminal.run("kvctl status").starts_with("All data is available, and all replicas")
            && terminal.run("kvctl explain node 1").contains("an even share")
    })
    .await
    .unwrap();

    let session = std::fs::read_to_string(SESSION).unwrap();
    let lines: Vec<&str> = session.lines().filter_map(|line| line.strip_prefix("$ ")).collect();
    assert!(lines.len() >= MIN_COMMANDS, "the transcript has only {} commands", lines.len());
    let blocks: Vec<String> = lines
        .iter()
        .map(|line| format!("$ {line}\n{}", terminal.masked(&terminal.run(line))))
        .collect();
    let printed = blocks.join("\n");
    if std::env::var_os("ANNULUS_GOLDEN").is_some_and(|value| value == "update") {
        update(&printed);
        return;
    }
    let expected: Vec<&str> = session.split("\n$ ").collect();
    for (expected, printed) in expected.iter().zip(printed.split("\n$ ")) {
        assert_eq!(*expected, printed, "set ANNULUS_GOLDEN=update to regenerate the file");
    }
}

/// Standard output closes early in a pipeline such as `annulus … | head`.
#[test]
fn closed_stdout_is_not_an_error() {
    for line in ["config docs", "version", "--help", "kvctl --help", "kvctl version"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let ended = Command::new(program()).args(line.split(' ')).stdout(writer).output().unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert_eq!((ended.status.code(), &*stderr), (Some(0), ""), "{line}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn lost_output_is_an_error() {
    for line in ["config docs", "version", "--help", "kvctl --help", "kvctl version"] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let ended = Command::new(program()).args(line.split(' ')).stdout(full).output().unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(4), "{line}: {stderr}");
        assert!(stderr.contains("No space left"), "{line}: {stderr}");
    }
}
