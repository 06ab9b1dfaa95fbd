//! How servers reach one another: mutual TLS under an authority of their own, on the port of the API, told apart from it by
//! the protocol that the client offers (ALPN).
//!
//! Each server has the authority's key, which it was given when it joined, and signs its own certificate with it at every
//! start, and when that has become old. Its number stands in the certificate: who answers, or asks, is known before the first byte.
//!
//! design: certificates that never end would let a server take part whose clock is years off. It would show clients a certificate
//! that they refuse and, as the leader, sign such for nodes. So it stays out, says why, and is back as soon as its clock is set.

use std::{
    io,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use auth::ClusterCa;
use component_base::SharedClock;
use net_utils::tls::{ClientAuth, server_config_with_resolver};
use raft::{Connect, Member, PeerStream, Server};
use rustls::{CertificateError, ServerConfig, pki_types::ServerName};
use tokio::{net::TcpStream, sync::watch};
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{
    ServerError,
    certificates::{ClockTime, Renewed},
    tls::{self, TlsError},
};

/// The protocol that servers offer one another.
pub const ALPN: &[u8] = b"coracle-peer/1";
/// How long a server may take to answer.
const CONNECT: Duration = Duration::from_secs(2);
/// What a server's name in its certificate ends with; its number comes before.
const SUFFIX: &str = ".server.coracle";

/// What a server shows other servers, and whom it believes.
pub struct Peers {
    client: TlsConnector,
    /// For connections that come in.
    pub server: Arc<ServerConfig>,
    /// Who the members are, from when that is known.
    members: OnceLock<watch::Receiver<Vec<Member>>>,
    /// Whether the log has been told that this clock is behind, since a server was last reached.
    told_behind: AtomicBool,
}

impl Peers {
    /// Server number `id`, with the authority in `folder`, which is made where there is none.
    ///
    /// # Errors
    /// When the folder cannot be used, or holds something else.
    pub fn new(folder: &Path, id: u64, clock: &SharedClock) -> Result<Self, ServerError> {
        let authority = ClusterCa::open_or_create(folder, &**clock)?;
        let believed = authority.certificate_pem().to_owned();
        let name = format!("{id}{SUFFIX}");
        // One certificate for either end of a connection.
        let own = Renewed::new("between servers", clock, None, move |now| authority.peer(&name, now))?;
        let client = tls::client(own.clone(), &believed, &[ALPN], clock)?;
        let mut server =
            server_config_with_resolver(own, &believed, ClientAuth::Required, &[ALPN]).map_err(TlsError::from)?;
        server.time_provider = Arc::new(ClockTime(clock.clone()));
        Ok(Self {
            client: TlsConnector::from(client),
            server: Arc::new(server),
            members: OnceLock::new(),
            told_behind: AtomicBool::new(false),
        })
    }

    /// Finds servers where `members` say that they are now. A leader goes on asking for them where they were when it came to
    /// lead, and one that came back at another address would wait for the next leader.
    pub fn follow(&self, members: watch::Receiver<Vec<Member>>) {
        // Only the first counts: there is one store.
        let _ = self.members.set(members);
    }

    fn address(&self, id: u64, told: &Server) -> String {
        let members = self.members.get().map(watch::Receiver::borrow);
        let member = members.as_ref().and_then(|members| members.iter().find(|member| member.id == id));
        member.map_or(told, |member| &member.server).peer_address.clone()
    }

    /// Where the certificate of server `id` is not good yet, says what that means and what to do; to the log once.
    fn explained(&self, id: u64, error: io::Error) -> io::Error {
        let Some(rustls::Error::InvalidCertificate(early @ CertificateError::NotValidYetContext { .. })) =
            error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>())
        else {
            return error;
        };
        let why = format!(
            "this machine's clock is more than a day behind that of server {id}, and they do not speak until the wrong one is \
             set: {early}"
        );
        if !self.told_behind.swap(true, Ordering::Relaxed) {
            tracing::error!("{why}");
        }
        io::Error::new(error.kind(), why)
    }
}

/// The number of the server that shows this certificate (DER), which the authority has signed.
pub fn number(certificate: &[u8]) -> Option<u64> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
    name.strip_suffix(SUFFIX)?.parse().ok()
}

