//! The client side of a join: a new server requests a member ID and the cluster's keys from an existing member.
//!
//! The token pins the cluster CA, so the keys only travel over a connection whose server is authenticated from the
//! start.
//!
//! The request is retried until a server responds, and a response may be lost. A retry with the same name and address
//! replaces the member that the earlier attempt created (see `cluster_api`).

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use auth::keyring::Keyring;
use bootstrap_token::{JoinToken, ParseTokenError};
use bytes::Bytes;
use cluster_network::Datapath;
use cluster_pki::key_files;
use component_base::{Backoff, Clock};
use component_helpers::version_skew::{self, TooOld};
use http::{Request, StatusCode, header};
use http_body_util::Full;
use k8s_openapi::apimachinery::pkg::version::Info;
use net_utils::{
    http1,
    tls::{self, CaMismatch},
};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{
    Network, NetworkOptions, ServerError, identity::Identity, network::record::Record, parse_cluster_cidr,
    parse_service_cidr, reachability,
};

/// The route of the join request.
pub const PATH: &str = "/coracle/v1/join";
/// Time limit for connecting and the TLS handshake. It is short because a host that is down sends nothing, and another
/// server may be up.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for the whole request, which includes a Raft membership change.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The backoff between rounds of attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The cluster that a new server joins.
#[derive(Debug, Clone)]
pub struct Join {
    /// Existing servers as `https://HOST:PORT`, tried in order.
    pub servers: Vec<String>,
    /// The file with the join token. It is only required until the server has joined.
    pub token_file: PathBuf,
    /// The name of the node that will run in the server's process, if there is one.
    pub node_name: Option<String>,
}

impl Join {
    /// Whether the token file is still readable and pins a CA that the cluster in `pki_dir` has never had.
    pub fn targets_other_cluster(&self, pki_dir: &Path, clock: &dyn Clock) -> bool {
        let Some(token) = self.token().ok().filter(|_| key_files::exist(pki_dir)) else { return false };
        Keyring::open(pki_dir, clock).is_ok_and(|keyring| {
            let cas = keyring.all_cluster_cas();
            !CertificateDer::pem_slice_iter(cas.as_bytes()).flatten().any(|ca| token.matches_ca(&ca))
        })
    }

    fn token(&self) -> Result<JoinToken, JoinError> {
        let path = || self.token_file.clone();
        let text =
            fs_utils::text::read(&self.token_file).map_err(|source| JoinError::TokenFile { path: path(), source })?;
        text.parse().map_err(|source| JoinError::Token { path: path(), source })
    }
}

/// The body of a join request. Unknown fields from newer versions are ignored.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinRequest {
    pub name: String,
    pub address: String,
    /// The protocol level that the server supports; see [`raft::LEVEL`].
    #[serde(default)]
    pub level: u32,
    /// The conditions under which the server adopts the cluster's network configuration.
    #[serde(default)]
    pub network_options: JoinNetworkOptions,
    /// See [`Join::node_name`].
    pub node_name: Option<String>,
}

/// The network flags of a joining server, as in [`NetworkOptions`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinNetworkOptions {
    datapath: Option<String>,
    backend: Option<String>,
    cluster_cidr: Option<String>,
    service_cidr: Option<String>,
    domain: Option<String>,
    /// The reason that the node beside the server cannot use the kernel datapath.
    kernel_datapath_error: Option<String>,
}

impl JoinNetworkOptions {
    pub fn new(options: &NetworkOptions, kernel_datapath_error: Option<String>) -> Self {
        Self {
            datapath: options.datapath.map(|datapath| datapath.to_string()),
            backend: options.backend.map(|backend| backend.to_string()),
            cluster_cidr: options.pods.map(|cidrs| cidrs.to_string()),
            service_cidr: options.services.map(|cidrs| cidrs.to_string()),
            domain: options.domain.clone(),
            kernel_datapath_error,
        }
    }

    /// Whether the flags agree with the cluster's configuration. Values that this version cannot parse do not.
    pub fn matches(&self, network: &Network) -> bool {
        let parsed = || {
            Some(NetworkOptions {
                datapath: None,
                backend: self.backend.as_deref().map(str::parse).transpose().ok()?,
                pods: self.cluster_cidr.as_deref().map(parse_cluster_cidr).transpose().ok()?,
                services: self.service_cidr.as_deref().map(parse_service_cidr).transpose().ok()?,
                domain: self.domain.clone(),
            })
        };
        self.datapath.as_ref().is_none_or(|datapath| *datapath == network.cluster.datapath().to_string())
            && parsed().is_some_and(|options| options.matches(network))
    }

