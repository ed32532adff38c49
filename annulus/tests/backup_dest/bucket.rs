//! Just enough of an S3 server for backups, with the one bucket `b` in memory, and with faults on request.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

pub struct Request {
    pub method: String,
    /// Empty for a listing.
    pub key: String,
    pub has_checksum: bool,
}

#[derive(Clone, Copy)]
pub enum Reply {
    /// A status and an S3 error code.
    Error(u16, &'static str),
    /// The 404 of a proxy that has no server behind it.
    ProxyPage,
    Close,
    HalfBody,
}

type Fault = Box<dyn FnMut(&Request) -> Option<Reply> + Send>;

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Vec<u8>>,
    fault: Option<Fault>,
    has_versions: bool,
}

pub struct Bucket {
    pub url: String,
    state: Arc<Mutex<State>>,
}

impl Bucket {
    /// The server runs until the test process ends.
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = shared.clone();
                std::thread::spawn(move || serve(&stream, &state));
            }
        });
        Self { url, state }
    }

    pub fn insert(&self, key: &str, content: Vec<u8>) {
        self.state.lock().unwrap().objects.insert(key.to_owned(), content);
    }

    /// From now on, the replies to writes carry a version id. Earlier objects have none.
    pub fn enable_versions(&self) {
        self.state.lock().unwrap().has_versions = true;
    }

    /// From now on, `fault` may replace the reply to each request.
    pub fn fail(&self, fault: impl FnMut(&Request) -> Option<Reply> + Send + 'static) {
        self.state.lock().unwrap().fault = Some(Box::new(fault));
    }
}

/// Serves one request.
fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let header = |name| head.iter().find_map(|line| line.strip_prefix(name));
    let mut content = vec![0; header("content-length: ").map_or(0, |text| text.parse().unwrap())];
    reader.read_exact(&mut content)?;
    let words: Vec<&str> = head.first().into_iter().flat_map(|line| line.split(' ')).collect();
    let [method, target, _] = words[..] else { return Ok(()) };
    let request = Request {
        method: method.to_owned(),
        key: target.strip_prefix("/b/").unwrap_or_default().to_owned(),
        has_checksum: header("x-amz-checksum-sha256: ").is_some(),
    };

    let mut state = state.lock().unwrap();
    let fault = state.fault.as_mut().and_then(|fault| fault(&request));
    let (status, body) = match (fault, method) {
        (Some(Reply::Close), _) => return Ok(()),
        (Some(Reply::Error(status, code)), _) => (status, error(code)),
        (Some(Reply::ProxyPage), _) => (404, b"404 page not found".to_vec()),
        (_, "PUT") => {
            state.objects.insert(request.key, content);
            (200, Vec::new())
        }
        (_, "DELETE") => {
            state.objects.remove(&request.key);
            (204, Vec::new())
        }
        _ if request.key.is_empty() => (200, list(&state.objects, target).into_bytes()),
        _ => state
            .objects
            .get(&request.key)
            .map_or((404, error("NoSuchKey")), |it| (200, it.clone())),
    };
    let length = body.len();
    write!(stream, "HTTP/1.1 {status} X\r\nContent-Length: {length}\r\nConnection: close\r\n")?;
    if state.has_versions && request.method == "PUT" {
        write!(stream, "x-amz-version-id: 1\r\n")?;
    }
    write!(stream, "ETag: \"1\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n")?;
    let sent = if matches!(fault, Some(Reply::HalfBody)) { length / 2 } else { length };
    stream.write_all(&body[..sent])
}

fn error(code: &str) -> Vec<u8> {
    format!("<Error><Code>{code}</Code><Token-0>session-token</Token-0></Error>").into_bytes()
}

fn list(objects: &BTreeMap<String, Vec<u8>>, target: &str) -> String {
    let prefix = target.split(['?', '&']).find_map(|pair| pair.strip_prefix("prefix="));
    let prefix = prefix.unwrap_or_default().replace("%2F", "/");
    let element = |(key, content): (&String, &Vec<u8>)| {
        Some(match key.strip_prefix(&prefix)?.split_once('/') {
            Some((dir, _)) => {
                format!("<CommonPrefixes><Prefix>{prefix}{dir}/</Prefix></CommonPrefixes>")
            }
            None => format!(
                "<Contents><Key>{key}</Key><Size>{}</Size>\
                 <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                content.len()
            ),
        })
    };
    let elements: BTreeSet<String> = objects.iter().filter_map(element).collect();
    format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(elements))
}
