//! The reads of an import, against a server that behaves like Redis 7.0 at `maxmemory`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use super::*;

/// Serves one connection. The key `rewritten` gets a new value and a TTL just after its first `GET`.
fn serve_full(listener: &TcpListener) {
    let (mut socket, _) = listener.accept().unwrap();
    let mut lines = BufReader::new(socket.try_clone().unwrap()).lines().map_while(Result::ok);
    let (mut in_multi, mut is_rewritten) = (false, false);
    while let Some(head) = lines.next() {
        let count: usize = head[1..].parse().unwrap();
        let words: Vec<String> = (0..count).map(|_| lines.nth(1).unwrap()).collect();
        let command = (words[0].as_str(), words.get(1).map_or("", String::as_str));
        let reply = match command {
            ("MULTI", _) => "+OK",
            ("EXEC", _) => "-EXECABORT Transaction discarded because of previous errors.",
            _ if in_multi => "-OOM command not allowed when used memory > 'maxmemory'.",
            ("INFO", _) => "$9\r\nloading:0",
            ("TYPE", "list") => "+list",
            ("TYPE", _) => "+string",
            ("PTTL", "evicted") => ":-2",
            ("PTTL", "rewritten") if is_rewritten => ":5000",
            ("PTTL", _) => ":-1",
            ("GET", "list") => "-WRONGTYPE Operation against a key holding the wrong kind of value",
            ("GET", "evicted") => "$-1",
            ("GET", "rewritten") if is_rewritten => "$3\r\nnew",
            ("GET", _) => "$3\r\nold",
            _ => "$0\r\n",
        };
        is_rewritten |= !in_multi && command == ("GET", "rewritten");
        in_multi = command.0 == "MULTI" || (in_multi && command.0 != "EXEC");
        socket.write_all(format!("{reply}\r\n").as_bytes()).unwrap();
    }
}

#[tokio::test]
async fn full_server_is_read_without_transactions_and_values_keep_their_own_ttl() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || serve_full(&listener));
    let mut server = Server::open(&url, None, Duration::from_secs(30)).await.unwrap();
    let keys = ["plain", "list", "evicted", "rewritten"].map(str::as_bytes);
    let describe = |entry| match entry {
        Entry::String((value, ttl)) => format!("{} {ttl:?}", String::from_utf8(value).unwrap()),
        Entry::Other(kind) => kind,
        Entry::Absent => "absent".to_owned(),
    };
    let found: Vec<_> = server.values(&keys).await.unwrap().into_iter().map(describe).collect();
    assert_eq!(found, ["old None", "list", "absent", "new Some(5000)"]);
    assert!(server.is_full);
}
