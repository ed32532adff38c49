//! Tests of the configuration file, variables, flags and error messages.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use annulus_engine::EngineKind;
use annulus_runtime::RealDisk;
use annulus_runtime::disk::replace_file;
use annulus_runtime::logging::LogLevel;
use annulus_tls::TlsMode;
use clap::Parser;
use tempfile::TempDir;
use toml::{Table, Value};

use super::*;

#[derive(Debug, Parser)]
struct Cli {
    #[command(flatten)]
    flags: Flags,
}

fn flags(line: &str) -> Flags {
    Cli::try_parse_from(std::iter::once("annulus").chain(line.split_whitespace())).unwrap().flags
}

fn file(content: &[u8]) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    replace_file(&RealDisk, dir.path(), "annulus.toml", content).unwrap();
    let path = dir.path().join("annulus.toml");
    (dir, path)
}

fn load(content: &str, env: &[(&str, &str)], line: &str) -> Result<Config, ConfigErrors> {
    let (_dir, path) = file(content.as_bytes());
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Config::load(Some(&path), env, flags(line))
}

/// Returns the problems in `content`, with the required settings supplied by flags.
fn problems(content: &str) -> Vec<Problem> {
    let required = "--node-id 1 --data-dir data";
    load(content, &[], required).err().map(|errors| errors.problems).unwrap_or_default()
}

fn names(problems: &[Problem]) -> Vec<&str> {
    problems.iter().map(|problem| problem.setting.as_str()).collect()
}

/// A valid configuration in which every setting differs from its default.
fn non_default() -> Config {
    let ms = Duration::from_millis;
    Config {
        node_id: 7,
        data_dir: PathBuf::from("some where/\"n7\""),
        listen: "10.0.0.7:1".parse().unwrap(),
        peer_listen: "[2001:db8::7]:2".parse().unwrap(),
        http_listen: "10.0.0.7:0".parse().unwrap(),
        advertise: "db-7.example:7400".to_owned(),
        peer_advertise: "[2001:db8::70]:7401".to_owned(),
        join: vec!["db-1.example:7401".to_owned(), "[::1]:7411".to_owned()],
        roles: vec![Role::Manager],
        zone: "zürich-1".to_owned(),
        weight: Weight(7),
        engine: EngineKind::Sled,
        memory: Memory::Fixed(ByteSize(96 << 20)),
        verify_every: ms(2_000),
        slow_request: ms(250),
        request_metrics: false,
        console_keys: ConsoleKeys::Off,
        http_kv: true,
        http_hosts: vec!["annulus.db".to_owned()],
        snapshot_rate: ByteSize(0),
        log_format: LogFormat::Json,
        log_level: LogLevel::Debug,
        tls_cert: PathBuf::from("n.pem"),
        tls_key: PathBuf::from("n.key"),
        tls_ca: PathBuf::from("ca.pem"),
        tls_peer_ca: PathBuf::from("peers.pem"),
        tls_node_names: vec!["*.db.example".to_owned(), "db".to_owned()],
        tls_mode: TlsMode::Dial,
        tls_admin_names: vec!["root".to_owned()],
        jwks_file: PathBuf::from("jwks.json"),
        jwt_issuer: "idp".to_owned(),
        jwt_audience: "db".to_owned(),
        jwt_roles_claim: "groups".to_owned(),
        audit_log: PathBuf::from("audit.log"),
        insecure: true,
        unsafe_slow_apply_ms: 7,
        unsafe_machine_version: 2,
        timing: Timing {
            heartbeat: ms(1_000),
            election_min: ms(3_000),
            lease: ms(60_000),
            ping: ms(1),
        },
        wal: Wal { segment_bytes: ByteSize(1_500 * 1024), budget: ByteSize(1 << 30) },
    }
}

/// The serialised settings, keyed by their dotted names.
fn serialised(config: &Config) -> BTreeMap<String, Value> {
    let mut found = BTreeMap::new();
    for (name, value) in Table::try_from(config).unwrap() {
        match value {
            Value::Table(table) => {
                found.extend(table.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)))
            }
            value => drop(found.insert(name, value)),
        }
    }
    found
}