#[async_trait]
impl Connect for Peers {
    async fn connect(&self, id: u64, server: &Server) -> io::Result<Box<dyn PeerStream>> {
        let name = ServerName::try_from(format!("{id}{SUFFIX}")).map_err(io::Error::other)?;
        let address = self.address(id, server);
        let connect = async {
            let stream = TcpStream::connect(&address).await?;
            stream.set_nodelay(true)?;
            self.client.connect(name, stream).await
        };
        match tokio::time::timeout(CONNECT, connect).await {
            Ok(Ok(stream)) => {
                self.told_behind.store(false, Ordering::Relaxed);
                Ok(Box::new(stream))
            }
            Ok(Err(error)) => Err(self.explained(id, error)),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("server {id} does not answer at {address}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use component_base::{Clock, SystemClock, clock::ManualClock};
    use jiff::SignedDuration;
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    use tokio::net::TcpListener;
    use tokio_rustls::{TlsAcceptor, server::TlsStream};

    use super::*;

    async fn listening() -> (TcpListener, Server) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Server { peer_address: listener.local_addr().unwrap().to_string(), ..Server::default() };
        (listener, server)
    }

    async fn accept(listener: &TcpListener, own: &Peers) -> io::Result<TlsStream<TcpStream>> {
        let (stream, _) = listener.accept().await?;
        TlsAcceptor::from(own.server.clone()).accept(stream).await
    }

    #[test]
    fn a_certificate_says_which_server_shows_it() {
        let folder = tempfile::tempdir().unwrap();
        let authority = ClusterCa::open_or_create(folder.path(), &SystemClock).unwrap();
        let shown = |name: &str| {
            let own = authority.peer(name, SystemClock.now()).unwrap();
            number(&CertificateDer::from_pem_slice(own.certificate.as_bytes()).unwrap())
        };
        assert_eq!(shown("7.server.coracle"), Some(7));
        assert_eq!(shown("x.server.coracle"), None);
        assert_eq!(shown("7"), None);
        assert_eq!(number(b"no certificate"), None);
    }

    #[tokio::test]
    async fn a_server_is_found_where_it_is_now() {
        let folder = tempfile::tempdir().unwrap();
        let clock: SharedClock = Arc::new(SystemClock);
        let peers = Peers::new(folder.path(), 1, &clock).unwrap();
        let at = |address: &str| Server { peer_address: address.to_owned(), ..Server::default() };
        let member = |address: &str| {
            let (server, silent) = (at(address), true);
            vec![Member { id: 2, server, voter: true, leader: false, corrupt: false, silent }]
        };
        let then = at("10.0.0.2:6443");
        assert_eq!(peers.address(2, &then), "10.0.0.2:6443");
        let (members, known) = watch::channel(member("10.0.0.2:6443"));
        peers.follow(known);
        members.send_replace(member("10.0.0.20:6443"));
        assert_eq!(peers.address(2, &then), "10.0.0.20:6443");
        assert_eq!(peers.address(3, &at("10.0.0.3:6443")), "10.0.0.3:6443", "it is no member yet");
    }

    #[tokio::test]
    async fn a_server_that_starts_at_1970_is_told_why_it_reaches_nobody_and_is_back_when_its_clock_is_set() {
        let folder = tempfile::tempdir().unwrap();
        let manual = Arc::new(ManualClock::new(jiff::Timestamp::UNIX_EPOCH));
        let (right, wrong): (SharedClock, SharedClock) = (Arc::new(SystemClock), manual.clone());
        let (one, two) = (Peers::new(folder.path(), 1, &right).unwrap(), Peers::new(folder.path(), 2, &wrong).unwrap());
        let (listener, server) = listening().await;
        let meet = async || tokio::join!(two.connect(1, &server), accept(&listener, &one));
        let why = meet().await.0.err().expect("refused").to_string();
        assert!(why.starts_with("this machine's clock is more than a day behind that of server 1"), "{why}");
        manual.set(right.now());
        let (near, far) = meet().await;
        assert!(near.is_ok() && far.is_ok());
    }

    #[tokio::test]
    async fn servers_know_one_another_after_years_without_a_restart_and_old_connections_go_on() {
        let folder = tempfile::tempdir().unwrap();
        let manual = Arc::new(ManualClock::new(SystemClock.now()));
        let clock: SharedClock = manual.clone();
        let (one, two) = (Peers::new(folder.path(), 1, &clock).unwrap(), Peers::new(folder.path(), 2, &clock).unwrap());
        let (listener, server) = listening().await;
        let meet = async || {
            let (near, far) = tokio::join!(two.connect(1, &server), accept(&listener, &one));
            let far = far.unwrap();
            let shown = far.get_ref().1.peer_certificates().unwrap()[0].clone();
            assert_eq!(number(&shown), Some(2));
            (near.unwrap(), far, shown)
        };
        let (mut near, mut far, first) = meet().await;
        manual.set(manual.now() + SignedDuration::from_hours(24 * 250));
        let (_, _, second) = meet().await;
        assert_ne!(second, first, "two thirds of its life were over");
        manual.set(manual.now() + SignedDuration::from_hours(24 * 1000));
        let (_, _, third) = meet().await;
        assert_ne!(third, second);
        let mut word = [0; 5];
        tokio::io::AsyncWriteExt::write_all(&mut near, b"still").await.unwrap();
        tokio::io::AsyncReadExt::read_exact(&mut far, &mut word).await.unwrap();
        assert_eq!(&word, b"still");
    }
}
