//! `kvctl autoscale` on a dev cluster, with `annulus dev scale` as its hook and with hooks that misbehave.

use std::cell::Cell;
use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::READY;
use annulus_harness::process::{PortBlock, WorkDir, wait_until};
use annulus_proto::v1;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdout};

use crate::support::{Finished, Supervisor, kvctl_command, program, read_until, run, signal};

/// Long enough for all moves of a step on a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// The machine's CPU load must not decide, and the windows are as short as the test allows.
const POLICY: &str = r#"
cpu-percent = 100
disk-percent = 90
interval = "1s"
scale-out-window = "1s"
scale-in-window = "2s"
scale-in-step = 2
"#;
const HOOK: &str = r#""$ANNULUS" dev scale --dir "$DIR""#;

struct Dev {
    supervisor: Supervisor,
    client: Client,
    dir: WorkDir,
    ports: PortBlock,
}

fn dev_command(dir: &WorkDir, line: &str) -> Command {
    let mut command = Command::new(program());
    command.arg("dev").args(line.split(' ')).arg("--dir").arg(dir.path());
    command
}

async fn supervise(dir: &WorkDir, ports: &PortBlock, options: &str) -> Supervisor {
    let command = dev_command(dir, &format!("--port-base {} {options}", ports.base()));
    let child = tokio::process::Command::from(command).stdout(Stdio::piped()).spawn().unwrap();
    let mut supervisor = Supervisor(child);
    read_until(supervisor.0.stdout.as_mut().unwrap(), &["Ctrl-C"]).await;
    supervisor
}

impl Dev {
    async fn start(options: &str) -> Self {
        let (dir, ports) = (WorkDir::new("autoscale").unwrap(), PortBlock::reserve(5).unwrap());
        let supervisor = supervise(&dir, &ports, options).await;
        let builder = Client::builder().endpoints([format!("127.0.0.1:{}", ports.base())]);
        let client = Box::pin(builder.deadline(READY).connect()).await.unwrap();
        Self { supervisor, client, dir, ports }
    }

    async fn control(&self, line: &str) -> Finished {
        run(dev_command(&self.dir, line), READY).await
    }

    async fn stop(&mut self) {
        signal(&self.supervisor.0, Signal::TERM);
        assert!(self.supervisor.0.wait().await.unwrap().success());
    }

    #[expect(clippy::disallowed_methods, reason = "a real process reads the file")]
    fn autoscaler(&self, policy: &str, options: &[&str]) -> Autoscaler {
        let file = self.dir.path().join("policy.toml");
        std::fs::write(&file, format!("{POLICY}{policy}")).unwrap();
        let args = ["autoscale", "--policy", file.to_str().unwrap()].into_iter();
        let args = args.chain(options.iter().copied());
        let command = kvctl_command(&[format!("127.0.0.1:{}", self.ports.base())], args);
        let mut command = tokio::process::Command::from(command);
        command.env("ANNULUS", program()).env("DIR", self.dir.path());
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        Autoscaler { lines: BufReader::new(child.stdout.take().unwrap()).lines(), child }
    }

    /// The nodes that have not been removed.
    async fn nodes(&self) -> Vec<v1::NodeOverview> {
        let mut nodes = self.client.admin().overview().await.unwrap().nodes;
        nodes.retain(|node| node.state() != v1::NodeState::Removed);
        nodes
    }

    async fn timeline(&self) -> Vec<String> {
        let channel = crate::support::channel(&format!("127.0.0.1:{}", self.ports.base())).await;
        let mut admin = v1::admin_client::AdminClient::new(channel);
        let events =
            admin.history(v1::HistoryRequest::default()).await.unwrap().into_inner().events;
        events.iter().filter_map(|it| Some(it.what.strip_prefix("autoscaler: ")?.into())).collect()
    }
}