#[test]
fn flags_override_variables_which_override_the_file_and_the_defaults() {
    let content = "\
        zone = 'file'\n weight = 2\n engine = 'sled'\n join = ['f:1']\n\
        [timing]\n lease = '1s'\n ping = '200ms'\n";
    let env = [
        ("ANNULUS_ZONE", "variable"),
        ("ANNULUS_WEIGHT", "3.5"),
        ("ANNULUS_TIMING_PING", "300ms"),
        ("ANNULUS_NODE_ID", "4"),
        ("ANNULUS_DATA_DIR", "data"),
    ];
    let config = load(content, &env, "--zone flag --node-id 5").unwrap();
    assert_eq!((config.zone.as_str(), config.node_id), ("flag", 5));
    assert_eq!((config.node_options().weight, config.data_dir), (350, PathBuf::from("data")));
    assert_eq!(config.timing.ping, Duration::from_millis(300));
    assert_eq!(config.timing.lease, Duration::from_millis(1_000));
    assert_eq!((config.engine, config.join), (EngineKind::Sled, vec!["f:1".to_owned()]));
    assert_eq!(config.timing.heartbeat, Timing::default().heartbeat);
    assert_eq!(config.listen, Config::default().listen);
}

#[test]
fn config_file_path_comes_from_an_argument_a_flag_or_a_variable() {
    let (_a, argument) = file(b"zone = 'argument'");
    let (_b, flag) = file(b"zone = 'flag'");
    let (_c, variable) = file(b"zone = 'variable'");
    let zone = |argument: Option<&Path>, with_flag: bool, with_variable: bool| {
        let mut flags = flags("--node-id 1 --data-dir data");
        flags.config = with_flag.then(|| flag.clone());
        let name = variable.to_str().unwrap().to_owned();
        let env = with_variable.then_some(("ANNULUS_CONFIG".to_owned(), name));
        Config::load(argument, env.into_iter(), flags).unwrap().zone
    };
    assert_eq!(zone(Some(argument.as_path()), true, true), "argument");
    assert_eq!(zone(None, true, true), "flag");
    assert_eq!(zone(None, false, true), "variable");
    assert_eq!(zone(None, false, false), "");
}

#[test]
fn printed_config_loads_back_unchanged() {
    let config = non_default();
    assert_eq!(config.validate(), Ok(()));
    assert_eq!(load(&config.print(), &[], ""), Ok(config));

    let defaults = Config { node_id: 1, data_dir: PathBuf::from("data"), ..Config::default() };
    assert_eq!(load(&defaults.print(), &[], ""), Ok(defaults));
}

#[test]
fn every_setting_has_an_environment_variable() {
    let defaults = serialised(&Config::default());
    let mut env = Vec::new();
    for (name, value) in serialised(&non_default()) {
        assert_ne!(defaults.get(&name), Some(&value), "{name} has its default value");
        let text = match &value {
            Value::String(text) => text.clone(),
            Value::Array(items) => {
                items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ")
            }
            value => value.to_string(),
        };
        let variable = format!("ANNULUS_{}", name.replace(['.', '-'], "_").to_uppercase());
        env.push((variable, text));
    }
    assert_eq!(Config::load(None, env.into_iter(), Flags::default()), Ok(non_default()));
}

#[test]
fn unknown_environment_variables_are_ignored() {
    let env = [
        ("ANNULUS_ENDPOINTS", "127.0.0.1:7400"),
        ("ANNULUS_PORT_7400_TCP", "tcp://10.0.0.1:7400"),
        ("ANNULUS_TIMING", "fast"),
        ("ANNULUS_CERT", "admin.pem"),
        ("ANNULUS_TOKEN", "secret"),
        ("ZONE", "elsewhere"),
    ];
    let config = load("", &env, "--node-id 1 --data-dir data").unwrap();
    let expected = Config { node_id: 1, data_dir: PathBuf::from("data"), ..Config::default() };
    assert_eq!(config, expected);
}

