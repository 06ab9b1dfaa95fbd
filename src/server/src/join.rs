//! How a server joins a cluster: it asks one that belongs to it, and is given a number and the cluster's keys.
//!
//! The token says which authority the answering server has to have: the keys come over a connection that is authenticated
//! from its first byte on.
//!
//! It asks until it is answered, and an answer may be lost on the way: whoever asks again, with the same name and address, takes
//! the place of the member that it became and never knew of (`cluster_api`).

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use auth::pki;
use bootstrap_token::{JoinToken, ParseTokenError};
use bytes::Bytes;
use component_base::Entropy;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use net_utils::tls::{self, CaMismatch};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{Network, ServerError, etcd_door, identity::Identity, reach, tls::der};

/// Where servers ask.
pub const PATH: &str = "/coracle/v1/join";
/// The keys that all servers share, below the folder of keys.
const KEYS: [&str; 7] =
    ["ca.crt", "ca.key", "service-account.key", "peers/ca.crt", "peers/ca.key", "etcd/ca.crt", "etcd/ca.key"];
/// The folder of the servers' own authority, below the folder of keys.
pub const PEERS: &str = "peers";
/// How long a server may take to show itself. One that is off says nothing, and another may run.
const CONTACT: Duration = Duration::from_secs(5);
/// How long it may take to answer: the members have to decide.
const PATIENCE: Duration = Duration::from_secs(30);
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// The pause before all servers are asked again: the first, and the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// How a new server finds its cluster.
#[derive(Debug, Clone)]
pub struct Join {
    /// Servers of the cluster, as `https://HOST:PORT`; the first that answers is asked.
    pub servers: Vec<String>,
    /// The file with the token that allows it to join; read only when it has not joined yet.
    pub token_file: PathBuf,
}

impl Join {
    /// Whether the token is there still, and of another cluster than the one whose keys are in `folder`.
    pub fn is_elsewhere(&self, folder: &Path) -> bool {
        let token = self.token().ok();
        let authority = fs::read_to_string(folder.join(KEYS[0])).ok().and_then(|pem| der(&pem).ok());
        token.zip(authority).is_some_and(|(token, authority)| !token.matches_ca(&authority))
    }

    fn token(&self) -> Result<JoinToken, JoinError> {
        let path = || self.token_file.clone();
        let text =
            fs::read_to_string(&self.token_file).map_err(|source| JoinError::TokenFile { path: path(), source })?;
        text.parse().map_err(|source| JoinError::Token { path: path(), source })
    }
}

/// What a new server says of itself. A newer one may say more.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Application {
    pub name: String,
    pub address: String,
    /// What it understands, see [`raft::LEVEL`].
    #[serde(default)]
    pub level: u32,
    /// What it would give pods and Services when it leads; older versions do not say.
    pub network: Option<Network>,
}

/// What a new server is given.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Admission {
    pub cluster: String,
    pub id: u64,
    pub keys: BTreeMap<String, String>,
}

/// Why a server cannot join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No server is named.
    #[error("no server to join is named: give --join https://HOST:PORT")]
    Nowhere,
    /// The token cannot be read.
    #[error("--token-file {}: {source}", path.display())]
    TokenFile {
        /// Where it should be.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The token is none.
    #[error("--token-file {}: {source}", path.display())]
    Token {
        /// Where it stands.
        path: PathBuf,
        /// Why not.
        source: ParseTokenError,
    },
    /// An address that is none.
    #[error("{0:?} is no server's address: write it as https://HOST:PORT")]
    Address(String),
    /// A server did not answer, or cannot decide now. Whether it has taken the new one in is not known.
    #[error("{server} does not answer the question to join: {source}")]
    Unanswered {
        /// Who was asked.
        server: String,
        /// Why not.
        source: io::Error,
    },
    /// The one asked is not of the cluster that the token is for.
    #[error("the token is of another cluster than {server}: {source}")]
    OtherCluster {
        /// Who was asked.
        server: String,
        /// How it was found out.
        source: CaMismatch,
    },
    /// The cluster refused.
    #[error("{server} refuses: {reason}")]
    Refused {
        /// Who refused.
        server: String,
        /// Why.
        reason: String,
    },
}

