//! The Redis gateway on a real cluster: its limits, ordering and life cycle. `tests/interop/redis_gateway.py` compares
//! its replies with Valkey's.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::thread;

use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::{PortBlock, Process, wait_until};

use crate::support::{connect, program, start_with_shards};

mod memory;
mod ordering;

pub struct Gateway {
    process: Process,
    addr: String,
    pub http: String,
    _ports: PortBlock,
}

impl Gateway {
    pub async fn start(cluster: &Cluster, name: &str, flags: &str) -> Self {
        let ports = PortBlock::reserve(1).unwrap();
        let [addr, http] = [ports.client(1), ports.http(1)].map(|port| format!("127.0.0.1:{port}"));
        let endpoints = cluster.endpoints().join(",");
        let line =
            format!("redis --listen {addr} --http-listen {http} --endpoints {endpoints} {flags}");
        let process =
            Process::spawn(name, program(), line.split_whitespace(), cluster.path()).unwrap();
        let gateway = Self { process, addr, http, _ports: ports };
        gateway.wait_for("/readyz", "200 OK").await;
        gateway
    }

    fn get(&self, path: &str) -> std::io::Result<String> {
        let mut stream = TcpStream::connect(&self.http)?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        std::io::read_to_string(stream)
    }

    async fn wait_for(&self, path: &str, expected: &str) {
        wait_until(expected, READY, || async {
            self.get(path).is_ok_and(|page| page.contains(expected))
        })
        .await
        .unwrap();
    }

    pub fn connect(&self) -> Connection {
        let stream = TcpStream::connect(&self.addr).unwrap();
        stream.set_read_timeout(Some(READY)).unwrap();
        Connection(BufReader::new(stream))
    }
}

pub struct Connection(BufReader<TcpStream>);

impl Connection {
    pub fn send<'a>(&mut self, args: impl IntoIterator<Item = &'a str>) {
        let args: Vec<_> =
            args.into_iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())).collect();
        self.0
            .get_mut()
            .write_all(format!("*{}\r\n{}", args.len(), args.concat()).as_bytes())
            .unwrap();
    }

    /// The next reply without its framing, with spaces between the elements of an array.
    pub fn reply(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        match line.trim_end().split_at_checked(1) {
            None => "closed".to_owned(),
            Some(("$" | "*", "-1")) => "nil".to_owned(),
            Some(("*", count)) => {
                Vec::from_iter((0..count.parse().unwrap()).map(|_: u32| self.reply())).join(" ")
            }
            Some(("$", length)) => {
                let text = self.0.by_ref().take(length.parse::<u64>().unwrap() + 2);
                std::io::read_to_string(text).unwrap().trim_end().to_owned()
            }
            Some((_, text)) => text.to_owned(),
        }
    }

    /// Pipelines the commands between semicolons, and returns the replies in the same form.
    pub fn run(&mut self, commands: &str) -> String {
        commands.split("; ").for_each(|command| self.send(command.split(' ')));
        Vec::from_iter(commands.split("; ").map(|_| self.reply())).join("; ")
    }

    pub fn eval(&mut self, script: &str) -> String {
        self.send(["eval", script, "1", "scripted"]);
        self.reply()
    }

    #[track_caller]
    pub fn expect(&mut self, commands: &str, part: &str) {
        let replies = self.run(commands);
        assert!(replies.contains(part), "expected {part:?} in {replies:.300}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_keep_their_guarantees_and_limits() {
    let mut cluster = start_with_shards("redis", &Layout::default(), 8).await;
    let mut first = Gateway::start(&cluster, "gateway-1", "").await;
    let second = Gateway::start(&cluster, "gateway-2", "").await;

    first.connect().expect("select 12; set name Ada", "OK; OK");
    assert_eq!(connect(&cluster).await.get("redis/12/name").await.unwrap().value.unwrap(), "Ada");
    pipelines_keep_the_order_of_each_key(&first);
    increments_of_every_kind_count_once([&first, &second]);
    scan_finds_each_key_once_on_any_gateway([&first, &second]);

    let client = connect(&cluster).await;
    client.put("redis0", "not a Redis key").await.unwrap();
    first.connect().expect("flushall; select 12; dbsize", "OK; OK; 0");
    assert!(client.get("redis0").await.unwrap().value.is_some());

    let small = Gateway::start(&cluster, "gateway-3", "--max-connections 1").await;
    let mut admitted = small.connect();
    admitted.expect("ping", "PONG");
    assert_eq!(small.connect().reply(), "ERR max number of clients reached");
    small
        .wait_for(
            "/metrics",
            "annulus_redis_closed_connections_total{reason=\"max_connections\"} 1",
        )
        .await;

    let mut idle = first.connect();
    idle.expect("ping", "PONG");
    let mut busy = Vec::from_iter((0..4).map(|_| first.connect()));
    for connection in &mut busy {
        (0..1_000).for_each(|_| connection.send(["keys", "*"]));
    }
    first.wait_for("/metrics", "command=\"keys\"").await;
    assert!(first.process.stop(READY).await.unwrap().success());
    assert_eq!(idle.reply(), "closed");

    let mut selecting = second.connect();
    selecting.expect("info memory; multi; select 1; get a", "noeviction");
    cluster.kill_all().unwrap();
    selecting.0.get_mut().write_all(b"exec\ndel a\n").unwrap();
    admitted.0.get_mut().write_all(b"get a\nget b\n").unwrap();
    second.connect().expect("info memory", "noeviction");
    assert!(selecting.reply().starts_with("ERR not applied"));
    assert_eq!(selecting.reply(), "closed", "the delete must not run in database 0");
    assert!(admitted.reply().starts_with("ERR not applied"));
    assert!(admitted.reply().starts_with("TRYAGAIN"));
    small.wait_for("/readyz", "503").await;
    small.wait_for("/healthz", "200 OK").await;
}

/// The gateway enforces these limits itself, so one node is enough. Its keys still span three groups.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_confines_requests_scripts_and_stalled_clients() {
    let layout = Layout { nodes: 1, lanes: 3, ..Layout::default() };
    let cluster = start_with_shards("redis-limits", &layout, 8).await;
    let mut gateway = Gateway::start(&cluster, "gateway", "").await;
    limits_change_nothing(&gateway);
    large_commands_are_divided(&gateway);
    a_large_mget_stays_atomic(&gateway);
    scripts_are_confined(&gateway);
    blocks_take_connection_commands(&gateway);
    a_client_that_does_not_read_delays_nobody(&gateway).await;
    assert!(gateway.process.stop(READY).await.unwrap().success());
}