#[test]
fn empty_environment_variable_clears_a_list_setting() {
    let env = [("ANNULUS_JOIN", ""), ("ANNULUS_ROLES", "manager")];
    let config = load("join = ['a:1']", &env, "--node-id 1 --data-dir data").unwrap();
    assert_eq!((config.join.len(), config.roles.as_slice()), (0, &[Role::Manager][..]));
    let node = config.node_options();
    assert_eq!((node.is_manager, node.is_storage), (true, false));
}

#[test]
fn unknown_settings_are_rejected() {
    for (content, name) in [
        ("node_id = 1", "node_id"),
        ("[timing]\nlaese = '1s'", "timing.laese"),
        ("[tls]", "tls"),
        ("[tls.client]\ncert = 'x'", "tls.client.cert"),
    ] {
        let found = problems(content);
        assert_eq!(names(&found), [name], "{content}");
        assert!(found[0].reason.contains("unknown field"), "{}", found[0]);
        assert!(found[0].reason.contains("annulus.toml"), "{}", found[0]);
    }
    assert!(problems("[timing]\n[wal]").is_empty());
}

#[test]
fn all_problems_are_reported_at_once() {
    let content = "\
        nodeid = 1\n listen = 'here'\n zone = 'a b'\n weight = 1.234\n roles = ['king']\n\
        peer-listen = '10.0.0.1:7401'\n join = ['nowhere']\n\
        [timing]\n heartbeat = 100\n lease = '400ms'\n [wal]\n segment-bytes = '16M'\n";
    let env = [("ANNULUS_INSECURE", "maybe"), ("ANNULUS_TIMING_PING", "0s")];
    let errors = load(content, &env, "--data-dir data").unwrap_err();
    let found: BTreeSet<&str> = names(&errors.problems).into_iter().collect();
    let expected = [
        "insecure",
        "join",
        "listen",
        "node-id",
        "nodeid",
        "peer-listen",
        "roles",
        "timing.heartbeat",
        "timing.lease",
        "timing.ping",
        "wal.segment-bytes",
        "weight",
        "zone",
    ];
    assert_eq!(found, BTreeSet::from(expected));
    assert_eq!(errors.problems.len(), expected.len(), "{errors}");
    assert_eq!(errors.to_string().lines().count(), expected.len(), "{errors}");
    for expected_text in
        ["invalid value \"maybe\" in ANNULUS_INSECURE", "100ms for milliseconds", "could mean 16MB"]
    {
        assert!(errors.to_string().contains(expected_text), "{expected_text}: {errors}");
    }
}

