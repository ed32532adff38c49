//! Runs the commands of the README, the tutorial and the walk through CAP, and compares their output with the pages.

use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_harness::cluster::{Cluster, Layout};
use rustix::process::Signal;

use crate::support::{Supervisor, program, read_until, run, shell, signal};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const LIMIT: Duration = Duration::from_secs(300);
/// How often an AP read is tried, because its replica may not have applied the last write yet.
const AP_ATTEMPTS: usize = 20;

/// Whether `printed` is `shown`, apart from spacing, with any text in place of each `…`.
fn matches(shown: &str, printed: &str) -> bool {
    let words = |text: &str| format!("^{}$", text.split_whitespace().collect::<Vec<_>>().join(" "));
    let printed = words(printed);
    words(shown)
        .split('…')
        .try_fold(&*printed, |rest, part| Some(rest.split_once(part)?.1))
        .is_some()
}

/// Runs the `console` blocks of the page at `path`, whose first command starts the cluster.
async fn follow(name: &str, path: &str) {
    let page = std::fs::read_to_string(format!("{ROOT}/{path}")).unwrap();
    let blocks = page.split("```").skip(1).step_by(2).filter_map(|block| {
        let session = block.strip_prefix("console\n$ ");
        let has_command = ["\n$ ", "\nkvctl ", "\nannulus "].iter().any(|it| block.contains(it));
        assert!(session.is_some() || !has_command, "commands outside a console block: {block}");
        session
    });
    let steps = blocks.flat_map(|block| block.split("\n$ "));
    let mut steps = steps.map(|step| step.split_once('\n').unwrap_or((step, "")));

    // This cluster only reserves the ports and a directory.
    let layout = Layout { nodes: 4, ..Layout::default() };
    let reserved = Cluster::prepare(program(), name, &layout).unwrap();
    let endpoint = reserved.endpoint(1);
    let mut dev = Command::new(program());
    dev.args(steps.next().unwrap().0.strip_prefix("annulus ").unwrap().split(' '));
    dev.args(["--port-base", endpoint.rsplit(':').next().unwrap()]);
    dev.current_dir(reserved.path()).stdout(Stdio::piped());
    let mut dev = Supervisor(tokio::process::Command::from(dev).spawn().unwrap());
    read_until(dev.0.stdout.as_mut().unwrap(), &["Ctrl-C"]).await;

    for (line, shown) in steps {
        let mut attempts = if line.contains("--consistency ap") { AP_ATTEMPTS } else { 1 };
        loop {
            // The newline ends a comment.
            let mut command = shell(&format!("{{ {line}\n}} >screen 2>&1"));
            command.current_dir(reserved.path()).env("ANNULUS_ENDPOINTS", &endpoint);
            let code = run(command, LIMIT).await.code;
            let printed = std::fs::read_to_string(reserved.path().join("screen")).unwrap();
            if code == 0 && matches(shown, &printed) {
                break;
            }
            attempts -= 1;
            assert!(attempts > 0, "{path}: $ {line}\n{printed}[exit {code}]");
        }
    }
    signal(&dev.0, Signal::INT);
    assert!(tokio::time::timeout(LIMIT, dev.0.wait()).await.unwrap().unwrap().success());
}

#[tokio::test]
async fn commands_print_what_the_page_shows() {
    assert!(matches("a … c", "a  b\nc") && !matches("1", "11") && !matches("a … c", "a b"));
    follow("tutorial", "docs/tutorial.md").await;
}

#[tokio::test]
async fn readme_session_prints_what_it_shows() {
    follow("readme", "README.md").await;
}

#[tokio::test]
async fn cap_walk_prints_what_it_shows() {
    follow("cap-walk", "docs/cap.md").await;
}
