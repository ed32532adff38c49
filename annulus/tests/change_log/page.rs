//! Runs the commands of `docs/operations/disasters.md`, and checks what the page promises.

use std::collections::VecDeque;
use std::process::Command;

use annulus_transfer::backup::log::time_text;
use rustix::process::Signal;
use tempfile::TempDir;

use super::fixture::{Service, sites};
use crate::restore::TIMEOUT;
use crate::support::{run, shell};

const PAGE: &str = include_str!("../../../docs/operations/disasters.md");

/// The commands that have not run yet, with the values of their variables.
struct Page<'a> {
    lines: VecDeque<&'static str>,
    variables: Vec<(&'static str, String)>,
    dir: &'a TempDir,
}

impl Page<'_> {
    /// The next command, which must contain `part`.
    fn command(&mut self, part: &str, shell_line: impl Fn(&str) -> String) -> Command {
        let line = self.lines.pop_front().unwrap();
        assert!(line.contains(part) && line.starts_with("kvctl "), "expected {part}: {line}");
        let mut command = shell(&shell_line(line));
        command.envs(self.variables.iter().cloned()).current_dir(self.dir.path());
        command
    }

    async fn run(&mut self, part: &str) -> String {
        let finished = run(self.command(part, str::to_owned), TIMEOUT).await;
        finished.assert(0, "");
        finished.stdout
    }

    /// Starts a logger or a follower, and waits as the page says.
    async fn start(&mut self, part: &str) -> Service {
        let exec = |line: &str| line.replacen("kvctl", "exec \"$KVCTL\" --timeout 30s -o jsonl", 1);
        let mut service = Service::spawn(self.command(part, exec));
        service.wait_for(|line| line["state"] == "following").await;
        service
    }
}

#[tokio::test]
async fn commands_undo_a_mistake_fail_over_and_fail_back() {
    let dir = &TempDir::new().unwrap();
    let (mut east, west) = sites(dir).await;
    let blocks = PAGE.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let variables = vec![
        ("EAST", east.cluster.endpoint(1)),
        ("WEST", west.cluster.endpoint(1)),
        ("EAST_DEST", "backups".to_owned()),
        ("WEST_DEST", "west".to_owned()),
    ];
    let lines = blocks.flat_map(|block| block.trim().lines()).map(str::trim).collect();
    let mut page = Page { lines, variables, dir };
    east.fill("orders/", 20).await;
    let logger = page.start("backup").await;
    let follower = page.start("restore").await;
    page.run("--keep").await;

    east.client.put("orders/0", "newer than every backup").await.unwrap();
    page.variables.push(("TIME", time_text(east.extend_log().await)));
    let mut orders = east.contents().await;
    east.kvctl("delete --prefix orders/ --yes").await.json();
    east.client.put("orders/1", "newer than the mistake").await.unwrap();
    orders.extend(east.contents().await);
    east.extend_log().await;
    assert!(page.run("list").await.contains("restorable"));
    page.run("--at").await;
    assert_eq!(east.contents().await, orders);

    east.extend_log().await;
    logger.stop(Signal::KILL).await;
    east.client.put("orders/lost", "not in the log").await.unwrap();
    east.cluster.kill(1).unwrap();
    page.run("--promote").await;
    assert_eq!((follower.exit().await.code, west.contents().await), (2, orders));
    let logger = page.start("backup").await;

    east.cluster.start_node(1).unwrap();
    east.cluster.wait_ready().await.unwrap();
    page.run("export").await;
    let saved = std::fs::read_to_string(dir.path().join("east.jsonl")).unwrap();
    assert!(saved.contains("orders/lost"), "{saved}");
    page.run("delete --all").await;
    let follower = page.start("restore").await;

    west.client.put("orders/2", "the last write in the west").await.unwrap();
    let mut stopped = logger.stop(Signal::TERM).await;
    for _ in 0..20 {
        if stopped.code == 3 {
            let mut logger = west.spawn("backup west --follow --compress");
            logger.wait_for(|line| line["state"] == "following").await;
            stopped = logger.stop(Signal::TERM).await;
        }
    }
    stopped.assert(0, "");
    page.run("--promote").await;
    assert_eq!((follower.exit().await.code, east.contents().await), (2, west.contents().await));
    assert!(page.lines.is_empty(), "these commands did not run: {:?}", page.lines);
}
