//! The harness with `--endpoints`: it passes on a correct cluster, fails with a readable report on a lying or dead one,
//! and needs and touches only its own prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use annulus_client::{Client, KeyRange, WatchEvent};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::command::run_options;
use annulus_harness::process::{PortBlock, WorkDir, wait_until};
use annulus_harness::report::{Report, Verdict};
use annulus_harness::run::{Interrupts, Via, run};
use annulus_harness::secure::{ADMIN, Certificates, Operator, authority};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_runtime::{OnEnd, Tasks};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::{FutureExt as _, TryStreamExt as _, stream};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tower::ServiceExt as _;

use crate::support::{program, start_with_shards};

const SHARDS: u32 = 8;
/// A run that gets no lie continues until the proxy has seen this many of its calls.
const ENOUGH_CALLS: usize = 100;
/// After this many writes, the `modes` workload has almost certainly read in every mode.
const ENOUGH_WRITES: usize = 30;
/// The writes of a key between the reply that the proxy remembers and its replay.
const WRITES_BEFORE_REPLAY: usize = 10;

/// Tells one lie to the run under `drop/` and one to the run under `stale/`.
#[derive(Default)]
struct Liar {
    /// The number of puts and gets, by the first part of the key.
    calls: BTreeMap<String, usize>,
    /// The runs that have received their lie.
    deceived: BTreeSet<&'static str>,
    has_dropped: bool,
    remembered: Option<v1::GetReply>,
    writes_since: usize,
}

/// The calls of one pipeline stream whose answers the proxy wants to see.
enum Interest {
    DroppedPut,
    RegisterGet,
    RegisterPut,
}

impl Liar {
    fn on_call(&mut self, call: &mut v1::PipelineCall) -> Option<Interest> {
        let (key, is_put) = match call.call.as_ref()? {
            Call::Put(put) => (put.key.clone(), true),
            Call::Get(get) => (get.key.clone(), false),
            _ => return None,
        };
        let text = String::from_utf8_lossy(&key).into_owned();
        let (run, _) = text.split_once('/')?;
        *self.calls.entry(run.to_owned()).or_default() += 1;
        if run == "drop" && is_put && text.contains("/set-") && !self.has_dropped {
            // The node sees only a get, whose receipt makes the acknowledgement look real.
            self.has_dropped = true;
            (call.op, call.call) = (None, Some(Call::Get(v1::GetRequest { header: None, key })));
            return Some(Interest::DroppedPut);
        }
        let interest = if is_put { Interest::RegisterPut } else { Interest::RegisterGet };
        (run == "stale" && text.ends_with("/register-0")).then_some(interest)
    }

    fn on_answer(&mut self, interest: &Interest, answer: &mut Answer) {
        match (interest, &*answer) {
            (Interest::DroppedPut, Answer::Found(found)) => {
                let (receipt, version) = (found.receipt, 1);
                *answer = Answer::Written(v1::WriteReply { receipt, version });
                self.deceived.insert("drop");
            }
            (Interest::DroppedPut, _) => self.has_dropped = false,
            (Interest::RegisterPut, Answer::Written(_)) if self.remembered.is_some() => {
                self.writes_since += 1
            }
            (Interest::RegisterGet, Answer::Found(found)) => match &self.remembered {
                None => self.remembered = found.found.then(|| found.clone()),
                Some(old)
                    if self.writes_since >= WRITES_BEFORE_REPLAY
                        && self.deceived.insert("stale") =>
                {
                    *answer = Answer::Found(v1::GetReply { receipt: found.receipt, ..old.clone() });
                }
                Some(_) => {}
            },
            _ => {}
        }
    }
}

/// Passes each gRPC message of `body` through `edit`.
fn edit_messages<M: Message + Default>(
    body: Body,
    mut edit: impl FnMut(&mut M) + Send + 'static,
) -> Body {
    let mut pending = BytesMut::new();
    let mut rewrite = move |data: Bytes| {
        pending.extend_from_slice(&data);
        let mut out = BytesMut::new();
        // A message follows a compression flag and its length.
        while let Some(length) = pending.get(1..5).map(|mut header| header.get_u32() as usize)
            && pending.len() >= 5 + length
        {
            let mut message = M::decode(pending.split_to(5 + length).split_off(5)).unwrap();
            edit(&mut message);
            out.put_u8(0);
            out.put_u32(u32::try_from(message.encoded_len()).unwrap());
            message.encode(&mut out).unwrap();
        }
        out.freeze()
    };
    Body::new(body.map_frame(move |frame| frame.map_data(&mut rewrite)))
}

