//! Tests that use `/bin/sh` and `sleep`, which exist on every supported system.

use std::future::ready;
use std::os::unix::process::ExitStatusExt;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);

fn shell(script: &str, dir: &WorkDir) -> Process {
    Process::spawn("child", Path::new("/bin/sh"), ["-c", script], dir.path()).unwrap()
}

/// Spawns a process that runs until it is signalled, and waits until it has printed `ready`.
async fn idle(before: &str, dir: &WorkDir) -> Process {
    let process = shell(&format!("{before} echo ready; exec sleep 600"), dir);
    let has_started = || ready(logged(&process).contains("ready"));
    wait_until("the child is ready", TIMEOUT, has_started).await.unwrap();
    process
}

fn logged(process: &Process) -> String {
    std::fs::read_to_string(process.log()).unwrap()
}

/// Returns the state letter of a process from `ps`. `T` means stopped.
#[cfg(not(target_os = "linux"))]
fn state_of(id: u32) -> Option<char> {
    let ps = std::process::Command::new("ps").args(["-o", "stat=", "-p", &id.to_string()]).output();
    String::from_utf8(ps.ok()?.stdout).ok()?.trim().chars().next()
}

/// Returns the state letter of a process from `/proc`. `T` means stopped.
#[cfg(target_os = "linux")]
fn state_of(id: u32) -> Option<char> {
    let text = std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    let (_, after_name) = text.rsplit_once(") ")?;
    after_name.chars().next()
}

#[tokio::test]
async fn sigkill_ends_the_process_and_a_restart_appends_to_its_log() {
    let dir = WorkDir::new("process").unwrap();
    let mut process = idle("echo to stdout; echo to stderr >&2;", &dir).await;
    assert!(process.is_running());
    assert_eq!(process.kill9().unwrap().signal(), Some(9));
    assert!(!process.is_running());
    assert_eq!(process.kill9().unwrap().signal(), Some(9), "the status should be cached");
    let mut again = shell("echo once more", &dir);
    wait_until("the child has exited", TIMEOUT, || ready(!again.is_running())).await.unwrap();
    assert_eq!(logged(&again), "to stdout\nto stderr\nready\nonce more\n");
}

#[tokio::test]
async fn stop_falls_back_from_sigterm_to_sigkill() {
    let dir = WorkDir::new("process").unwrap();
    let mut graceful = idle("", &dir).await;
    assert_eq!(graceful.stop(TIMEOUT).await.unwrap().signal(), Some(15));

    let other = WorkDir::new("process").unwrap();
    // An ignored signal stays ignored across exec.
    let mut ignores_term = idle("trap '' TERM;", &other).await;
    let status = ignores_term.stop(Duration::from_millis(30)).await.unwrap();
    assert_eq!(status.signal(), Some(9));
}

#[tokio::test]
async fn paused_process_can_be_resumed_and_stopped() {
    let dir = WorkDir::new("process").unwrap();
    let mut process = idle("", &dir).await;
    let id = process.id();
    process.pause().unwrap();
    wait_until("the child is paused", TIMEOUT, || ready(state_of(id) == Some('T'))).await.unwrap();
    assert!(process.is_running());
    process.resume().unwrap();
    wait_until("the child has resumed", TIMEOUT, || ready(state_of(id) != Some('T')))
        .await
        .unwrap();
    process.pause().unwrap();
    wait_until("the child is paused", TIMEOUT, || ready(state_of(id) == Some('T'))).await.unwrap();
    assert_eq!(process.stop(TIMEOUT).await.unwrap().signal(), Some(15));
}

#[tokio::test]
async fn exited_process_is_not_signalled() {
    let dir = WorkDir::new("process").unwrap();
    let mut process = shell("exit 3", &dir);
    wait_until("the child has exited", TIMEOUT, || ready(!process.is_running())).await.unwrap();
    for refused in [process.pause(), process.resume()] {
        let error = refused.unwrap_err().to_string();
        assert!(error.starts_with("child (process "), "{error}");
        assert!(error.contains("has exited"), "{error}");
    }
    assert_eq!(process.kill9().unwrap().code(), Some(3));
    assert_eq!(process.stop(TIMEOUT).await.unwrap().code(), Some(3));
}