fn blocks_take_connection_commands(gateway: &Gateway) {
    let mut connection = gateway.connect();
    // StackExchange.Redis selects its database again after each script.
    let script = "eval return(redis.call('incr',KEYS[1])) 1 k";
    connection.expect(&format!("select 4; multi; {script}; select 4; get k; exec"), "; 1 OK 1");
    connection.expect("multi; incr k; select 5; set k five; exec; get k", "; 2 OK OK; five");
    connection.expect("multi; select 99; get k; exec", "out of range five");
    connection
        .expect("multi; client setname a; client getname; info cluster; exec", "OK a # Cluster");
    for (start, end) in [
        ("multi", "discard"),
        ("watch w; incr w; multi", "exec"),
        ("multi; setex k 4000000000 v", "exec"),
    ] {
        let failed_block = format!("{start}; select 4; client setname b; {end}");
        connection.expect(&format!("{failed_block}; get k; client getname"), "; five; a");
    }
    connection.expect(&format!("multi{}; exec", "; info".repeat(17)), "at most 16 times");
    connection.expect("multi; flushdb; exec", "not allowed inside a transaction");
}

fn pipelines_keep_the_order_of_each_key(gateway: &Gateway) {
    let round = "set a 1; incr a; mset a 5 b 6; getdel b; rename a b; mget a b; del a b";
    let expected = "OK; 2; OK; 6; OK; nil 5; 1";
    assert_eq!(gateway.connect().run(&[round; 30].join("; ")), [expected; 30].join("; "));

    let mut leaving = gateway.connect();
    (0..50).for_each(|_| leaving.send(["incr", "left"]));
    leaving.0.get_ref().shutdown(Shutdown::Write).unwrap();
    assert!(std::io::read_to_string(leaving.0).unwrap().ends_with(":50\r\n"));
}

fn increments_of_every_kind_count_once(gateways: [&Gateway; 2]) {
    let ways =
        ["incr hot", "multi; incr hot; exec", "eval return(redis.call('incr',KEYS[1])) 1 hot"];
    let count = |index: usize| {
        let mut connection = gateways[index % 2].connect();
        let replies = std::iter::repeat_with(|| connection.run(ways[index % 3]));
        let sums = replies.filter(|reply| !reply.contains("TRYAGAIN")).take(20);
        Vec::from_iter(
            sums.map(|reply| reply.rsplit(' ').next().unwrap().parse::<u32>().expect(&reply)),
        )
    };
    let sums = thread::scope(|scope| {
        let threads = Vec::from_iter((0..12).map(|index| scope.spawn(move || count(index))));
        BTreeSet::from_iter(threads.into_iter().flat_map(|thread| thread.join().unwrap()))
    });
    assert_eq!(sums, BTreeSet::from_iter(1..=240));
}