/// Forwards every gRPC call to `node`, and shows the calls and answers of pipelines to `liar`.
fn spawn_proxy(incoming: TcpIncoming, node: &str, liar: &Arc<Mutex<Liar>>) -> Tasks {
    let channel = Endpoint::from_shared(format!("http://{node}")).unwrap().connect_lazy();
    let liar = Arc::clone(liar);
    let service = tower::service_fn(move |request: Request<Body>| {
        let (channel, liar) = (channel.clone(), Arc::clone(&liar));
        async move {
            if !request.uri().path().ends_with("/Pipeline") {
                return channel.oneshot(request).await;
            }
            let interests = Arc::new(Mutex::new(BTreeMap::new()));
            let (call_liar, call_interests) = (Arc::clone(&liar), Arc::clone(&interests));
            let on_request = move |message: &mut v1::PipelineRequest| {
                for call in message.sections.iter_mut().flat_map(|section| &mut section.calls) {
                    let interest = call_liar.lock().on_call(call);
                    call_interests.lock().extend(interest.map(|interest| (call.id, interest)));
                }
            };
            let on_reply = move |message: &mut v1::PipelineReply| {
                for v1::PipelineAnswer { id, answer } in &mut message.answers {
                    if let (Some(interest), Some(answer)) = (interests.lock().remove(id), answer) {
                        liar.lock().on_answer(&interest, answer);
                    }
                }
            };
            let response =
                channel.oneshot(request.map(|body| edit_messages(body, on_request))).await?;
            Ok(response.map(|body| edit_messages(body, on_reply)))
        }
    });
    let tasks = Tasks::new();
    let serving = Server::builder().serve_with_incoming(service, incoming);
    tasks.spawn("proxy", OnEnd::Ignore, serving.map(Result::unwrap));
    tasks
}

/// Runs the harness until `until` completes, which acts like Ctrl-C. Returns the report and its page.
async fn harness(flags: &str, until: impl Future<Output = ()>) -> (Report, String) {
    let out = WorkDir::new("reports").unwrap();
    let line = format!("run --clients 2 --keys 2 --seconds 300 {flags}");
    let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let options = run_options(&words, out.path()).unwrap();
    let (interrupt, interrupted) = oneshot::channel();
    let mut interrupts = Interrupts::new(stream::once(interrupted.map(drop)));
    let report = tokio::select! {
        report = Box::pin(run(&options, &mut interrupts)) => report.unwrap(),
        never = async {
            until.await;
            interrupt.send(()).unwrap();
            std::future::pending().await
        } => never,
    };
    let page = std::fs::read_to_string(report.path()).unwrap();
    assert!(page.contains(&format!("<h1>{}</h1>", report.headline())), "{report}");
    for outside in ["<script", "<link", "src=", "url(", "href=\"http"] {
        assert!(!page.contains(outside), "{outside}");
    }
    (report, page)
}

/// Starts one node with few shards, which keeps scans, watches and the opening of writers cheap.
async fn start(layout: &Layout) -> Cluster {
    start_with_shards("harness", layout, SHARDS).await
}

