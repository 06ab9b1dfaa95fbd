//! Debian's nginx as a reference proxy, and a backend that records the bytes that it receives.

use std::{
    fs,
    net::SocketAddr,
    os::unix::net,
    process::{Child, Command},
    sync::Arc,
};

use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::{
    io::{self, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpStream, UnixStream},
};

use super::{backends::Backend, until, within};
use crate::Io;

/// The host on which nginx responds itself, with 418 in `location /admin/`.
pub const LOCATIONS_HOST: &str = "locations.test";

pub struct Nginx {
    process: Child,
    dir: TempDir,
}

impl Nginx {
    /// Proxies every other host to `backend`.
    pub async fn start(backend: SocketAddr) -> Self {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().display();
        let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {path}/temp;"))
            .concat();
        let config = format!(
            "daemon off; master_process off; pid {path}/pid; error_log stderr crit; events {{}}
            http {{
                access_log off; {temp_paths}
                server {{
                    listen unix:{path}/socket default_server;
                    location / {{
                        proxy_pass http://{backend};
                        proxy_http_version 1.1;
                        proxy_request_buffering off;
                        proxy_set_header Host $http_host;
                        proxy_set_header Connection '';
                    }}
                }}
                server {{
                    listen unix:{path}/socket;
                    server_name {LOCATIONS_HOST};
                    location / {{ return 204; }}
                    location /admin/ {{ return 418; }}
                }}
            }}"
        );
        fs::write(dir.path().join("nginx.conf"), config).expect("write configuration");

        let process = Command::new(test_support::tool("nginx")).arg("-c").arg(dir.path().join("nginx.conf")).spawn();
        let nginx = Self { process: process.expect("start nginx"), dir };
        until(|| net::UnixStream::connect(nginx.dir.path().join("socket")).is_ok()).await;
        nginx
    }

    pub async fn connect(&self) -> UnixStream {
        UnixStream::connect(self.dir.path().join("socket")).await.expect("connect")
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Sends [`latin1`] requests of which the last closes the connection, and returns the last status code.
pub async fn last_status(mut stream: impl Io, requests: &str) -> u16 {
    stream.write_all(&from_latin1(requests)).await.expect("write");
    let mut responses = Vec::new();
    // A server that rejects a request may reset the connection after its response.
    let _ = within(stream.read_to_end(&mut responses)).await;

    let responses = String::from_utf8_lossy(&responses);
    let status_line = responses.lines().rfind(|line| line.starts_with("HTTP/1.")).expect("a response");
    status_line[9..12].parse().expect("a status code")
}

/// A request as a backend received it. All text is [`latin1`].
#[derive(Debug, Clone, PartialEq)]
pub struct Recorded {
    pub method: String,
    pub target: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
}

/// Accepts any target, and responds with 204.
pub struct Recorder {
    pub address: SocketAddr,
    requests: Arc<Mutex<Vec<Recorded>>>,
}

impl Recorder {
    pub async fn start() -> Self {
        let requests = Arc::<Mutex<Vec<Recorded>>>::default();
        let recorded = requests.clone();
        let backend = Backend::raw(move |socket| {
            let recorded = recorded.clone();
            async move {
                let mut socket = BufReader::new(socket);
                while let Ok(request) = read_request(&mut socket).await {
                    recorded.lock().push(request);
                    let _ = socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await;
                }
            }
        });
        Self { address: backend.await.address, requests }
    }

    pub fn take(&self) -> Vec<Recorded> {
        self.requests.lock().drain(..).collect()
    }
}

/// Decodes bytes as Latin-1, which keeps them all and lets a failed assertion print text.
fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

fn from_latin1(text: &str) -> Vec<u8> {
    text.chars().map(|character| u8::try_from(character).expect("Latin-1")).collect()
}

async fn read_request(socket: &mut BufReader<TcpStream>) -> io::Result<Recorded> {
    let line = read_line(socket).await?;
    let (method, target) =
        line.strip_suffix(" HTTP/1.1").and_then(|line| line.split_once(' ')).expect("a request line");
    let mut headers = Vec::new();
    while let Some((name, value)) = read_line(socket).await?.split_once(':') {
        headers.push((name.to_owned(), value.trim_ascii().to_owned()));
    }

    let header =
        |wanted: &str| headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value);
    if header("expect").is_some() {
        socket.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
    }
    let mut body = vec![0; header("content-length").map_or(0, |length| length.parse().expect("a length"))];
    socket.read_exact(&mut body).await?;

    let mut has_chunks = header("transfer-encoding").is_some();
    while has_chunks {
        let size = usize::from_str_radix(&read_line(socket).await?, 16).expect("a chunk size");
        let mut chunk = vec![0; size + 2];
        socket.read_exact(&mut chunk).await?;
        body.extend(chunk.strip_suffix(b"\r\n").expect("the end of a chunk"));
        has_chunks = size > 0;
    }
    Ok(Recorded { method: method.to_owned(), target: target.to_owned(), headers, body: latin1(&body) })
}

async fn read_line(socket: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut line = Vec::new();
    socket.read_until(b'\n', &mut line).await?;
    line.strip_suffix(b"\r\n").map(latin1).ok_or(io::ErrorKind::UnexpectedEof.into())
}