struct Autoscaler {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Autoscaler {
    /// Waits for a line with this action whose reason contains `text`, and returns the actions before it.
    async fn until(&mut self, action: &str, text: &str) -> Vec<String> {
        let mut earlier = Vec::new();
        let found = async {
            loop {
                let line = self.lines.next_line().await.unwrap().expect("the autoscaler runs");
                println!("{line}");
                let line: Value = serde_json::from_str(&line).unwrap();
                if line["action"] == action && line["reason"].as_str().unwrap().contains(text) {
                    return;
                }
                earlier.push(line["action"].as_str().unwrap().to_owned());
            }
        };
        tokio::time::timeout(STEP_TIMEOUT, found).await.expect(action);
        earlier
    }
}

#[expect(clippy::disallowed_methods, reason = "a real process serves the page")]
async fn gauge(addr: &str, name: &str) -> u64 {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    let (mut page, series) = (String::new(), format!("annulus_autoscale_{name} "));
    stream.read_to_string(&mut page).await.unwrap();
    page.lines().find_map(|line| line.strip_prefix(&series)).expect(name).parse().unwrap()
}

/// Writes a new key every `pause` until it is dropped. Panics if a write fails.
async fn write(client: &Client, pause: &Cell<Duration>, written: &Cell<u32>) {
    loop {
        client.put(format!("key-{}", written.get()), written.get().to_string()).await.unwrap();
        written.set(written.get() + 1);
        tokio::time::sleep(pause.get()).await;
    }
}

#[tokio::test]
async fn load_takes_a_cluster_to_five_nodes_and_back_although_the_autoscaler_is_killed() {
    const LOW: Duration = Duration::from_millis(250);
    let mut dev = Dev::start("--shards 16 --zones a,b,c").await;
    let (pause, written) = (Cell::new(LOW), Cell::new(0));
    let policy = "max-nodes = 5\nrequests-per-second = 10";
    let story = async {
        let mut first = dev.autoscaler(policy, &["--exec", HOOK]);
        first.until("hold", "no change").await;
        pause.set(Duration::ZERO);
        let reads = async {
            loop {
                assert!(dev.client.get("key-0").await.unwrap().value.is_some());
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let grown = async {
            while dev.nodes().await.len() < 5 {
                first.until("done", "").await;
            }
        };
        tokio::select! {
            () = reads => {}
            () = grown => {}
        }
        let table = dev.client.status(false).await.unwrap().table.unwrap();
        let zones: String = table.nodes.iter().map(|node| node.zone.as_str()).collect();
        assert_eq!(zones, "abcab");

        let mut second = dev.autoscaler(policy, &["--exec", HOOK]);
        pause.set(LOW);
        first.until("drain", "").await;
        first.child.kill().await.unwrap();
        assert!(dev.nodes().await.iter().any(|node| node.draining && node.seats > 0));
        let resumed = second.until("done", "").await;
        assert!(resumed.iter().all(|it| ["wait", "hook", "remove", "error"].contains(&&**it)));
        while dev.nodes().await.len() > 3 {
            second.until("done", "").await;
        }
    };
    tokio::select! {
        () = Box::pin(write(&dev.client, &pause, &written)) => {}
        () = Box::pin(story) => {}
    }
    let nodes = dev.nodes().await;
    assert_eq!(nodes.iter().map(|node| node.node).collect::<Vec<_>>(), [1, 2, 3]);
    let timeline = dev.timeline().await;
    assert!(timeline.iter().any(|it| it == "reached 5 nodes"), "{timeline:?}");

    dev.stop().await;
    dev.supervisor = supervise(&dev.dir, &dev.ports, "--zones a,b,c").await;
    for n in 0..written.get() {
        let found = dev.client.get(format!("key-{n}")).await.unwrap();
        assert_eq!(found.value.unwrap(), n.to_string());
    }
    dev.stop().await;
}

#[tokio::test]
async fn one_hot_shard_gets_no_node_but_an_even_load_does() {
    let mut dev = Dev::start("--shards 16").await;
    let is_hot = Cell::new(true);
    let reads = async {
        loop {
            let tag = if is_hot.get() { "{hot}" } else { "" };
            let keys = (0..200).map(|number| format!("{tag}{number}"));
            dev.client.multi_get(keys).await.unwrap();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let story = async {
        let mut advisor = dev.autoscaler("max-nodes = 5\nrequests-per-second = 2", &[]);
        for _ in 0..3 {
            let earlier = advisor.until("hold", "new nodes would not take over the load").await;
            assert!(!earlier.contains(&"scale-out".to_owned()), "{earlier:?}");
        }
        is_hot.set(false);
        advisor.until("scale-out", "nodes were needed").await;
    };
    tokio::select! {
        () = Box::pin(reads) => {}
        () = Box::pin(story) => {}
    }
    dev.stop().await;
}

#[tokio::test]
async fn misbehaving_hook_and_lost_lock_cost_no_node() {
    let mut dev = Dev::start("--shards 4 --nodes 4").await;
    let policy = "max-nodes = 4\nhook-timeout = \"2s\"";
    dev.control("scale 3").await.assert(2, "drain the surplus");
    dev.control("scale 3 --remove 4").await.assert(3, "has replicas");
    let mut advisor = dev.autoscaler(policy, &[]);
    for _ in 0..2 {
        advisor.until("scale-in", "nodes to drain: 4").await;
    }
    assert!(dev.nodes().await.iter().all(|node| !node.draining) && dev.timeline().await.is_empty());

    // Each call does the next of these: fail, hang, nothing, and stop the wrong node.
    let hook = r#"echo >> "$DIR/calls"; case $(grep -c '' "$DIR/calls") in
        1) exit 7 ;; 2) sleep 600 ;; 3) ;; *) "$ANNULUS" dev stop-node 2 --kill --dir "$DIR" ;; esac"#;
    let http = format!("127.0.0.1:{}", dev.ports.http(5));
    let mut autoscaler = dev.autoscaler(policy, &["--exec", hook, "--http-listen", &http]);
    for problem in ["exit status: 7", "killed after 2s", "had no effect"] {
        autoscaler.until("error", problem).await;
        assert_eq!(gauge(&http, "hook_failed").await, 1);
    }
    autoscaler.until("halt", "node 2, which should stay, is down").await;
    advisor.until("hold", "node 2 is down").await;
    dev.control("start-node 2").await.assert(0, "");

    dev.client.delete("annulus/{autoscale}/lock").await.unwrap();
    autoscaler.until("error", "lost the lock").await;
    autoscaler.until("wait", "the step is halted").await;
    assert_eq!(gauge(&http, "step_halted").await, 1);
    let is_whole = || async {
        let nodes = dev.nodes().await;
        nodes.len() == 4 && nodes.iter().all(|node| node.state() == v1::NodeState::Up)
    };
    wait_until("all four nodes are up", READY, is_whole).await.unwrap();
    dev.control("stop-node 4").await.assert(0, "has stopped");
    assert!(!autoscaler.until("done", "").await.contains(&"hook".to_owned()));
    assert_eq!(dev.nodes().await.iter().map(|node| node.node).collect::<Vec<_>>(), [1, 2, 3]);
    autoscaler.until("hold", "").await;
    for name in ["step_halted", "step_stalled_seconds", "hook_failed"] {
        assert_eq!(gauge(&http, name).await, 0, "{name}");
    }
    assert!(gauge(&http, "needed_nodes").await >= 3 && gauge(&http, "max_nodes").await == 4);

    signal(&autoscaler.child, Signal::TERM);
    assert!(autoscaler.child.wait().await.unwrap().success());
    assert_eq!(dev.client.get("annulus/{autoscale}/lock").await.unwrap().value, None);

    let mut advisor = dev.autoscaler("min-nodes = 1\nmax-nodes = 4", &[]);
    advisor.until("hold", "a scale-in is impossible: each group needs 3 nodes").await;
    dev.stop().await;
}
