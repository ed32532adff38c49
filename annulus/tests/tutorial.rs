//! Runs the commands of `docs/tutorial.md`, and compares their output with the page.

use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_harness::cluster::{Cluster, Layout};
use rustix::process::Signal;

use crate::support::{Supervisor, program, read_until, run, shell, signal};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/tutorial.md");
const LIMIT: Duration = Duration::from_secs(300);

/// Whether `printed` is `shown`, apart from spacing, with any text in place of each `…`.
fn matches(shown: &str, printed: &str) -> bool {
    let words = |text: &str| format!("^{}$", text.split_whitespace().collect::<Vec<_>>().join(" "));
    let printed = words(printed);
    words(shown)
        .split('…')
        .try_fold(&*printed, |rest, part| Some(rest.split_once(part)?.1))
        .is_some()
}

#[tokio::test]
async fn commands_print_what_the_page_shows() {
    assert!(matches("a … c", "a  b\nc") && !matches("1", "11") && !matches("a … c", "a b"));
    let page = std::fs::read_to_string(PAGE).unwrap();
    let blocks = page.split("```").skip(1).step_by(2);
    let steps = blocks.flat_map(|block| block.strip_prefix("console\n$ ").unwrap().split("\n$ "));
    let mut steps = steps.map(|step| step.split_once('\n').unwrap_or((step, "")));

    // This cluster only reserves the ports and a directory.
    let layout = Layout { nodes: 4, ..Layout::default() };
    let reserved = Cluster::prepare(program(), "tutorial", &layout).unwrap();
    let endpoint = reserved.endpoint(1);
    let mut dev = Command::new(program());
    dev.args(steps.next().unwrap().0.strip_prefix("annulus ").unwrap().split(' '));
    dev.args(["--port-base", endpoint.rsplit(':').next().unwrap()]);
    dev.current_dir(reserved.path()).stdout(Stdio::piped());
    let mut dev = Supervisor(tokio::process::Command::from(dev).spawn().unwrap());
    read_until(dev.0.stdout.as_mut().unwrap(), &["Ctrl-C"]).await;

    for (line, shown) in steps {
        let mut command = shell(&format!("{{ {line}; }} >screen 2>&1"));
        command.current_dir(reserved.path()).env("ANNULUS_ENDPOINTS", &endpoint);
        let code = run(command, LIMIT).await.code;
        let printed = std::fs::read_to_string(reserved.path().join("screen")).unwrap();
        assert!(code == 0 && matches(shown, &printed), "$ {line}\n{printed}[exit {code}]");
    }
    signal(&dev.0, Signal::INT);
    assert!(tokio::time::timeout(LIMIT, dev.0.wait()).await.unwrap().unwrap().success());
}
