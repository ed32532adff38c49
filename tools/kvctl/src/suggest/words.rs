//! Commands and options of other tools, with their `kvctl` equivalents.

/// Lists of words, each with the suggestion for those words.
type Suggestions = &'static [(&'static [&'static str], &'static str)];

/// Suggestions for unknown commands.
pub(super) const COMMANDS: Suggestions = &[
    (&["keys", "list", "range", "randomkey"], "`kvctl scan --prefix P --keys-only` lists keys"),
    (&["dbsize"], "`kvctl count` counts all keys"),
    (
        &["subscribe", "psubscribe", "monitor", "observe", "xread", "blpop", "brpop"],
        "`kvctl watch --prefix P` prints changes as they happen",
    ),
    (&["setnx"], "use `kvctl put K V --if-absent --ttl 30s`, which succeeds for only one caller"),
    (&["leases"], "`kvctl lease list` lists the leases"),
    (&["locks"], "`kvctl lock K --status` shows a lock's holder and queue"),
    (&["setex", "psetex"], "use `kvctl put K V --ttl 10s`"),
    (
        &["getset", "getdel", "getex"],
        "read the version with `kvctl get K --receipt`, then use `kvctl put K V --if-version 12`",
    ),
    (&["exists"], "`kvctl get K` exits with 1 if the key is absent"),
    (&["ttl", "pttl"], "`kvctl get K --receipt` shows when the key expires"),
    (
        &["pexpire", "expireat", "pexpireat", "touch"],
        "`kvctl expire K 10s` sets a TTL, and `kvctl persist K` removes it",
    ),
    (&["publish", "lpush", "rpush", "xadd"], "`kvctl append {queue}/ V` adds to a queue or log"),
    (
        &["mset", "msetnx", "transaction", "transact", "begin", "commit", "multi", "exec"],
        "`kvctl txn -f FILE` changes several keys atomically",
    ),
    (&["decr", "decrby"], "use `kvctl incr K -1` to decrement"),
    (&["incrbyfloat"], "only integers are supported: `kvctl incr K 5`"),
    (
        &["strlen", "getrange", "setrange", "type"],
        "values are read and written as a whole: `kvctl get K`, `kvctl put K V`",
    ),
    (
        &["hset", "hget", "hgetall", "lrange", "sadd", "smembers", "zadd", "zrange"],
        "values are plain bytes, not hashes, lists or sets: `kvctl put K V`",
    ),
    (&["top", "hotkeys"], "`kvctl hot` lists the busiest keys and shards"),
    (&["member", "members"], "`kvctl nodes` lists the nodes"),
    (
        &["cluster", "info", "endpoint", "health", "ping", "stats", "alarm"],
        "`kvctl status` shows the cluster's health, and `kvctl nodes` lists its nodes",
    ),
    (
        &["snapshot", "save", "bgsave", "dump"],
        "`kvctl backup DIR` takes a backup, and `kvctl export keys.jsonl` writes keys to a file",
    ),
    (&["flushall", "flushdb", "clear"], "`kvctl delete --all` deletes all keys"),
    (&["user", "role", "acl"], "see `kvctl auth user list` and `kvctl auth role list`"),
    (
        &["config"],
        "`kvctl settings get` shows cluster settings, and `annulus config print` shows a node's",
    ),
    (
        &["quotas", "usage", "du", "memory", "maxmemory"],
        "`kvctl quota set P` counts or limits a prefix, and `kvctl quota list` shows its usage",
    ),
    (&["move-leader"], "`kvctl leader move 2/0 3` makes node 3 the leader of group 2/0"),
    (&["compaction", "compact", "defrag"], "nodes compact their data automatically"),
    (&["check"], "`kvctl bench` measures performance, and `kvctl verify` compares the replicas"),
    (&["select"], "there is a single keyspace; use a prefix to separate keys: `kvctl put app:K V`"),
    (&["quit", "exit"], "kvctl is not interactive; it runs one command and exits"),
    (
        &["dev", "demo", "start", "init", "debug"],
        "this is an `annulus` command, not a kvctl command",
    ),
];

/// Suggestions for unknown options.
pub(super) const OPTIONS: Suggestions = &[
    (
        &[
            "--prefix",
            "--from-key",
            "--keys-only",
            "--count-only",
            "--limit",
            "--order",
            "--sort-by",
        ],
        "`kvctl scan --prefix P` lists keys, and `kvctl count --prefix P` counts them",
    ),
    (&["--rev"], "only the latest version of a key is stored"),
    (&["--prev-kv"], "read the previous value first with `kvctl get K`"),
    (&["--ex", "--px"], "use `kvctl put K V --ttl 60s` to make a key expire"),
    (&["--ignore-lease"], "`kvctl put K V --keep-ttl` keeps the key's TTL or lease"),
    (&["--ignore-value"], "`kvctl expire K 60s` changes only the TTL"),
    (&["-w", "--write-out"], "use `-o json` or `-o table` to choose the format"),
    (&["--print-value-only"], "`kvctl get K -o value` prints only the value"),
    (
        &["-p", "--host", "--port", "--endpoint"],
        "to connect to a node, use `--endpoints 127.0.0.1:7400`",
    ),
    (
        &["--user", "--password", "-a", "--pass", "--token"],
        "pass a token in `--token-file FILE` or ANNULUS_TOKEN, or use `--cert FILE --key FILE`",
    ),
    (
        &["--cacert", "--tls", "--insecure-transport", "--insecure-skip-tls-verify"],
        "`--ca FILE` turns on TLS, and the node's certificate is always verified",
    ),
    (&["-n"], "there is a single keyspace"),
];

/// Suggestions for Redis `SET` modifiers after the value of `put`.
pub(super) const PUT_WORDS: Suggestions = &[
    (&["ex"], "use `kvctl put K V --ttl 10s` to expire the key after ten seconds"),
    (&["px"], "use `kvctl put K V --ttl 500ms` to expire the key after half a second"),
    (&["keepttl"], "use `kvctl put K V --keep-ttl`"),
    (&["nx"], "use `kvctl put K V --if-absent`"),
    (
        &["xx"],
        "use `kvctl put K V --if-version 12` to update an existing key at the version you read",
    ),
];