#[test]
fn error_for_a_violated_limit_names_the_setting_and_the_limit() {
    let long = "z".repeat(65);
    for (content, name, limit) in [
        ("node-id = -1".to_owned(), "node-id", "u32"),
        ("node-id = 4294967296".to_owned(), "node-id", "u32"),
        ("listen = '0.0.0.0:7400'".to_owned(), "listen", "--insecure"),
        ("peer-listen = '[::]:7401'".to_owned(), "peer-listen", "--insecure"),
        ("http-listen = '192.168.0.1:7402'".to_owned(), "http-listen", "--insecure"),
        ("listen = 'localhost'".to_owned(), "listen", "host:port"),
        ("listen = 'no host:7400'".to_owned(), "listen", "does not resolve"),
        ("http-listen = '127.0.0.1:7400'".to_owned(), "http-listen", "listen = 127.0.0.1:7400"),
        ("join = ['a:7401', 'b:0']".to_owned(), "join", "from 1 to 65535"),
        ("join = 'a:7401'".to_owned(), "join", "sequence"),
        ("advertise = 'a'".to_owned(), "advertise", "from 1 to 65535"),
        ("advertise = '0.0.0.0:7400'".to_owned(), "advertise", "wildcard address"),
        ("peer-advertise = '[::]:7401'".to_owned(), "peer-advertise", "wildcard address"),
        ("peer-advertise = 'a:0'".to_owned(), "peer-advertise", "from 1 to 65535"),
        ("roles = []".to_owned(), "roles", "at least one"),
        ("roles = ['storage', 'storage']".to_owned(), "roles", "storage is listed twice"),
        ("roles = ['voter']".to_owned(), "roles", "`manager`"),
        (format!("zone = '{long}'"), "zone", "at most 64"),
        ("zone = 'a,b'".to_owned(), "zone", "comma"),
        ("weight = 0".to_owned(), "weight", "between 0.01 and 100.0"),
        ("weight = 100.01".to_owned(), "weight", "between 0.01 and 100.0"),
        ("weight = -1".to_owned(), "weight", "two decimal places"),
        ("weight = nan".to_owned(), "weight", "two decimal places"),
        ("weight = 1e300".to_owned(), "weight", "two decimal places"),
        ("weight = true".to_owned(), "weight", "boolean"),
        ("engine = 'rocksdb'".to_owned(), "engine", "fjall, sled or memory"),
        ("log-format = 'xml'".to_owned(), "log-format", "`json`"),
        ("unsafe-slow-apply-ms = 10001".to_owned(), "unsafe-slow-apply-ms", "between 0 and 10000"),
        ("timing = 3".to_owned(), "timing", "struct Timing"),
        ("timing.heartbeat = '0ms'".to_owned(), "timing.heartbeat", "at least 1ms"),
        ("timing.heartbeat = '134ms'".to_owned(), "timing.election-min", "three times"),
        ("timing.lease = '400ms'".to_owned(), "timing.lease", "timing.election-min = 400ms"),
        ("timing.lease = '60001ms'".to_owned(), "timing.lease", "between 1ms and 1m"),
        ("timing.ping = '0s'".to_owned(), "timing.ping", "between 1ms and 1m"),
        ("wal.segment-bytes = '1023KiB'".to_owned(), "wal.segment-bytes", "1MiB and 128MiB"),
        ("wal.segment-bytes = '1GiB'".to_owned(), "wal.segment-bytes", "1MiB and 128MiB"),
        (
            "wal.budget = '63MiB'".to_owned(),
            "wal.budget",
            "at least 4 times wal.segment-bytes = 16MiB, got 63MiB",
        ),
    ] {
        // The flag would override the value in the file.
        let line =
            if name == "node-id" { "--data-dir data" } else { "--node-id 1 --data-dir data" };
        let errors = load(&content, &[], line).unwrap_err();
        assert_eq!(names(&errors.problems), [name], "{content}");
        assert!(errors.to_string().contains(limit), "{content}: {errors}");
    }
}

#[test]
fn boundary_values_are_accepted() {
    for content in [
        "listen = '[::1]:7400'\n peer-listen = '127.9.9.9:7400'",
        "listen = '[::ffff:127.0.0.1]:7400'",
        "listen = 'localhost:7400'",
        "listen = '127.0.0.1:0'\n peer-listen = '127.0.0.1:0'",
        "listen = '0.0.0.0:7400'\n insecure = true",
        "advertise = 'db-1.example:7400'\n peer-advertise = '10.0.0.1:7401'",
        "advertise = ''",
        "join = ['a-b_c.d:1', '10.0.0.1:65535', '[fe80::1]:7401']",
        "weight = 0.01",
        "weight = 100",
        "weight = '99.99'",
        "timing.heartbeat = '133ms'",
        "timing = { heartbeat = '1ms', election-min = '3ms', lease = '4ms' }",
        "timing.lease = '1m'\n timing.ping = '1m'",
        "wal.segment-bytes = '1MiB'",
        "wal.segment-bytes = '128MiB'",
    ] {
        let found = problems(content);
        assert!(found.is_empty(), "{content}: {found:?}");
    }
    let zone = format!("zone = '{}'", "z".repeat(64));
    assert!(problems(&zone).is_empty());
}

