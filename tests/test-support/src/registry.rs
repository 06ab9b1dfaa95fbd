//! An in-memory OCI registry that serves the pull API over plain HTTP.

use std::{
    collections::HashMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};

const MANIFEST_UNKNOWN: &[u8] = br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;
/// The first byte of a TLS `ClientHello`.
const TLS_HANDSHAKE: u8 = 0x16;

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
    /// The required `Authorization` header, and the challenge for other requests.
    authorization: Option<(String, String)>,
    /// Responses to send once each, with the path fragment that they apply to.
    scripted: Vec<(String, Response)>,
    stall_on: Option<String>,
    blob_bytes_max: Option<usize>,
    ignores_ranges: bool,
    requests: Vec<Request>,
}

#[derive(Debug, Clone, Default)]
struct Request {
    method: String,
    path: String,
    /// The query with its `?`.
    query: String,
    body: String,
    authorization: Option<String>,
    range_start: Option<usize>,
}

#[derive(Debug, Clone)]
struct Response {
    status: String,
    /// Header lines, each ending in CRLF.
    headers: String,
    body: Vec<u8>,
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
        self.state.lock().authorization = Some((value.to_owned(), "Basic realm=\"r\"".to_owned()));
    }

    /// Responds 401 with a challenge for the token service at the URL `realm`, unless the request has `token`.
    pub fn require_token(&self, realm: &str, token: &str) {
        self.state.lock().authorization = Some((format!("Bearer {token}"), format!("Bearer realm=\"{realm}\"")));
    }

    /// Sends this response to the next `count` requests whose path contains `fragment`. `status` is a code with a reason,
    /// and each line of `headers` ends in CRLF.
    pub fn respond_next(&self, fragment: &str, count: usize, status: &str, headers: &str, body: &str) {
        let response = Response { status: status.to_owned(), headers: headers.to_owned(), body: body.into() };
        self.state.lock().scripted.extend(std::iter::repeat_n((fragment.to_owned(), response), count));
    }

    /// Never responds to requests whose [line](Self::take_request_lines) contains `fragment`. `None` restores normal service for new requests.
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
        self.state.lock().requests.drain(..).map(|request| request.path).collect()
    }

    /// Like [`Self::take_requests`], as `METHOD PATH[?QUERY][ RANGE][ BODY]`.
    pub fn take_request_lines(&self) -> Vec<String> {
        self.state.lock().requests.drain(..).map(|request| request.line()).collect()
    }
}

fn serve_connection(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    if reader.fill_buf()?.first() == Some(&TLS_HANDSHAKE) {
        return stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
    }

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

/// Reads a request. Returns `None` at EOF.
fn read_request(reader: &mut impl BufRead) -> io::Result<Option<Request>> {
    let mut lines = reader.by_ref().lines();
    let Some(request_line) = lines.next().transpose()? else { return Ok(None) };
    let mut fields = request_line.split(' ').map(str::to_owned);
    let method = fields.next().unwrap_or_default();
    let mut path = fields.next().unwrap_or_default();
    let query = path.split_off(path.find('?').unwrap_or(path.len()));
    let mut request = Request { method, path, query, ..Request::default() };
    let mut length = 0;

    while let Some(header) = lines.next().transpose()?.filter(|header| !header.is_empty()) {
        let Some((name, value)) = header.split_once(": ") else { continue };
        if name.eq_ignore_ascii_case("authorization") {
            request.authorization = Some(value.to_owned());
        } else if name.eq_ignore_ascii_case("content-length") {
            length = value.parse().unwrap_or_default();
        } else if name.eq_ignore_ascii_case("range") {
            // Only open-ended ranges (`bytes=N-`) are supported.
            request.range_start = value.strip_prefix("bytes=").and_then(|range| range.strip_suffix('-')?.parse().ok());
        }
    }

    reader.take(length).read_to_string(&mut request.body)?;
    Ok(Some(request))
}

impl Request {
    fn line(&self) -> String {
        let range = self.range_start.map(|start| format!(" bytes={start}-")).unwrap_or_default();
        format!("{} {}{}{range} {}", self.method, self.path, self.query, self.body).trim_end().to_owned()
    }
}

impl State {
    fn reply_to(&mut self, request: &Request) -> Reply {
        self.requests.push(request.clone());
        if self.stall_on.as_ref().is_some_and(|fragment| request.line().contains(fragment)) {
            return Reply::Stall;
        }

        let Response { status, headers, body } = self.response_to(request);
        let head = format!("HTTP/1.1 {status}\r\n{headers}content-length: {}\r\n\r\n", body.len());
        let body = if request.method == "HEAD" { &[] } else { body.as_slice() };
        match self.blob_bytes_max.filter(|limit| request.path.contains("/blobs/") && *limit < body.len()) {
            Some(limit) => Reply::Truncated([head.as_bytes(), &body[..limit]].concat()),
            None => Reply::Complete([head.as_bytes(), body].concat()),
        }
    }

    fn response_to(&mut self, request: &Request) -> Response {
        if let Some(position) = self.scripted.iter().position(|(fragment, _)| request.path.contains(fragment)) {
            return self.scripted.remove(position).1;
        }
        let response =
            |status: &str, headers, body: &[u8]| Response { status: status.to_owned(), headers, body: body.to_vec() };
        if let Some((expected, challenge)) = &self.authorization
            && request.authorization.as_ref() != Some(expected)
        {
            return response("401 Unauthorized", format!("www-authenticate: {challenge}\r\n"), &[]);
        }
        let Some((media_type, content)) = self.content.get(&request.path) else {
            return response("404 Not Found", "content-type: application/json\r\n".to_owned(), MANIFEST_UNKNOWN);
        };

        let mut headers = format!("content-type: {media_type}\r\n");
        if request.path.contains("/manifests/") {
            headers += &format!("docker-content-digest: sha256:{}\r\n", hex::encode(Sha256::digest(content)));
        }
        match request.range_start.filter(|_| !self.ignores_ranges).and_then(|start| content.get(start..)) {
            Some(rest) => response("206 Partial Content", headers, rest),
            None => response("200 OK", headers, content),
        }
    }
}