fn scan_finds_each_key_once_on_any_gateway(gateways: [&Gateway; 2]) {
    let mut connections = gateways.map(Gateway::connect);
    connections.iter_mut().for_each(|connection| connection.expect("select 3", "OK"));
    // The tagged keys share a micro-slice, which takes several replies.
    let mut keys =
        Vec::from_iter((0..2_300).map(|n| format!("{}{n}", if n < 2_100 { "{tag}" } else { "" })));
    for chunk in keys.chunks(300) {
        connections[0].expect(&format!("mset {} v", chunk.join(" v ")), "OK");
    }
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    for turn in 0.. {
        // A gateway that serves two pages in a row takes the second from its listing.
        let reply = connections[turn / 2 % 2].run(&format!("scan {cursor} count 50"));
        let mut words = reply.split_whitespace().map(str::to_owned);
        cursor = words.next().unwrap();
        assert!(words.clone().count() <= 1_000);
        found.extend(words);
        if cursor == "0" {
            break;
        }
    }
    keys.sort();
    found.sort();
    assert_eq!(found, keys);
    connections[0].expect("dbsize; flushdb; dbsize; select 12; get name", "2300; OK; 0; OK; Ada");
}

fn limits_change_nothing(gateway: &Gateway) {
    let mut connection = gateway.connect();
    let (largest, keys) =
        ("v".repeat(1 << 20), Vec::from_iter((0..1_000).map(|n| n.to_string())).join(" "));
    connection.expect(
        &format!("select 15; set big {largest}; set {} v", &largest[..4_087]),
        "OK; OK; OK",
    );
    for (command, problem) in [
        (format!("set k {largest}v"), "1048576 bytes"),
        (format!("get {}", &largest[..4_088]), "4087 bytes"),
        ("setex k 4000000000 v".to_owned(), "100 years"),
        (format!("del kept {keys}"), "1000 keys"),
        (format!("mget{}", " big".repeat(5)), "4194304 bytes"),
        (
            format!("mset{}", ["a", "b", "c", "d"].map(|key| format!(" {key} {largest}")).concat()),
            "4194304 bytes",
        ),
        ("hset k f v".to_owned(), "unsupported"),
    ] {
        // On their own, these have other limits.
        if !["mset", "mget", "del"].iter().any(|name| command.starts_with(name)) {
            connection.expect(&command, problem);
        }
        connection.expect(&format!("multi; set kept 1; {command}; exec"), problem);
        connection.expect("exists kept", "0");
    }
    connection.expect(&format!("watch kept {keys}; multi; set kept 1; exec"), "EXECABORT");
    connection.run(&format!("multi; {}", ["incr kept"; 10_000].join("; ")));
    connection.expect("incr kept", "10000 commands");
    connection.expect("exec; exists kept", "previous errors.; 0");

    for (request, problem) in
        [("*1\r\n$9000000\r\n", "8388608 bytes"), ("POST / HTTP/1.1\r\nping\r\n", "not HTTP")]
    {
        let mut connection = gateway.connect();
        connection.0.get_mut().write_all(request.as_bytes()).unwrap();
        assert!(connection.reply().contains(problem));
        assert_eq!(connection.reply(), "closed");
    }
}

fn large_commands_are_divided(gateway: &Gateway) {
    let mut connection = gateway.connect();
    let keys =
        Vec::from_iter((0..1_500).map(|n| format!("{}{n}", if n < 1_200 { "{tag}" } else { "" })));
    for chunk in keys.chunks(300) {
        let pairs = Vec::from_iter(chunk.iter().map(|key| format!("{key} {key}")));
        connection.expect(&format!("mset {}", pairs.join(" ")), "OK");
    }
    let all = keys.join(" ");
    assert_eq!(connection.run(&format!("mget {all} none 1499")), format!("{all} nil 1499"));
    let counts = ["exists", "touch", "del", "unlink"].map(|it| format!("{it} {all} none 1499"));
    assert_eq!(connection.run(&counts.join("; ")), "1501; 1501; 1500; 0");
}

fn a_large_mget_stays_atomic(gateway: &Gateway) {
    let (mut reader, mut writer, value) =
        (gateway.connect(), gateway.connect(), "v".repeat(1 << 20));
    (1..=4).for_each(|n| reader.expect(&format!("set big{n} {value}"), "OK"));
    let big = "big1 big2 big3 big4";
    assert_eq!(reader.run(&format!("exists {big} none")), "4");
    reader.expect(&format!("mget{}", format!(" {big}").repeat(4)), "16777216 bytes");
    thread::scope(|scope| {
        // The two keys sort before and after the large ones, so they are read in different chunks.
        let reading = scope.spawn(move || {
            for _ in 0..3 {
                let reply = reader.run(&format!("mget a z {big}"));
                let values = Vec::from_iter(reply.split(' '));
                assert!(values[0] == values[1] && values[2..] == [&value[..]; 4], "{reply:.200}");
            }
        });
        for n in (0_u32..).take_while(|_| !reading.is_finished()) {
            writer.run(&format!("mset a {n} z {n}"));
        }
    });
}

