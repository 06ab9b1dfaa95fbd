//! HTTP probes. Errors are worded as in Go, which is the form that users search for.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Uri};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::HTTPHeader;
use rustls::pki_types::ServerName;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

use super::prober::InRuntime;

const REDIRECTS_MAX: usize = 10;
/// Maximum body size to read, so that a container cannot keep the probe busy.
const BODY_BYTES_MAX: usize = 10 << 10;

/// The probe HTTP client. As upstream, it does not verify certificates.
pub(super) struct Client {
    tls: TlsConnector,
}

/// An HTTP GET probe request.
#[derive(Debug, Clone)]
pub(super) struct Get<'a> {
    pub host: String,
    pub port: u16,
    pub real_port: u16,
    pub https: bool,
    pub path: String,
    pub headers: &'a [HTTPHeader],
}

impl Get<'_> {
    fn url(&self) -> String {
        let scheme = if self.https { "https" } else { "http" };
        format!("{scheme}://{}{}", join(&self.host, self.port), self.target())
    }

    /// Returns the default headers followed by the probe's own.
    pub(super) fn all_headers(&self) -> impl Iterator<Item = (&str, String)> {
        let lacks = |name: &str| !self.headers.iter().any(|header| header.name.eq_ignore_ascii_case(name));
        let host = lacks("Host").then(|| ("Host", join(&self.host, self.port)));
        let user_agent = lacks("User-Agent").then(|| ("User-Agent", "kube-probe/1.36".to_owned()));

        let fixed = [("Accept", "*/*".to_owned()), ("Connection", "close".to_owned())];
        let own = self.headers.iter().map(|header| (header.name.as_str(), header.value.clone()));
        fixed.into_iter().chain(host).chain(user_agent).chain(own)
    }

    pub(super) fn target(&self) -> String {
        if self.path.starts_with('/') { self.path.clone() } else { format!("/{}", self.path) }
    }
}

impl Client {
    pub(super) fn new() -> Self {
        Self { tls: TlsConnector::from(Arc::new(net_utils::tls::insecure_client_config())) }
    }

    /// Succeeds if the response status is in the range 200 to 399.
    pub(super) async fn get(
        &self,
        mut get: Get<'_>,
        mut in_runtime: Option<InRuntime<'_>>,
        limit: Duration,
    ) -> Result<(), String> {
        let url = get.url();
        let following = async {
            for _ in 0..REDIRECTS_MAX {
                let (status, location) = self.send_once(&get, in_runtime.as_mut()).await?;
                let redirect = location.filter(|_| (300..400).contains(&status)).and_then(|to| same_host(&get, &to));
                match redirect {
                    Some(path) => get.path = path,
                    None if (200..400).contains(&status) => return Ok(()),
                    None => return Err(Failure::Status(status)),
                }
            }
            Ok(())
        };

        match timeout(limit, following).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(Failure::Status(status))) => Err(format!("HTTP probe failed with statuscode: {status}")),
            Ok(Err(Failure::Transport(cause))) => Err(format!("Get \"{url}\": {cause}")),
            Err(_elapsed) => Err(format!(
                "Get \"{url}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
            )),
        }
    }

    /// Returns the status and the `Location` header of one response.
    async fn send_once(
        &self,
        get: &Get<'_>,
        in_runtime: Option<&mut InRuntime<'_>>,
    ) -> Result<(u16, Option<String>), Failure> {
        if let Some(in_runtime) = in_runtime
            && let Some(result) = in_runtime.send(get.port, Some(get)).await
        {
            return match result {
                Ok(response) => Ok((u16::try_from(response.status).unwrap_or(u16::MAX), response.location)),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(Failure::eof()),
                Err(error) => Err(Failure::dial(get, &error)),
            };
        }
        Box::pin(self.send_over_tcp(get)).await
    }

    async fn send_over_tcp(&self, get: &Get<'_>) -> Result<(u16, Option<String>), Failure> {
        let stream = TcpStream::connect((get.host.as_str(), get.real_port)).await;
        let stream = stream.map_err(|error| Failure::dial(get, &error))?;
        // A probe is one small request, so Nagle's algorithm only adds latency.
        let _ = stream.set_nodelay(true);
        if !get.https {
            return exchange(get, TokioIo::new(stream)).await;
        }

        let name = ServerName::try_from(get.host.clone()).map_err(|error| Failure::Transport(error.to_string()))?;
        let stream =
            self.tls.connect(name, stream).await.map_err(|error| Failure::Transport(format!("tls: {error}")))?;
        exchange(get, TokioIo::new(stream)).await
    }
}