/// Joins, and keeps what is given in `pki` and `folder`: the identity last, so that a server which was cut off on the way
/// asks again.
///
/// # Errors
/// When the cluster refuses. That no server answers is waited out.
pub async fn join(
    join: &Join,
    application: &Application,
    folder: &Path,
    keys: &Path,
    entropy: &dyn Entropy,
) -> Result<Identity, ServerError> {
    let token = join.token()?;
    reach::check(&application.address, join.servers.iter().filter_map(|server| authority(server)))?;
    let admission = until_answered(&join.servers, entropy, |server| ask(server, &token, application)).await?;
    write(&admission.keys, keys)?;
    let identity = Identity { cluster: admission.cluster, id: admission.id, began: false, promised: false };
    identity.write(folder)?;
    Ok(identity)
}

/// Asks one server after the other, and all again after a pause, until one has decided.
async fn until_answered<'a, T, F>(
    servers: &'a [String],
    entropy: &dyn Entropy,
    ask: impl Fn(&'a str) -> F,
) -> Result<T, JoinError>
where
    F: Future<Output = Result<T, JoinError>>,
{
    if servers.is_empty() {
        return Err(JoinError::Nowhere);
    }
    let mut pause = FIRST_PAUSE;
    loop {
        let mut reasons = Vec::new();
        for server in servers {
            match ask(server).await {
                Err(error @ JoinError::Unanswered { .. }) => reasons.push(error.to_string()),
                // Another server would refuse the same.
                decided => return decided,
            }
        }
        if pause == FIRST_PAUSE {
            tracing::warn!(
                reasons = reasons.join("; "),
                "no server of the cluster answers; they are asked until one does"
            );
        }
        // Machines that were started together do not ask together.
        let mut chance = [0];
        entropy.fill(&mut chance);
        tokio::time::sleep(pause / 2 + pause / 2 * u32::from(chance[0]) / 255).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// `HOST:PORT` of a server's URL.
fn authority(server: &str) -> Option<&str> {
    let authority = server.strip_prefix("https://")?.trim_end_matches('/');
    authority.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map(|_| authority)
}

async fn ask(server: &str, token: &JoinToken, application: &Application) -> Result<Admission, JoinError> {
    let unanswered = |source| JoinError::Unanswered { server: server.to_owned(), source };
    let Some(authority) = authority(server) else { return Err(JoinError::Address(server.to_owned())) };
    let body = serde_json::to_vec(application);
    let request = Request::post(PATH)
        .header(header::HOST, authority)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::AUTHORIZATION, format!("Bearer {token}"))
        .body(Full::new(Bytes::from(body.map_err(|error| unanswered(error.into()))?)))
        .map_err(|error| unanswered(io::Error::other(error)))?;
    let answered = tokio::time::timeout(PATIENCE, send(authority, token, request)).await;
    let (code, bytes) = answered
        .unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "it does not answer")))
        .map_err(|error| match CaMismatch::from_io_error(&error) {
            Some(source) => JoinError::OtherCluster { server: server.to_owned(), source: source.clone() },
            None => unanswered(error),
        })?;
    if !code.is_success() {
        let status: Option<serde_json::Value> = serde_json::from_slice(&bytes).ok();
        let message = status.as_ref().and_then(|status| status.get("message")?.as_str());
        let reason = match (code.as_u16(), message) {
            (401, _) => {
                "the token is not known to it, was used, has expired or was revoked: make one with `coracle member add NAME`"
                    .to_owned()
            }
            (403, Some(message)) => format!(
                "the token {:?} is none for servers: make one with `coracle member add NAME` ({message})",
                token.id()
            ),
            (_, Some(message)) => message.to_owned(),
            (_, None) => format!("it answers {code}"),
        };
        // It has no quorum, is not ready, or does not know what became of it: another may do it, or the same one later.
        if matches!(code, StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
        {
            return Err(unanswered(io::Error::other(reason)));
        }
        return Err(JoinError::Refused { server: server.to_owned(), reason });
    }
    serde_json::from_slice(&bytes).map_err(|error| unanswered(error.into()))
}