    /// The reason that the joining host cannot run a node of `network`, if there is one.
    pub fn datapath_error(&self, network: &Network) -> Option<&str> {
        self.kernel_datapath_error.as_deref().filter(|_| network.cluster.datapath() == Datapath::Kernel)
    }
}

/// The body of a successful join response.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct JoinResponse {
    pub cluster: String,
    pub id: u64,
    pub keys: BTreeMap<String, String>,
    pub network: Network,
}

/// The reason a server failed to join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The list of servers is empty.
    #[error("no server to join; pass --join https://HOST:PORT")]
    NoServers,
    /// The token file could not be read.
    #[error("--token-file {}: {source}", path.display())]
    TokenFile {
        /// The token file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The token file does not contain a valid token.
    #[error("--token-file {}: {source}", path.display())]
    Token {
        /// The token file.
        path: PathBuf,
        /// The parse error.
        source: ParseTokenError,
    },
    /// A server URL is malformed.
    #[error("invalid server URL {0:?}: expected https://HOST:PORT")]
    Address(String),
    /// A server did not respond or is temporarily unable to decide. It may or may not have added the new member.
    #[error("failed to join {server}: {source}")]
    Unavailable {
        /// The server's URL.
        server: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The server's CA does not match the token.
    #[error("the token belongs to a different cluster than {server}: {source}")]
    WrongCluster {
        /// The server's URL.
        server: String,
        /// The expected and presented CA hashes.
        source: CaMismatch,
    },
    /// A server of the cluster is too old.
    #[error(transparent)]
    TooOld(#[from] TooOld),
    /// The cluster rejected the request.
    #[error("{server} rejected the request: {reason}")]
    Rejected {
        /// The server's URL.
        server: String,
        /// The explanation for the operator.
        reason: String,
    },
}

/// Joins the cluster, and writes the keys to `pki_dir`, and the network configuration and the identity to `dir`. The
/// identity is written last, so an interrupted join is repeated on the next start.
///
/// # Errors
/// Fails if the token or an address is invalid, or the cluster rejects the request. Unreachable servers are retried
/// indefinitely.
pub async fn join(join: &Join, request: &JoinRequest, dir: &Path, pki_dir: &Path) -> Result<Identity, ServerError> {
    let token = join.token()?;
    reachability::check(&request.address, join.servers.iter().filter_map(|server| authority(server)))?;
    let response = retry_servers(&join.servers, |server| request_join(server, &token, request)).await?;
    key_files::write(&response.keys, pki_dir)?;
    Record::from(response.network).write(dir)?;

    let identity = Identity { cluster: response.cluster, id: response.id, bootstrapped: false, store_opened: false };
    identity.write(dir)?;
    Ok(identity)
}

/// Tries each server in turn, with exponential backoff between rounds, until one accepts or rejects the request.
async fn retry_servers<'a, T, F>(servers: &'a [String], attempt: impl Fn(&'a str) -> F) -> Result<T, JoinError>
where
    F: Future<Output = Result<T, JoinError>>,
{
    if servers.is_empty() {
        return Err(JoinError::NoServers);
    }

    let mut backoff = BACKOFF;
    loop {
        let mut reasons = Vec::new();
        for server in servers {
            match attempt(server).await {
                Err(error @ JoinError::Unavailable { .. }) => reasons.push(error.to_string()),
                // Any other server would give the same result.
                result => return result,
            }
        }

        if backoff.failures() == 0 {
            tracing::warn!(
                reasons = reasons.join("; "),
                "no server of the cluster is reachable; retrying until one is"
            );
        }

        backoff.wait().await;
    }
}

/// Extracts `HOST:PORT` from a server URL.
fn authority(server: &str) -> Option<&str> {
    let authority = server.strip_prefix("https://")?.trim_end_matches('/');
    authority.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map(|_| authority)
}

async fn request_join(server: &str, token: &JoinToken, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
    // First, because the join spends the token and adds a member.
    let version: Info = call(server, token, Request::get("/version"), Vec::new()).await?;
    version_skew::check(server, &version.git_version)?;

    let body = serde_json::to_vec(request).expect("serializing to JSON cannot fail");
    call(server, token, Request::post(PATH), body).await
}

async fn call<T: DeserializeOwned>(
    server: &str,
    token: &JoinToken,
    request: http::request::Builder,
    body: Vec<u8>,
) -> Result<T, JoinError> {
    let unavailable = |source| JoinError::Unavailable { server: server.to_owned(), source };
    let Some(authority) = authority(server) else { return Err(JoinError::Address(server.to_owned())) };
    let http_request = request
        .header(header::HOST, authority)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::AUTHORIZATION, format!("Bearer {token}"))
        .body(Full::new(Bytes::from(body)))
        .map_err(|error| unavailable(io::Error::other(error)))?;
    let result = tokio::time::timeout(REQUEST_TIMEOUT, send(authority, token, http_request)).await;
    let (code, bytes) = result
        .unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "request timed out")))
        .map_err(|error| match CaMismatch::from_io_error(&error) {
            Some(source) => JoinError::WrongCluster { server: server.to_owned(), source: source.clone() },
            None => unavailable(error),
        })?;

    if !code.is_success() {
        let status: Option<serde_json::Value> = serde_json::from_slice(&bytes).ok();
        let message = status.as_ref().and_then(|status| status.get("message")?.as_str());
        let reason = match (code.as_u16(), message) {
            (401, _) => {
                "the token is unknown, already used, expired or revoked; create one with `coracle member add NAME`"
                    .to_owned()
            }
            (403, Some(message)) => format!(
                "token {:?} is not a server token; create one with `coracle member add NAME` ({message})",
                token.id()
            ),
            (_, Some(message)) => message.to_owned(),
            (_, None) => format!("unexpected status {code}"),
        };

        // No quorum, not ready, or an unknown outcome: another server or a later attempt may succeed.
        if matches!(code, StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
        {
            return Err(unavailable(io::Error::other(reason)));
        }
        return Err(JoinError::Rejected { server: server.to_owned(), reason });
    }

    serde_json::from_slice(&bytes).map_err(|error| unavailable(error.into()))
}