enum Failure {
    Status(u16),
    Transport(String),
}

impl Failure {
    fn dial(get: &Get<'_>, error: &io::Error) -> Self {
        Self::Transport(format!("dial tcp {}: {}", join(&get.host, get.port), connect_error(error)))
    }

    fn eof() -> Self {
        Self::Transport("EOF".to_owned())
    }
}

async fn exchange<S>(get: &Get<'_>, stream: S) -> Result<(u16, Option<String>), Failure>
where
    S: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let transport = |error: hyper::Error| {
        if error.is_incomplete_message() { Failure::eof() } else { Failure::Transport(error.to_string()) }
    };
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.map_err(transport)?;
    let connection_task = tokio::spawn(connection);

    // Close the connection when the probe ends, including on timeout.
    let _end = AbortOnDrop(connection_task.abort_handle());
    let request =
        get.all_headers().fold(Request::get(get.target()), |request, (name, value)| request.header(name, value));
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| Failure::Transport(error.to_string()))?;
    let response = sender.send_request(request).await.map_err(transport)?;
    let status = response.status().as_u16();
    let location = response.headers().get("Location").and_then(|value| value.to_str().ok()).map(str::to_owned);
    let mut body = response.into_body();
    let mut read = 0;
    while let Some(frame) = body.frame().await {
        read += frame.map_err(|_| Failure::eof())?.data_ref().map_or(0, Bytes::len);
        if read > BODY_BYTES_MAX {
            break;
        }
    }

    Ok((status, location))
}

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns the path of a same-host redirect. As upstream, other redirects are not followed and count as success.
fn same_host(get: &Get<'_>, location: &str) -> Option<String> {
    let uri: Uri = location.parse().ok()?;
    let is_same_host = match uri.authority() {
        None => true,
        Some(authority) => authority.host() == get.host && authority.port_u16().is_none_or(|port| port == get.port),
    };
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    is_same_host.then(|| path.to_owned())
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub(super) fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Formats a connection error like Go.
pub(super) fn connect_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        io::ErrorKind::ConnectionReset => "connect: connection reset by peer".to_owned(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
        io::ErrorKind::TimedOut => "connect: connection timed out".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    async fn serve(text: &'static str) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
        let port = listener.local_addr().expect("an address").port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                let _ = stream.read(&mut request).await;
                let _ = stream.write_all(text.as_bytes()).await;
            }
        });
        port
    }

    async fn check(port: u16) -> Result<(), String> {
        let get = Get {
            host: "127.0.0.1".to_owned(),
            port: 80,
            real_port: port,
            https: false,
            path: "healthz".to_owned(),
            headers: &[],
        };
        Client::new().get(get, None, Duration::from_millis(300)).await
    }

    #[tokio::test]
    async fn http_probe_results_use_upstream_messages() {
        let ok = serve("HTTP/1.1 204 No Content\r\n\r\n").await;
        assert_eq!(check(ok).await, Ok(()));
        let broken = serve("HTTP/1.1 500 Oh\r\nContent-Length: 0\r\n\r\n").await;
        assert_eq!(check(broken).await, Err("HTTP probe failed with statuscode: 500".to_owned()));
        let elsewhere = serve("HTTP/1.1 302 Found\r\nLocation: http://other/x\r\nContent-Length: 0\r\n\r\n").await;
        assert_eq!(check(elsewhere).await, Ok(()));
        let cut_short = serve("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok").await;
        assert_eq!(check(cut_short).await, Err("Get \"http://127.0.0.1:80/healthz\": EOF".to_owned()));

        let closed = { TcpListener::bind("127.0.0.1:0").await.expect("a port").local_addr().expect("exists").port() };
        let refused = "Get \"http://127.0.0.1:80/healthz\": dial tcp 127.0.0.1:80: connect: connection refused";
        assert_eq!(check(closed).await, Err(refused.to_owned()));
        let silent = serve("").await;
        let outcome = check(silent).await;
        assert!(outcome.is_err(), "{outcome:?}");
    }
}