#[test]
fn malformed_join_addresses_are_rejected() {
    for bad in ["", ":", "a", "a:", ":1", "a:+1", "a:65536", "a b:1", "::1:1", "[::1]", "[a]:1"] {
        let found = problems(&format!("join = ['{bad}']"));
        assert_eq!(names(&found), ["join"], "{bad}");
    }
    let host = |len: usize| format!("join = ['{}:1']", "h".repeat(len));
    assert!(problems(&host(253)).is_empty());
    assert_eq!(names(&problems(&host(254))), ["join"]);
}

#[test]
fn only_node_id_and_data_dir_are_required() {
    let errors = Config::default().validate().unwrap_err();
    assert_eq!(names(&errors.problems), ["node-id", "data-dir"]);
}

#[test]
fn unreadable_file_is_named_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    let (_a, no_toml) = file(b"zone = \n");
    let (_b, no_text) = file(b"zone = '\xff'\n");
    let (_c, too_long) = file("\n".repeat((1 << 20) + 1).as_bytes());
    for (path, reason) in [
        (dir.path().join("missing.toml"), "cannot be read"),
        (no_toml, "is not valid TOML"),
        (no_text, "is not UTF-8; save the file as UTF-8"),
        (too_long, "limit of 1048576"),
    ] {
        // The missing node id is not reported, because the file may contain it.
        let env = [("ANNULUS_WEIGHT".to_owned(), "heavy".to_owned())];
        let errors = Config::load(Some(&path), env.into_iter(), Flags::default()).unwrap_err();
        assert_eq!(names(&errors.problems), [path.to_str().unwrap(), "weight"]);
        assert!(errors.problems[0].reason.contains(reason), "{errors}");
    }
}

#[test]
fn config_file_may_use_a_bom_crlf_or_utf16() {
    let text = "\u{feff}node-id = 7\r\nzone = \"höhe\"\r\n";
    let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), &wide] {
        let (_dir, path) = file(bytes);
        let given = sources::from_file(&path).unwrap_or_else(|problem| panic!("{problem}"));
        assert_eq!(given.len(), 2);
        assert!(given.iter().any(|given| given.value == Value::String("höhe".to_owned())));
    }
}

#[test]
fn non_utf8_data_dir_is_rejected_but_can_still_be_printed() {
    use std::os::unix::ffi::OsStringExt as _;
    let data_dir = PathBuf::from(std::ffi::OsString::from_vec(b"d\xffr".to_vec()));
    let config = Config { data_dir, ..non_default() };
    let errors = config.validate().unwrap_err();
    assert_eq!(names(&errors.problems), ["data-dir"]);
    assert!(config.print().contains("d\u{fffd}r"));
}

#[test]
fn timing_validation_agrees_with_that_of_the_raft_layer() {
    let ms = Duration::from_millis;
    let some = [0, 1, 2, 3, 4, 100, 133, 134, 299, 300, 400, 600, 60_000];
    let (mut good, mut bad) = (0, 0);
    for heartbeat in some.map(ms) {
        for election_min in some.map(ms) {
            for lease in some.map(ms) {
                for ping in [0, 1, 100].map(ms) {
                    let timing = Timing { heartbeat, election_min, lease, ping };
                    let config = Config { timing, ..non_default() };
                    let here = config.validate().is_ok();
                    assert_eq!(here, config.timing().validate().is_ok(), "{:?}", config.timing);
                    if here { good += 1 } else { bad += 1 }
                }
            }
        }
    }
    assert!(good > 0 && bad > 0, "the cases must include both kinds: {good} valid, {bad} invalid");
}

#[test]
fn default_settings_match_the_defaults_of_raft_the_log_and_the_engine() {
    let node = Config::default().node_options();
    assert_eq!(
        (node.timing, node.engine),
        (annulus_peers::Timing::default(), EngineKind::default())
    );
    let theirs = annulus_wal::Options::default();
    assert_eq!(
        (node.log.segment_bytes, node.log.tail_bytes),
        (theirs.segment_bytes, theirs.tail_bytes)
    );
    assert_eq!(node.memory, annulus_node::MemoryBudget::default_budget());
    assert_eq!(node.memory.engine, annulus_engine::DEFAULT_MEMORY_BYTES);
    assert_eq!((node.weight, node.is_storage, node.is_manager), (100, true, true));
}