#[tokio::test]
async fn drop_kills_and_reaps_the_process() {
    let dir = WorkDir::new("process").unwrap();
    let process = idle("", &dir).await;
    let id = process.id();
    assert!(state_of(id).is_some());
    drop(process);
    assert_eq!(state_of(id), None, "no zombie should be left");
}

#[test]
fn spawn_error_names_the_missing_program() {
    let dir = WorkDir::new("process").unwrap();
    let error = Process::spawn("node-1", Path::new("/no/such/program"), [""; 0], dir.path())
        .unwrap_err()
        .to_string();
    assert_eq!(error, "cannot start node-1 from /no/such/program");
}

#[test]
fn work_dir_is_removed_unless_it_is_kept_or_the_thread_panics() {
    let parent = WorkDir::new("parent").unwrap();
    let gone = WorkDir::new_in(parent.path(), "gone").unwrap().path().to_owned();
    assert!(!gone.exists());

    let mut kept = WorkDir::new_in(parent.path(), "kept").unwrap();
    kept.keep();
    let kept_path = kept.path().to_owned();
    drop(kept);
    assert!(kept_path.exists());

    let in_panic = WorkDir::new_in(parent.path(), "panic").unwrap();
    let panic_path = in_panic.path().to_owned();
    let thread = std::thread::spawn::<_, ()>(move || {
        let _in_panic = in_panic;
        panic!("intentional panic");
    });
    assert!(thread.join().is_err());
    assert!(panic_path.exists());

    let parent_path = parent.path().to_owned();
    drop(parent);
    assert!(!parent_path.exists());
}

#[tokio::test]
async fn wait_until_polls_and_names_the_condition_on_timeout() {
    let mut polls = 0;
    let third_time = || {
        polls += 1;
        ready(polls == 3)
    };
    wait_until("the condition is polled a third time", TIMEOUT, third_time).await.unwrap();
    assert_eq!(polls, 3);

    let limit = Duration::from_millis(20);
    let error = wait_until("pigs fly", limit, || ready(false)).await.unwrap_err();
    assert_eq!(error.to_string(), "timed out after 20ms waiting until pigs fly");
    let hangs = wait_until("a response arrives", limit, std::future::pending).await.unwrap_err();
    assert!(hangs.to_string().contains("a response arrives"), "{hangs}");
    // The condition is checked once even with a zero timeout.
    wait_until("now", Duration::ZERO, || ready(true)).await.unwrap();
}

#[test]
fn port_blocks_are_free_and_disjoint() {
    let blocks: Vec<PortBlock> = (0..20).map(|_| PortBlock::reserve(5).unwrap()).collect();
    let mut bases: Vec<u16> = blocks.iter().map(PortBlock::base).collect();
    bases.sort_unstable();
    assert!(bases.is_sorted_by(|one, next| one + 50 <= *next), "{bases:?}");

    let block = &blocks[0];
    assert_eq!(block.client(1), block.base());
    assert_eq!(block.client(5), block.base() + 40);
    assert_eq!((block.peer(2), block.http(2)), (block.base() + 11, block.base() + 12));
    let bind = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let servers: Vec<TcpListener> =
        [block.client(3), block.peer(3), block.http(3)].map(|port| bind(port).unwrap()).into();
    assert_eq!(servers.len(), 3);
    assert!(bind(block.client(3) + 9).is_err(), "the reservation port should be bound");
    assert!(PortBlock::reserve(0).is_err() && PortBlock::reserve(51).is_err());
}

#[test]
#[should_panic(expected = "no node 3 in a port block of 2 nodes")]
fn requesting_the_port_of_a_node_outside_the_block_panics() {
    let _port = PortBlock::reserve(2).unwrap().client(3);
}