async fn send(authority: &str, token: &JoinToken, request: Request<Full<Bytes>>) -> io::Result<(StatusCode, Bytes)> {
    let (mut config, _) = tls::pinned_client_config(token.ca_hash());
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let name = ServerName::try_from("kubernetes").map_err(io::Error::other)?;
    let contact = async {
        let stream = TcpStream::connect(authority).await?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    };
    let stream =
        tokio::time::timeout(CONTACT, contact).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    let exchange = async {
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        let code = response.status();
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await.map_err(io::Error::other)?;
        Ok((code, body.to_bytes()))
    };
    tokio::pin!(connection);
    tokio::select! {
        answer = exchange => answer,
        ended = &mut connection => Err(ended.err().map_or_else(|| io::ErrorKind::UnexpectedEof.into(), io::Error::other)),
    }
}

/// The keys in folder `pki` that a new server is given.
///
/// # Errors
/// When one cannot be read.
pub fn read(folder: &Path) -> Result<BTreeMap<String, String>, ServerError> {
    let text = |name: &&str| {
        let path = folder.join(name);
        let text = fs::read_to_string(&path).map_err(|source| ServerError::File { path, source })?;
        Ok(((*name).to_owned(), text))
    };
    KEYS.iter().map(text).collect()
}

fn write(given: &BTreeMap<String, String>, folder: &Path) -> Result<(), ServerError> {
    pki::create_private_dir(folder)?;
    for authority in [PEERS, etcd_door::AUTHORITY] {
        pki::create_private_dir(&folder.join(authority))?;
    }
    for name in KEYS {
        let path = folder.join(name);
        let Some(text) = given.get(name) else {
            let source = io::Error::new(io::ErrorKind::NotFound, "the cluster did not give this key");
            return Err(ServerError::File { path, source });
        };
        pki::write_private(&path, text.as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use component_base::entropy::SeededEntropy;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_server_that_says_nothing_does_not_keep_it_from_the_next() {
        // Connections come to be there, and nobody takes them.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = format!("https://{}", silent.local_addr().unwrap());
        let token = JoinToken::generate(&SeededEntropy::new(1), b"authority");
        let started = Instant::now();
        let Err(error) = ask(&server, &token, &Application::default()).await else { panic!("nobody is there") };
        assert!(matches!(error, JoinError::Unanswered { .. }), "{error}");
        assert!(started.elapsed() < CONTACT * 2, "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn servers_are_asked_in_turn_with_pauses_until_one_decides() {
        let servers = ["https://a:1", "https://b:1"].map(str::to_owned);
        let asked = RefCell::new(Vec::new());
        let started = Instant::now();
        let ask = |server: &str| {
            asked.borrow_mut().push(server.to_owned());
            let (server, count) = (server.to_owned(), asked.borrow().len());
            async move {
                match count {
                    40 => Err::<(), _>(JoinError::Refused { server, reason: "no".to_owned() }),
                    _ => Err(JoinError::Unanswered { server, source: io::ErrorKind::ConnectionRefused.into() }),
                }
            }
        };
        let decided = until_answered(&servers, &SeededEntropy::new(1), ask).await;
        assert!(matches!(decided, Err(JoinError::Refused { server, .. }) if server == servers[1]));
        assert_eq!(asked.borrow()[..3], [&servers[0], &servers[1], &servers[0]].map(String::clone));
        let took = started.elapsed().as_secs();
        assert!((14..=33).contains(&took), "{took} s for 19 pauses");
        let nowhere = until_answered(&[], &SeededEntropy::new(1), |_| async { Ok(()) }).await;
        assert!(matches!(nowhere, Err(JoinError::Nowhere)));
    }
}