#[test]
fn flags_have_the_same_names_as_their_settings() {
    use clap::CommandFactory as _;
    Cli::command().debug_assert();
    let command = Cli::command();
    let longs: BTreeSet<&str> = command.get_arguments().filter_map(clap::Arg::get_long).collect();
    let all = serialised(&Config::default());
    let mut expected: BTreeSet<&str> =
        all.keys().map(String::as_str).filter(|name| !name.contains('.')).collect();
    expected.insert("config");
    assert_eq!(longs, expected);
}

#[test]
fn every_flag_overrides_its_setting() {
    let line = "--node-id 7 --data-dir d --listen 10.0.0.7:1 --peer-listen [2001:db8::7]:2 \
        --http-listen 10.0.0.7:0 --advertise db-7.example:7400 \
        --peer-advertise [2001:db8::70]:7401 --join db-1.example:7401,[::1]:7411 --roles manager \
        --zone zürich-1 --weight 0.07 --engine sled --memory 96MiB --verify-every 2s \
        --slow-request 250ms --request-metrics false --console-keys off --http-kv \
        --http-hosts annulus.db --log-format json --log-level debug --insecure \
        --snapshot-rate 0B --unsafe-slow-apply-ms 7 --unsafe-machine-version 2 --tls-cert n.pem --tls-key n.key \
        --tls-ca ca.pem --tls-peer-ca peers.pem --tls-node-names *.db.example,db --tls-mode dial \
        --tls-admin-names root --jwks-file jwks.json --jwt-issuer idp --jwt-audience db --audit-log audit.log \
        --jwt-roles-claim groups";
    let config = Config::load(None, std::iter::empty(), flags(line)).unwrap();
    let expected = Config {
        data_dir: PathBuf::from("d"),
        timing: Timing::default(),
        wal: Wal::default(),
        ..non_default()
    };
    assert_eq!(config, expected);
    let both = flags("--roles storage,manager").roles;
    assert_eq!(both, Some(vec![Role::Storage, Role::Manager]));
}

#[test]
fn flags_reject_malformed_values() {
    for bad in ["--node-id x", "--listen 7400", "--weight 1.234", "--engine rocks", "--roles king"]
    {
        let line = std::iter::once("annulus").chain(bad.split_whitespace());
        assert_eq!(Cli::try_parse_from(line).unwrap_err().exit_code(), 2, "{bad}");
    }
}

#[test]
fn docs_cover_every_setting() {
    let docs = Config::docs();
    let mut lines = docs.lines();
    assert_eq!(lines.next(), Some("| setting | default | flag | variable | meaning |"));
    assert_eq!(lines.next(), Some("| --- | --- | --- | --- | --- |"));
    let mut documented = BTreeSet::new();
    for line in lines {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let [_, name, default, flag, variable, meaning, _] = cells[..] else {
            panic!("expected five cells: {line}")
        };
        assert!(meaning.len() > 10 && meaning.ends_with('.'), "{line}");
        assert!(!meaning.contains("  "), "{line}");
        let name = name.trim_matches('`');
        if name.starts_with('[') {
            assert_eq!((default, flag, variable), ("", "", ""), "{line}");
            continue;
        }
        assert!(!default.is_empty() && variable.starts_with("`ANNULUS_"), "{line}");
        assert!(documented.insert(name.to_owned()), "duplicate row: {line}");
    }
    let all: BTreeSet<String> = serialised(&Config::default()).into_keys().collect();
    assert_eq!(documented, all);

    for row in [
        "| `node-id` | required | `--node-id` | `ANNULUS_NODE_ID` | Id of this node",
        "| `listen` | `\"127.0.0.1:7400\"` | `--listen` | `ANNULUS_LISTEN` | ",
        "| `roles` | `[\"storage\", \"manager\"]` | `--roles` | `ANNULUS_ROLES` | ",
        "| `weight` | `1.0` | `--weight` | `ANNULUS_WEIGHT` | ",
        "| `[timing]` | | | | ",
        "| `timing.election-min` | `\"400ms\"` |  | `ANNULUS_TIMING_ELECTION_MIN` | ",
        "| `wal.segment-bytes` | `\"16MiB\"` |  | `ANNULUS_WAL_SEGMENT_BYTES` | ",
    ] {
        assert!(docs.contains(row), "{row}\n{docs}");
    }
}

