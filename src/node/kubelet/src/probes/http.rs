//! HTTP probes.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Uri};
use http_body_util::{BodyExt, Empty};
use k8s_openapi::api::core::v1::HTTPHeader;
use net_utils::http1;
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::{error::DialError, prober::InRuntime};

const REDIRECTS_MAX: usize = 10;
/// Maximum body size to read, so that a container cannot keep the probe busy.
const BODY_BYTES_MAX: usize = 10 << 10;

/// A failed HTTP probe. `url` is the first one, before any redirect.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("HTTP probe failed with statuscode: {0}")]
    Status(u16),
    #[error("Get \"{url}\": {source}")]
    Transport { url: String, source: TransportError },
    #[error("Get \"{url}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout { url: String },
}

/// The reason that a request got no complete response.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error(transparent)]
    Dial(DialError),
    #[error(transparent)]
    ServerName(#[from] InvalidDnsNameError),
    #[error("tls: {0}")]
    Tls(#[source] io::Error),
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    Protocol(#[from] hyper::Error),
    #[error("EOF")]
    Eof,
}

impl TransportError {
    fn dial(get: &Get<'_>, cause: io::Error) -> Self {
        Self::Dial(DialError::Connect { address: join(&get.host, get.port), cause })
    }
}

/// A redirect that was not followed. As upstream, the probe succeeds with this warning.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("Probe terminated redirects, Response body: {body}")]
pub struct ProbeWarning {
    body: String,
}

/// The parts of a response that decide a probe.
struct Response {
    status: u16,
    location: Option<String>,
    /// At most [`BODY_BYTES_MAX`] bytes.
    body: Vec<u8>,
}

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
    ) -> Result<Option<ProbeWarning>, HttpError> {
        let url = get.url();
        let following = async {
            let mut requests = 0;
            loop {
                requests += 1;
                let response = self.send_once(&get, in_runtime.as_mut()).await;
                let Response { status, location, body } =
                    response.map_err(|source| HttpError::Transport { url: url.clone(), source })?;
                let next_path = location.filter(|_| requests < REDIRECTS_MAX).and_then(|to| same_host(&get, &to));
                match (status, next_path) {
                    (200..300, _) => return Ok(None),
                    (300..400, Some(path)) => get.path = path,
                    (300..400, None) => {
                        return Ok(Some(ProbeWarning { body: String::from_utf8_lossy(&body).into_owned() }));
                    }
                    _ => return Err(HttpError::Status(status)),
                }
            }
        };

        let outcome = timeout(limit, following).await;
        outcome.unwrap_or(Err(HttpError::Timeout { url }))
    }

    async fn send_once(
        &self,
        get: &Get<'_>,
        in_runtime: Option<&mut InRuntime<'_>>,
    ) -> Result<Response, TransportError> {
        if let Some(in_runtime) = in_runtime
            && let Some(result) = in_runtime.send(get.port, Some(get)).await
        {
            return match result {
                Ok(response) => Ok(Response {
                    status: u16::try_from(response.status).unwrap_or(u16::MAX),
                    location: response.location,
                    body: response.body,
                }),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(TransportError::Eof),
                Err(error) => Err(TransportError::dial(get, error)),
            };
        }
        Box::pin(self.send_over_tcp(get)).await
    }

    async fn send_over_tcp(&self, get: &Get<'_>) -> Result<Response, TransportError> {
        let stream = TcpStream::connect((get.host.as_str(), get.real_port)).await;
        let stream = stream.map_err(|error| TransportError::dial(get, error))?;
        // A probe is one small request, so Nagle's algorithm only adds latency.
        let _ = stream.set_nodelay(true);
        if !get.https {
            return exchange(get, stream).await;
        }

        let name = ServerName::try_from(get.host.clone())?;
        let stream = self.tls.connect(name, stream).await.map_err(TransportError::Tls)?;
        exchange(get, stream).await
    }
}

async fn exchange<S>(get: &Get<'_>, stream: S) -> Result<Response, TransportError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let request = get
        .all_headers()
        .fold(Request::get(get.target()), |request, (name, value)| request.header(name, value.as_bytes()));
    let response = match http1::send(stream, request.body(Empty::<Bytes>::new())?).await {
        Ok(response) => response,
        Err(error) if error.is_incomplete_message() => return Err(TransportError::Eof),
        Err(error) => return Err(error.into()),
    };

    let status = response.status().as_u16();
    let location = response.headers().get("Location").and_then(|value| value.to_str().ok()).map(str::to_owned);

    // A truncated body fails the probe, but a long one does not.
    let mut frames = response.into_body();
    let mut body = Vec::new();
    while body.len() < BODY_BYTES_MAX
        && let Some(frame) = frames.frame().await
    {
        if let Ok(data) = frame.map_err(|_| TransportError::Eof)?.into_data() {
            body.extend_from_slice(&data[..data.len().min(BODY_BYTES_MAX - body.len())]);
        }
    }
    Ok(Response { status, location, body })
}

/// Returns the path of a same-host redirect. Other redirects are not followed.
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

    async fn check(port: u16) -> Result<Option<ProbeWarning>, String> {
        let get = Get {
            host: "127.0.0.1".to_owned(),
            port: 80,
            real_port: port,
            https: false,
            path: "healthz".to_owned(),
            headers: &[],
        };
        Client::new().get(get, None, Duration::from_millis(300)).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn http_probe_results_use_upstream_messages() {
        let ok = serve("HTTP/1.1 204 No Content\r\n\r\n").await;
        assert_eq!(check(ok).await, Ok(None));
        let broken = serve("HTTP/1.1 500 Oh\r\nContent-Length: 0\r\n\r\n").await;
        assert_eq!(check(broken).await, Err("HTTP probe failed with statuscode: 500".to_owned()));
        let elsewhere = serve("HTTP/1.1 302 Found\r\nLocation: http://other/x\r\nContent-Length: 2\r\n\r\ngo").await;
        assert_eq!(check(elsewhere).await, Ok(Some(ProbeWarning { body: "go".to_owned() })));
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
