//! `kvctl lock` under signals, job control and commands that leave processes behind. Needs util-linux.

use std::process::Stdio;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, READY};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::{SECOND, exit_of_all, run, spawn, wait_for_count};
use crate::support::{KVCTL, connect, program, signal};

/// Leaves a process in another session, which prints a line once the command has exited with 7.
const LEAVES_ORPHAN: &str = r#"setsid sh -c "while kill -0 $$ 2>/dev/null; do sleep 0.05; done
    echo orphan; exec sleep 600" & exit 7"#;

#[tokio::test]
async fn lock_covers_every_process_of_the_command() {
    let cluster = Cluster::start(program(), 1, "lock-command").await.unwrap();
    let client = connect(&cluster).await;
    let (holder, _) = spawn(&cluster, "lock k --ttl 1h", Some(LEAVES_ORPHAN)).await;
    assert_eq!(run(&cluster, "lock k --try -- true", None).await.0, 1);
    signal(&holder, Signal::TERM);
    assert_eq!(exit_of_all(holder).await, 7);

    let (holder, _) = spawn(&cluster, "lock k --ttl 8s --try", Some(LEAVES_ORPHAN)).await;
    client.delete("k").await.unwrap();
    assert_eq!(exit_of_all(holder).await, 4);

    let (holder, _) = spawn(&cluster, "lock k --ttl 1h --try", Some(LEAVES_ORPHAN)).await;
    signal(&holder, Signal::KILL);
    timeout(READY, holder.wait_with_output()).await.unwrap().unwrap();
    assert_eq!(client.get("k").await.unwrap().value, None);

    let kvctl = format!("'{KVCTL}' --endpoints {}", cluster.endpoint(1));
    shell_settings_are_respected(&kvctl).await;
    job_control_works_at_a_terminal(&kvctl, &client).await;
}

/// SIGHUP stays ignored, and a child that `kvctl` inherits from the shell does not belong to the command.
async fn shell_settings_are_respected(kvctl: &str) {
    let script = format!(
        "trap '' HUP; sleep 600 >/dev/null & exec {kvctl} lock k -- sh -c 'kill -HUP $$; exit 9'"
    );
    let mut shell = Command::new("sh");
    let mut shell =
        shell.args(["-c", &script]).stdin(Stdio::null()).process_group(0).spawn().unwrap();
    let group = Pid::from_raw(shell.id().unwrap().cast_signed()).unwrap();
    let status = timeout(READY, shell.wait()).await;
    kill_process_group(group, Signal::KILL).unwrap();
    assert_eq!(status.unwrap().unwrap().code(), Some(9));
}

async fn job_control_works_at_a_terminal(kvctl: &str, client: &Client) {
    let mut terminal = Command::new("script");
    terminal.args(["-qc", "sh -i", "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let terminal = &mut terminal.kill_on_drop(true).spawn().unwrap();
    let script = "echo step$((1)); read a </dev/tty; echo $a$((2)); exec sleep 600";
    let line = format!("true | {kvctl} lock tty --ttl 4s -- sh -c '{script}'\n");
    type_until(terminal, &line, "step1").await;
    let token = client.get("tty").await.unwrap().version;
    type_until(terminal, "\x1a", "Stopped").await;
    // The suspended job's lock outlasts a younger lease with the same TTL.
    let lease = client.grant_lease(4 * SECOND).await.unwrap().id;
    client.put("clock", "").lease(lease).await.unwrap();
    wait_for_count(client, "clock", 0, READY).await;
    assert_eq!(client.get("tty").await.unwrap().version, token);
    type_until(terminal, "fg\ntyped\n", "typed2").await;
    type_until(terminal, "\x03", "^C").await;
    type_until(terminal, "echo code$?\n", "code130").await;
    assert_eq!(client.get("tty").await.unwrap().value, None);
}

/// Types `keys`, and waits until the terminal shows `expected`.
async fn type_until(terminal: &mut Child, keys: &str, expected: &str) {
    terminal.stdin.as_mut().unwrap().write_all(keys.as_bytes()).await.unwrap();
    let mut screen = String::new();
    while !screen.ends_with(expected) {
        let byte = timeout(READY, terminal.stdout.as_mut().unwrap().read_u8()).await;
        let Ok(Ok(byte)) = byte else { panic!("expected {expected:?} after {screen:?}") };
        screen.push(byte.into());
    }
}