#[test]
fn weights_are_parsed_and_printed_without_rounding() {
    for (text, hundredths, written) in [
        ("1", 100, "1.0"),
        ("1.0", 100, "1.0"),
        ("1.5", 150, "1.5"),
        ("1.50", 150, "1.5"),
        ("0.07", 7, "0.07"),
        ("100.00", 10_000, "100.0"),
    ] {
        let weight: Weight = text.parse().unwrap();
        assert_eq!((weight, weight.to_string().as_str()), (Weight(hundredths), written), "{text}");
    }
    for bad in ["", ".", "1.", ".5", "1.005", "1.000", "-1", "+1", "1,5", "1e2", "42949673"] {
        assert!(bad.parse::<Weight>().is_err(), "{bad}");
    }
    // Every weight survives the round trip through a TOML float.
    for hundredths in 1..=10_000 {
        let value = Value::try_from(Weight(hundredths)).unwrap();
        let table: Table = format!("weight = {value}").parse().unwrap();
        let read: Weight = table["weight"].clone().try_into().unwrap();
        assert_eq!(read, Weight(hundredths), "{value}");
    }
}

#[test]
fn sizes_and_counts_are_read_as_typed_and_printed_for_older_releases() {
    let file = "memory = '10GB'\nsnapshot-rate = 0\n[wal]\nsegment-bytes = '16 mb'";
    let env = [("ANNULUS_WAL_BUDGET", "1.2Gi"), ("ANNULUS_UNSAFE_SLOW_APPLY_MS", "1_0")];
    let config = load(file, &env, "--node-id 1 --data-dir data").unwrap();
    assert_eq!(config.node_options().memory.total, 10_000_000_000);
    assert_eq!(config.snapshot_rate, ByteSize(0));
    assert_eq!(config.unsafe_slow_apply_ms, 10);
    let printed = config.print();
    for size in ["\"9765625KiB\"", "\"15625KiB\"", "\"1288490189B\""] {
        assert!(printed.contains(size), "{size}: {printed}");
    }
    assert_eq!(load(&printed, &[], "").unwrap(), config);

    for (content, reason) in [
        ("memory = '10G'", "could mean 10GB"),
        ("memory = 512", "missing unit"),
        ("memory = '64MB'", "between 64MiB and 1024GiB, got 64MB"),
        ("snapshot-rate = '8MB'", "at least 8MiB, or 0B for no limit, got 8MB"),
        ("wal.segment-bytes = '1MB'", "between 1MiB and 128MiB, got 1MB"),
    ] {
        let found = problems(content);
        assert!(found[0].reason.contains(reason), "{content}: {}", found[0]);
    }
}

#[test]
fn memory_auto_is_accepted_from_every_source_and_printed_as_auto() {
    let required = "--node-id 1 --data-dir data";
    let config = load("memory = 'auto'", &[], required).unwrap();
    assert_eq!(config.memory, Memory::Auto(annulus_node::MemoryBudget::limit()));
    assert_eq!(config.node_options().memory.total, config.memory.per_node(1).unwrap().0);
    assert_eq!(load("", &[("ANNULUS_MEMORY", "auto")], required).unwrap(), config);
    assert_eq!(load("", &[], &format!("{required} --memory auto")).unwrap(), config);
    assert!(config.print().starts_with("# memory auto is "));
    assert_eq!(load(&config.print(), &[], "").unwrap(), config);
    assert!(problems("memory = '50%'")[0].reason.contains("expected auto, or"));
    let unknown = Config { memory: Memory::Auto(None), ..config };
    assert_eq!(names(&unknown.validate().unwrap_err().problems), ["memory"]);
}