async fn keys(client: &Client, prefix: &'static str) -> Vec<Bytes> {
    let scan = client.scan(KeyRange::prefix(prefix)).keys_only().deadline(READY);
    scan.stream().map_ok(|entry| entry.key).try_collect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_write_stale_read_and_dead_cluster_fail_but_an_honest_proxy_passes() {
    let incoming = TcpIncoming::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
        .unwrap()
        .with_nodelay(Some(true));
    let proxy = incoming.local_addr().unwrap();
    // Clients prefer a node's advertised address to their endpoints, so that must be the proxy too.
    let layout =
        Layout { nodes: 1, flags: vec![format!("--advertise={proxy}")], ..Layout::default() };
    let mut cluster = start(&layout).await;
    let liar = Arc::default();
    let _proxy = spawn_proxy(incoming, &cluster.endpoint(1), &liar);
    let has_enough = async |name: &str| {
        let is_done = |liar: &Liar| match name {
            "drop" | "stale" => liar.deceived.contains(name),
            _ => liar.calls.get(name).is_some_and(|calls| *calls >= ENOUGH_CALLS),
        };
        wait_until(name, READY, || async { is_done(&liar.lock()) }).await.unwrap();
    };
    let flags = |name, more| format!("--endpoints {proxy} --prefix {name}/ {more}");
    let through_proxy =
        async |name, more| Box::pin(harness(&flags(name, more), has_enough(name))).await;
    let unused = PortBlock::reserve(1).unwrap();
    let nowhere = format!("--endpoints 127.0.0.1:{}", unused.client(1));
    let ((honest, honest_page), (dropped, dropped_page), (stale, stale_page), (down, down_page)) = tokio::join!(
        through_proxy("honest", "--workload register,set --keep-keys"),
        through_proxy("drop", "--workload set"),
        through_proxy("stale", "--workload register"),
        Box::pin(harness(&nowhere, std::future::pending())),
    );

    assert!(honest.has_passed() && honest_page.contains("Throughput"), "{honest}");
    let client = cluster.client().await.unwrap();
    assert!(!keys(&client, "honest/").await.is_empty() && keys(&client, "drop/").await.is_empty());

    assert_eq!(dropped.headline(), "Failed: a guarantee was violated in set", "{dropped}");
    assert_eq!(dropped_page.matches("<li>lost write: client ").count(), 1, "{dropped}");

    let Verdict::NotLinearizable(example) = &stale.checks[0].verdict else { panic!("{stale}") };
    assert!(
        !stale.has_passed() && example.key == "register-0" && example.operations.len() <= 4,
        "{stale}"
    );
    assert!(example.operations.iter().all(|it| stale_page.contains(&it.summary())), "{stale}");

    assert!(
        !down.has_passed() && down_page.contains("is unavailable; check that it is running"),
        "{down}"
    );

    // A cluster that dies during the run has not lost its writes; they are only unreadable.
    let dying = flags("dying", "--workload register,set --recovery-seconds 1 --keep-keys");
    let (died, _) = Box::pin(harness(&dying, async {
        has_enough("dying").await;
        cluster.kill(1).unwrap();
    }))
    .await;
    assert!(!died.has_passed() && !died.has_violation(), "{died}");
    assert!(died.error.as_ref().unwrap().starts_with("the cluster is unavailable"), "{died}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(
    clippy::disallowed_methods,
    reason = "a failed run keeps the real directories of its nodes"
)]
async fn counter_over_http_fails_without_request_ids() {
    let counter = async |sends_ids| {
        let out = WorkDir::new("reports").unwrap();
        let line = "run --via http --workload counter --nodes 1 --nemesis none --clients 2 --seconds 2 --program";
        let mut words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        words.push(program().display().to_string());
        let mut options = run_options(&words, out.path()).unwrap();
        options.via = Via::Http { sends_ids };
        Box::pin(run(&options, &mut Interrupts::new(stream::pending()))).await.unwrap()
    };
    let (with_ids, without) = tokio::join!(counter(true), counter(false));
    for kept in without.notes.iter().filter_map(|it| it.split_once("data and logs are in ")) {
        std::fs::remove_dir_all(kept.1).unwrap();
    }
    assert!(with_ids.has_passed(), "{with_ids}");
    assert_eq!(without.headline(), "Failed: a guarantee was violated in counter", "{without}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_workloads_need_only_a_grant_on_the_prefix_and_leave_other_keys_alone() {
    let certificates = Certificates::new(&authority("test").unwrap()).unwrap();
    let (flags, client_tls) =
        (certificates.node_flags("require"), certificates.client_tls(ADMIN).ok());
    let layout = Layout { nodes: 1, flags, client_tls, ..Layout::default() };
    let cluster = start(&layout).await;
    let operator = Operator::new(program(), &cluster, certificates.admin_flags());
    let token = operator.create_users("test/").await.unwrap();
    operator
        .enable_auth(&certificates.token_client(&cluster, &token).await.unwrap())
        .await
        .unwrap();
    let token_file = cluster.path().join("token");
    #[expect(clippy::disallowed_methods, reason = "a user's file")]
    std::fs::write(&token_file, format!("\u{feff}{token}\r\n")).unwrap();
    let admin = cluster.client().await.unwrap();
    admin.put("test/mine", "").deadline(READY).await.unwrap();

    let ca = &certificates.admin_flags()[0];
    let flags =
        format!("--endpoints {} {ca} --token-file {}", cluster.endpoint(1), token_file.display());
    let (denied, page) = Box::pin(harness(&flags, std::future::pending())).await;
    assert!(
        !denied.has_passed() && page.contains("readwrite --prefix annulus-harness/"),
        "{denied}"
    );

    let has_run = async {
        let (mut watcher, mut writes) =
            (admin.watch_prefix("test/").deadline(READY).await.unwrap(), 0);
        while writes < ENOUGH_WRITES {
            if let WatchEvent::Change(change) = watcher.next().await.unwrap() {
                writes += usize::from(String::from_utf8_lossy(&change.key).contains("{modes-"));
            }
        }
    };
    let (report, page) = Box::pin(harness(&format!("{flags} --prefix test/"), has_run)).await;
    assert!(report.has_passed() && report.checks.len() == 12 && !page.contains(&token), "{report}");
    assert_eq!(keys(&admin, "").await, ["test/mine"], "{report}");
}