async fn send(
    authority: &str,
    token: &JoinToken,
    http_request: Request<Full<Bytes>>,
) -> io::Result<(StatusCode, Bytes)> {
    let (mut config, verifier) = tls::pinned_client_config(token.ca_hash());
    config.alpn_protocols = vec![b"http/1.1".to_vec()];

    let name = ServerName::try_from("kubernetes").map_err(io::Error::other)?;
    let connect = async {
        let stream = TcpStream::connect(authority).await?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    };
    let stream =
        tokio::time::timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;

    // The handshake may have failed because this host's clock is behind. The next attempt has the server's time.
    if stream.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData)
        && let Ok(address) = format!("https://{authority}").parse()
    {
        server_time::refresh(&[address], verifier).await;
    }

    let response = http1::fetch(stream?, http_request, RESPONSE_BYTES_MAX).await.map_err(io::Error::other)?;
    Ok((response.status(), response.into_body()))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use component_base::entropy::SeededEntropy;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unresponsive_server_times_out_quickly() {
        // The kernel completes the TCP handshake, but nothing accepts the connection.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = format!("https://{}", silent.local_addr().unwrap());
        let token = JoinToken::generate(&SeededEntropy::new(1), b"authority");
        let started = Instant::now();
        let Err(error) = request_join(&server, &token, &JoinRequest::default()).await else {
            panic!("the server never responds")
        };
        assert!(matches!(error, JoinError::Unavailable { .. }), "{error}");
        assert!(started.elapsed() < CONNECT_TIMEOUT * 2, "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn servers_are_retried_in_turn_with_backoff_until_one_decides() {
        let servers = ["https://a:1", "https://b:1"].map(str::to_owned);
        let attempts = RefCell::new(Vec::new());
        let started = Instant::now();

        let attempt = |server: &str| {
            attempts.borrow_mut().push(server.to_owned());
            let server = server.to_owned();
            let count = attempts.borrow().len();
            async move {
                match count {
                    40 => Err::<(), _>(JoinError::Rejected { server, reason: "no".to_owned() }),
                    _ => Err(JoinError::Unavailable { server, source: io::ErrorKind::ConnectionRefused.into() }),
                }
            }
        };
        let result = retry_servers(&servers, attempt).await;
        assert!(matches!(result, Err(JoinError::Rejected { server, .. }) if server == servers[1]));
        assert_eq!(attempts.borrow()[..3], [&servers[0], &servers[1], &servers[0]].map(String::clone));

        let elapsed = started.elapsed().as_secs();
        assert!((23..=31).contains(&elapsed), "{elapsed} s for 19 backoffs");
        let no_servers = retry_servers(&[], |_| async { Ok(()) }).await;
        assert!(matches!(no_servers, Err(JoinError::NoServers)));
    }
}
