//! `kvctl lock` under signals, job control and commands that leave processes behind. Needs util-linux.

use std::process::Stdio;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, READY};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::{HOUR, SECOND, command, exit_of_all, run, spawn, wait_for_count};
use crate::support::{KVCTL, connect, program, signal, with_default_signals};

/// Leaves a process in another session, which prints a line once the command has exited with 7.
const LEAVES_ORPHAN: &str = r#"setsid sh -c "while kill -0 $$ 2>/dev/null; do sleep 0.05; done
    echo orphan; exec sleep 600" & exit 7"#;
/// Defines `closed CMD`, which runs a command in the background with only the standard file descriptors.
const CLOSED: &str = r#"closed() { bash -c 'for f in /proc/$$/fd/*; do f=${f##*/}
    [ $f -gt 2 ] && eval "exec $f>&-"; done; exec "$@"' bash "$@" & }"#;
/// Makes the test program run `kvctl` as a library, with this endpoint.
const HOST_VARIABLE: &str = "ANNULUS_TEST_LOCK_HOST";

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

    // No renewal comes between the loss and the command's exit.
    assert_eq!(run(&cluster, "lock k --ttl 1h --try", Some("kv unlock k --yes")).await.0, 4);

    let (holder, _) = spawn(&cluster, "lock k --ttl 1h --try", Some(LEAVES_ORPHAN)).await;
    signal(&holder, Signal::KILL);
    timeout(READY, holder.wait_with_output()).await.unwrap().unwrap();
    assert_eq!(client.get("k").await.unwrap().value, None);

    let kvctl = format!("'{KVCTL}' --endpoints {}", cluster.endpoint(1));
    shell_settings_are_respected(&kvctl).await;
    session_leader_may_be_in_another_pid_namespace(&kvctl).await;
    job_control_works_at_a_terminal(&kvctl, &client).await;
    daemons_are_left_alone(&cluster, &client).await;
    nested_locks_end_together(&cluster, &client).await;
    paused_waiter_leaves_the_queue(&cluster, &client).await;
}

fn pid(text: &str) -> Pid {
    Pid::from_raw(text.trim().parse().unwrap()).unwrap()
}

async fn daemons_are_left_alone(cluster: &Cluster, client: &Client) {
    // The daemon reports its id once it is an orphan, and outlives a SIGTERM only if it does not get it.
    let daemon = r#"closed setsid sh -c "while kill -0 $$ 2>/dev/null; do sleep 0.05; done
        echo \$\$; exec sleep 600 >/dev/null 2>&1""#;
    let (code, id) = run(cluster, "lock d", Some(&format!("{CLOSED}; {daemon}"))).await;
    kill_process(pid(&id), Signal::KILL).unwrap();
    assert_eq!(code, 0);

    // The second process has closed the pipe, but is still in the session.
    let script = format!("{CLOSED}; {daemon}; closed sleep 600; exit 7");
    let mut holder = command(cluster, "lock d", Some(&script));
    let mut holder = holder.stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(holder.stderr.take().unwrap()).lines();
    let notice = timeout(READY, errors.next_line()).await.unwrap().unwrap().unwrap();
    assert!(notice.contains("holding the lock"), "{notice}");
    signal(&holder, Signal::TERM);
    let output = timeout(READY, holder.wait_with_output()).await.unwrap().unwrap();
    let id = String::from_utf8(output.stdout).unwrap();
    let state = Command::new("cat").arg(format!("/proc/{}/status", id.trim())).output().await;
    kill_process(pid(&id), Signal::KILL).unwrap();
    assert!(!String::from_utf8(state.unwrap().stdout).unwrap().contains("zombie"));
    assert_eq!(output.status.code(), Some(7));

    let (code, id) = run(cluster, "lock d --close", Some("sleep 600 >&- 2>&- & echo $!")).await;
    kill_process(pid(&id), Signal::KILL).unwrap();
    assert_eq!((code, client.get("d").await.unwrap().value), (0, None));
}

async fn nested_locks_end_together(cluster: &Cluster, client: &Client) {
    let script = "kv lock nest/b --ttl 1h -- sh -c 'echo $ANNULUS_LOCK_KEY; exec sleep 600'";
    let (holder, key) = spawn(cluster, "lock nest/a --ttl 1h", Some(script)).await;
    assert_eq!((&*key, super::count(client, "nest/").await), ("nest/b", 2));
    signal(&holder, Signal::TERM);
    assert_eq!(exit_of_all(holder).await, 143);
    assert_eq!(super::count(client, "nest/").await, 0);
}

