//! An in-memory OCI registry that serves the pull API over plain HTTP.

use std::{
    collections::HashMap,
    io::{self, BufRead, BufReader, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use parking_lot::Mutex;

const MANIFEST_UNKNOWN: &[u8] = br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;

/// A registry whose content and faults a test controls.
///
/// It serves whatever is [put](Self::put) at a path without validating it, so tests can serve corrupt images. It runs on
/// its own threads until the process exits, and works with both synchronous and async tests.
#[derive(Debug)]
pub struct FakeRegistry {
    host: String,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The media type and content, by URL path.
    content: HashMap<String, (String, Vec<u8>)>,
    authorization: Option<String>,
    stall_on: Option<String>,
    blob_bytes_max: Option<usize>,
    ignores_ranges: bool,
    requests: Vec<String>,
}

struct Request {
    method: String,
    path: String,
    authorization: Option<String>,
    range_start: Option<usize>,
}

/// How the server handles a request.
enum Reply {
    /// Sends the bytes and keeps the connection open.
    Complete(Vec<u8>),
    /// Sends the bytes and closes the connection.
    Truncated(Vec<u8>),
    /// Sends nothing until the client disconnects.
    Stall,
}

impl FakeRegistry {
    /// Starts an empty registry on a free loopback port.
    pub fn start() -> Self {
        Self::start_at(Ipv4Addr::LOCALHOST)
    }

    /// Starts an empty registry on a free port of `address`.
    pub fn start_at(address: Ipv4Addr) -> Self {
        let listener = TcpListener::bind((address, 0)).expect("the registry's address can be bound");
        let host = listener.local_addr().expect("a bound socket has an address").to_string();
        let registry = Self { host, state: Arc::default() };
        registry.put("/v2/", "text/plain", Vec::new());

        let state = registry.state.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = state.clone();
                // Clients may disconnect at any time, so errors are ignored.
                thread::spawn(move || drop(serve_connection(&stream, &state)));
            }
        });
        registry
    }

    /// Returns the registry's `HOST:PORT`.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Serves `content` at the URL `path`, such as `/v2/app/manifests/v1`, replacing any earlier content.
    pub fn put(&self, path: impl Into<String>, media_type: &str, content: Vec<u8>) {
        self.state.lock().content.insert(path.into(), (media_type.to_owned(), content));
    }

    /// Returns the content at `path`.
    ///
    /// # Panics
    /// Panics if there is none.
    pub fn get(&self, path: &str) -> Vec<u8> {
        self.state.lock().content.get(path).unwrap_or_else(|| panic!("the registry has no {path}")).1.clone()
    }

    /// Responds 401 with a basic auth challenge unless the `Authorization` header equals `value`.
    pub fn require_authorization(&self, value: &str) {
        self.state.lock().authorization = Some(value.to_owned());
    }

    /// Never responds to requests whose path contains `fragment`. `None` restores normal service for new requests.
    pub fn stall_on(&self, fragment: Option<&str>) {
        self.state.lock().stall_on = fragment.map(str::to_owned);
    }

    /// Closes the connection after `bytes` bytes of each blob response. Clients can resume with a `Range` request.
    pub fn truncate_blobs_after(&self, bytes: usize) {
        self.state.lock().blob_bytes_max = Some(bytes);
    }

    /// Ignores `Range` headers and always sends whole blobs, as some registries do.
    pub fn ignore_ranges(&self) {
        self.state.lock().ignores_ranges = true;
    }

    /// Returns the paths requested since the last call.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().requests)
    }
}

fn serve_connection(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    while let Some(request) = read_request(&mut reader)? {
        let reply = state.lock().reply_to(&request);
        match reply {
            Reply::Complete(bytes) => stream.write_all(&bytes)?,
            Reply::Truncated(bytes) => return stream.write_all(&bytes),
            Reply::Stall => return io::copy(&mut reader, &mut io::sink()).map(drop),
        }
    }
    Ok(())
}

/// Reads a request without a body. Returns `None` at EOF.
fn read_request(reader: &mut impl BufRead) -> io::Result<Option<Request>> {
    let mut lines = reader.lines();
    let Some(request_line) = lines.next().transpose()? else { return Ok(None) };
    let mut fields = request_line.split(' ').map(str::to_owned);
    let (method, path) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
    let mut request = Request { method, path, authorization: None, range_start: None };

    while let Some(header) = lines.next().transpose()?.filter(|header| !header.is_empty()) {
        let Some((name, value)) = header.split_once(": ") else { continue };
        if name.eq_ignore_ascii_case("authorization") {
            request.authorization = Some(value.to_owned());
        } else if name.eq_ignore_ascii_case("range") {
            // Only open-ended ranges (`bytes=N-`) are supported.
            request.range_start = value.strip_prefix("bytes=").and_then(|range| range.strip_suffix('-')?.parse().ok());
        }
    }
    Ok(Some(request))
}

impl State {
    fn reply_to(&mut self, request: &Request) -> Reply {
        self.requests.push(request.path.clone());
        if self.stall_on.as_ref().is_some_and(|fragment| request.path.contains(fragment)) {
            return Reply::Stall;
        }

        let authorized = self.authorization.is_none() || self.authorization == request.authorization;
        let (status, media_type, body): (_, &str, &[u8]) = match self.content.get(&request.path) {
            _ if !authorized => ("401 Unauthorized", "text/plain", &[]),
            None => ("404 Not Found", "application/json", MANIFEST_UNKNOWN),
            Some((media_type, content)) => {
                match request.range_start.filter(|_| !self.ignores_ranges).and_then(|start| content.get(start..)) {
                    Some(rest) => ("206 Partial Content", media_type, rest),
                    None => ("200 OK", media_type, content),
                }
            }
        };

        let challenge = if authorized { "" } else { "www-authenticate: Basic realm=\"r\"\r\n" };
        let length = body.len();
        let head =
            format!("HTTP/1.1 {status}\r\ncontent-type: {media_type}\r\n{challenge}content-length: {length}\r\n\r\n");

        let body = if request.method == "HEAD" { &[] } else { body };
        match self.blob_bytes_max.filter(|limit| request.path.contains("/blobs/") && *limit < body.len()) {
            Some(limit) => Reply::Truncated([head.as_bytes(), &body[..limit]].concat()),
            None => Reply::Complete([head.as_bytes(), body].concat()),
        }
    }
}