async fn a_client_that_does_not_read_delays_nobody(gateway: &Gateway) {
    let (mut stalled, mut other) = (gateway.connect(), gateway.connect());
    stalled.expect("select 15", "OK");
    // Later replies wait in the gateway, and all of these start at once.
    let requests = ["get big\n".repeat(60), "incr unread\n".repeat(60)].concat();
    stalled.0.get_mut().write_all(requests.as_bytes()).unwrap();
    other.expect("select 15", "OK");
    wait_until("the increments", READY, || std::future::ready(other.run("get unread") == "60"))
        .await
        .unwrap();
}

fn scripts_are_confined(gateway: &Gateway) {
    let (mut connection, mut other) = (gateway.connect(), gateway.connect());
    for script in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "xpcall(error, function() while true do end end)",
        "return ('x'):rep(2^30)",
        "local t = {} while true do t[#t + 1] = ('x'):rep(1e5) .. #t end",
        "local s = 'x' while true do pcall(function() s = s .. s end) end",
        "local s, t = ('x'):rep(1e6), {} for i = 1, 1e5 do t[i] = s end table.sort(t)",
        "local s = ('x'):rep(1e6) while true do s:upper() end",
        "while true do redis.pcall('get', KEYS[1]) end",
        "('a'):rep(1e4):find('a-a-a-a-b')",
        "('a'):rep(40):find(('a?'):rep(40) .. 'b')",
        "local t = {} for i = 1, 1e5 do t[i] = 1 end
            setmetatable(t, {__index = table.maxn}) return ('x'):rep(1e6):gsub('.', t)",
        "pcall(function() return cjson end)",
        "redis.setresp(3)",
        "local t = {} t[1] = t return t",
        "local t = {} for i = 1, 30 do t = {t, t} end return t",
    ] {
        connection.send([
            "eval",
            &format!("redis.call('set', KEYS[1], 1); {script}"),
            "1",
            "scripted",
        ]);
        other.expect("set other 1; eval return(7) 0", "OK; 7");
        let reply = connection.reply();
        assert!(reply.contains("the script was stopped"), "{script}: {reply}");
        other.expect("exists scripted", "0");
    }
    for name in "io dofile loadfile require debug getfenv newproxy print".split(' ') {
        assert!(
            connection.eval(&format!("return {name}")).contains("nonexistent global"),
            "{name}"
        );
    }
    for (script, expected) in [
        ("\x1bLuaQ", "Error compiling"),
        ("return redis.call('get', 'undeclared')", "declare the key"),
        ("redis.call('set', KEYS[1], 1) redis.pcall('sadd', KEYS[1], 1)", "nothing was changed"),
        ("return redis.call('multi')", "nothing was changed"),
        ("return os.remove('file')", "'os' is unsupported"),
        ("return loadstring('')", "'loadstring' is unsupported"),
        ("return select(2, ('a,'):rep(1e4):gsub('[^,]+', {a = 'b'}))", "10000"),
        ("return #(' a '):rep(100):match('^%s*(.-)%s*$')", "298"),
        ("local function f() return 1 + f() end return f()", "ERR"),
        ("local function f() return ('x'):gsub('.', f) end return f()", "stack overflow"),
        ("return unpack({}, -2^31, 2^31 - 1)", "out of range"),
        ("table.insert({}, -2^31, 1)", "out of range"),
        ("string.len = nil return #(''):rep(2^31 - 1)", "0"),
        ("return string.len(('a:12'):match('^%a+:(%d+)$'))", "2"),
    ] {
        let reply = connection.eval(script);
        assert!(reply.contains(expected), "{script}: {reply}");
    }
    connection
        .expect("eval_ro return(redis.call('set',KEYS[1],1)) 1 scripted", "read-only scripts");
    connection.expect("eval_ro return(redis.call('touch',KEYS[1])) 1 scripted; ping", "0; PONG");
    let sha = connection.run("script load return(redis.pcall('append',KEYS[1],1))");
    connection.expect(&format!("evalsha_ro {sha} 1 scripted"), "read-only scripts");
    other.expect("exists scripted", "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_starts_while_its_first_endpoint_hangs() {
    let mut cluster = start_with_shards("redis-paused", &Layout::default(), 8).await;
    cluster.pause(1).unwrap();
    let gateway = Gateway::start(&cluster, "gateway", "").await;
    assert_eq!(gateway.connect().run("ping"), "PONG");
}