async fn paused_waiter_leaves_the_queue(cluster: &Cluster, client: &Client) {
    let holder = client.lock("{p}").ttl(HOUR).await.unwrap();
    let waiter = command(cluster, "lock {p} --ttl 4s", Some("exit 7")).spawn().unwrap();
    wait_for_count(client, "{p}/", 1, READY).await;
    signal(&waiter, Signal::STOP);
    wait_for_count(client, "{p}/", 0, READY).await;
    signal(&waiter, Signal::CONT);
    wait_for_count(client, "{p}/", 1, READY).await;
    holder.release().await.unwrap();
    assert_eq!(exit_of_all(waiter).await, 7);
}

/// The host is a second copy of this test, because `kvctl lock` installs signal handlers.
#[tokio::test]
async fn host_program_is_neither_restarted_nor_replaced() {
    if let Ok(endpoint) = std::env::var(HOST_VARIABLE) {
        let script = format!("[ $PPID = {} ] && exit 7", std::process::id());
        for key in ["outer", "other"] {
            let line = ["kvctl", "--endpoints", &endpoint, "lock", key, "--", "sh", "-c", &script];
            assert_eq!(Box::pin(annulus_kvctl::run(line.map(Into::into).into())).await, 7);
        }
        return;
    }
    let cluster = Cluster::start(program(), 1, "lock-host").await.unwrap();
    let mut host = command(&cluster, "lock outer --", None);
    host.arg(std::env::current_exe().unwrap()).env(HOST_VARIABLE, cluster.endpoint(1));
    let output = host.arg("host_program_is_neither_restarted_nor_replaced").output();
    let output = String::from_utf8(timeout(READY, output).await.unwrap().unwrap().stdout).unwrap();
    assert!(output.contains("ok. 1 passed"), "{output}");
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

/// The ids of the session and the group are then 0, as under `nsenter` and in sandboxes.
async fn session_leader_may_be_in_another_pid_namespace(kvctl: &str) {
    let unshare = |script: &str| {
        let mut unshare = Command::new("unshare");
        unshare.args([
            "--map-root-user",
            "--pid",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-c",
            script,
        ]);
        timeout(READY, unshare.stdin(Stdio::null()).kill_on_drop(true).status())
    };
    if !unshare(&format!("{kvctl} version >/dev/null")).await.unwrap().unwrap().success() {
        eprintln!("not checked: this system does not allow new PID namespaces");
        return;
    }
    let script = format!("{kvctl} lock k -- sh -c 'sleep 600 & kill -TERM $PPID; wait'; exit $?");
    assert_eq!(unshare(&script).await.unwrap().unwrap().code(), Some(143));
}

async fn job_control_works_at_a_terminal(kvctl: &str, client: &Client) {
    let mut terminal = Command::from(with_default_signals(&std::process::Command::new("script")));
    // The user's own shell may be `nologin`, and an interactive shell runs the file in `ENV`.
    terminal.env("SHELL", "/bin/sh").env_remove("ENV");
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

    type_until(terminal, &format!("{kvctl} lock tty -- sh -c 'sleep 600 &'\n"), "holding").await;
    type_until(terminal, "\x03", "^C").await;
    type_until(terminal, "echo code$?\n", "code0").await;

    // The supervisor is the command's parent.
    let line =
        format!("{kvctl} lock tty -- sh -c 'kill -HUP $PPID; exec sleep 600'; echo code$?\n");
    type_until(terminal, &line, "code129").await;

    let holder = client.lock("{z}").ttl(HOUR).await.unwrap();
    let line = format!("{kvctl} lock {{z}} --ttl 1h -- true; echo done$((1))\n");
    type_until(terminal, &line, "done$").await;
    wait_for_count(client, "{z}/", 1, READY).await;
    type_until(terminal, "\x1a", "done1").await;
    wait_for_count(client, "{z}/", 0, READY).await;
    holder.release().await.unwrap();
    type_until(terminal, "fg; echo code$?\n", "code0").await;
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
