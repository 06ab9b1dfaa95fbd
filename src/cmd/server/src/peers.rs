//! Connections between servers: mutual TLS with a dedicated peer CA, on the API port, distinguished by ALPN.
//!
//! Every server receives the peer CA's key when it joins, and signs its own certificate at start-up and at each
//! renewal. The certificate contains the member ID, so both ends know their peer once the handshake completes.
//!
//! Peer certificates expire on purpose. Otherwise a server whose clock is years off could take part, present clients
//! with certificates that they reject and, as leader, issue such certificates to nodes. A server that is behind
//! catches up through [`server_time`]. One that is far ahead stays out until its clock is corrected.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use auth::keyring::KeyName;
use cluster_pki::{ClockTime, Pki, tls};
use component_helpers::version_skew::{self, TooOld};
use futures::FutureExt;
use net_utils::tls::{ClientAuth, server_config_with_resolver};
use parking_lot::Mutex;
use raft::{Connect, Member, PeerStream, Server};
use reverse_tunnel::PeerDialer;
use rustls::{AlertDescription, CertificateError, ClientConfig, ServerConfig, pki_types::ServerName};
use tokio::{
    net::TcpStream,
    sync::{Notify, watch},
};
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::ServerError;

/// The ALPN protocol of peer connections.
pub const ALPN: &[u8] = b"coracle-peer/1";
/// The ALPN protocol of peer connections that copy the registry's blobs.
pub const REGISTRY_ALPN: &[u8] = b"coracle-registry/1";
/// The ALPN protocol of peer connections that copy encryption keys.
pub const ENCRYPTION_ALPN: &[u8] = b"coracle-encryption/1";
/// The ALPN protocol of peer connections that exchange keyrings.
pub const KEYRING_ALPN: &[u8] = b"coracle-keyring/1";
/// The ALPN protocol of peer connections that exchange the servers' addresses.
pub const ADDRESSES_ALPN: &[u8] = b"coracle-addresses/1";
/// The ALPN protocol of the guest store's Raft connections.
pub const GUEST_STORE_ALPN: &[u8] = b"coracle-guest-store/1";
/// The ALPN protocol with which a damaged server requests its replacement.
pub const REBUILD_ALPN: &[u8] = b"coracle-rebuild/1";
/// The ALPN protocol of connections into the reverse tunnel of a node that is connected to the peer.
pub const TUNNEL_ALPN: &[u8] = b"coracle-tunnel/1";
/// All ALPN protocols of peer connections.
pub const PROTOCOLS: [&[u8]; 8] =
    [ALPN, REGISTRY_ALPN, ENCRYPTION_ALPN, KEYRING_ALPN, ADDRESSES_ALPN, GUEST_STORE_ALPN, REBUILD_ALPN, TUNNEL_ALPN];
/// Time limit for connecting and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer certificate's name is the member ID followed by this suffix.
const SUFFIX: &str = ".server.coracle";

/// The TLS configuration and dialer for peer connections.
pub struct Peers {
    client: TlsConnector,
    addresses_client: TlsConnector,
    /// The configuration for incoming connections.
    pub server: Arc<ServerConfig>,
    /// The current membership, available once the store is open.
    members: OnceLock<watch::Receiver<Vec<Member>>>,
    /// Addresses that override the membership, each until a connection to it fails.
    relocated: Mutex<BTreeMap<u64, String>>,
    /// Notified when a connection attempt to a peer fails or is cancelled.
    pub dial_failed: Notify,
    /// Whether clock skew has been logged since the last successful connection.
    skew_logged: AtomicBool,
}

impl Peers {
    /// Creates the configuration for member `id`.
    ///
    /// # Errors
    /// Fails if its certificate cannot be issued.
    pub fn new(pki: &Pki, id: u64) -> Result<Self, ServerError> {
        let name = format!("{id}{SUFFIX}");
        // The same certificate is used as client and as server.
        let cert = pki.leaf("peer", KeyName::Peer, move |ca, _, now| ca.peer(&name, now))?;
        let trust = pki.trust(KeyName::Peer);
        let client = tls::client(cert.clone(), trust.clone(), &[], &pki.clock);
        let mut server = server_config_with_resolver(cert.clone(), trust.clone(), ClientAuth::Required, &PROTOCOLS);
        server.time_provider = Arc::new(ClockTime(pki.clock.clone()));

        Ok(Self {
            client: with_protocol(&client, ALPN),
            addresses_client: with_protocol(&client, ADDRESSES_ALPN),
            server: Arc::new(server),
            members: OnceLock::new(),
            relocated: Mutex::default(),
            dial_failed: Notify::new(),
            skew_logged: AtomicBool::new(false),
        })
    }

    /// Resolves peer addresses from `members` from now on. A Raft leader keeps dialing the addresses that it knew when
    /// it was elected, so a server that restarts at a new address would otherwise wait for the next leader.
    pub fn follow(&self, members: watch::Receiver<Vec<Member>>) {
        // There is only one store, so only the first call matters.
        let _ = self.members.set(members);
    }

    /// Connects to `member` at `address` from now on. The member must have been authenticated as the source of that address.
    pub fn relocate(&self, member: &Member, address: String) {
        if address != self.address(member.id, &member.server) {
            tracing::warn!(server = member.id, address, "found server at a new address");
            self.relocated.lock().insert(member.id, address);
        }
    }

    /// The `HOST:PORT` at which member `id` is dialed.
    pub fn address(&self, id: u64, fallback: &Server) -> String {
        if let Some(address) = self.relocated.lock().get(&id) {
            return address.clone();
        }

        let members = self.members.get().map(watch::Receiver::borrow);
        let member = members.as_ref().and_then(|members| members.iter().find(|member| member.id == id));
        member.map_or(fallback, |member| &member.server).peer_address.clone()
    }

    /// Checks the `release` that member `id` has reported.
    async fn check_release(&self, id: u64, release: Option<&str>) -> Result<(), TooOld> {
        let component = format!("server {id}");
        if let Some(release) = release {
            return version_skew::check_release(&component, release);
        }

        // Release 0.2.0 reports none either, but is the first with this protocol. Any other failure says nothing about the release.
        let client = with_protocol(self.client.config(), TUNNEL_ALPN);
        let Err(error) = self.dial_address(&client, id, &self.address(id, &Server::default())).await else {
            return Ok(());
        };
        match error.get_ref().and_then(|error| error.downcast_ref()) {
            Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => Err(TooOld { component }),
            _ => Ok(()),
        }
    }

    /// Rewrites a "certificate not valid yet" error from server `id` to explain the clock skew, and logs it once.
    fn explain_clock_skew(&self, id: u64, error: io::Error) -> io::Error {
        let Some(rustls::Error::InvalidCertificate(early @ CertificateError::NotValidYetContext { .. })) =
            error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>())
        else {
            return error;
        };

        let message = format!(
            "this host's clock is more than a day behind that of server {id}, and they cannot connect until the wrong \
            clock is corrected: {early}"
        );
        if !self.skew_logged.swap(true, Ordering::Relaxed) {
            tracing::error!("{message}");
        }
        io::Error::new(error.kind(), message)
    }
}

/// Extracts the member ID from a peer certificate (DER) that has already been verified.
pub fn member_id(certificate: &[u8]) -> Option<u64> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
    name.strip_suffix(SUFFIX)?.parse().ok()
}

#[async_trait]
impl Connect for Peers {
    async fn connect(&self, id: u64, server: &Server) -> io::Result<Box<dyn PeerStream>> {
        self.dial(&self.client, id, server).await
    }

    async fn release_problem(&self, id: u64, release: Option<&str>) -> Option<String> {
        self.check_release(id, release).await.err().map(|error| error.to_string())
    }
}

/// Connects to peers with the ALPN protocol of one component.
struct ProtocolConnector {
    peers: Arc<Peers>,
    client: TlsConnector,
}

#[async_trait]
impl Connect for ProtocolConnector {
    async fn connect(&self, id: u64, server: &Server) -> io::Result<Box<dyn PeerStream>> {
        self.peers.dial(&self.client, id, server).await
    }

    async fn release_problem(&self, id: u64, release: Option<&str>) -> Option<String> {
        self.peers.release_problem(id, release).await
    }
}

impl Peers {
    /// Returns a connector that offers `protocol`, which must be one of [`PROTOCOLS`].
    pub fn connector(self: &Arc<Self>, protocol: &[u8]) -> Arc<dyn Connect> {
        let client = with_protocol(self.client.config(), protocol);
        Arc::new(ProtocolConnector { peers: self.clone(), client })
    }

    /// Returns a dialer of all members but `own_id`, for the reverse tunnels.
    pub fn tunnel_dialer(self: &Arc<Self>, own_id: u64) -> PeerDialer {
        let peers = self.clone();
        let client = with_protocol(self.client.config(), TUNNEL_ALPN);
        Box::new(move || {
            let members = peers.members.get().map(|members| members.borrow().clone()).unwrap_or_default();
            let dial = |member: Member| {
                let peers = peers.clone();
                let client = client.clone();
                async move {
                    let address = peers.address(member.id, &member.server);
                    let stream = peers.dial_address(&client, member.id, &address).await?;
                    Ok(Box::new(stream) as Box<dyn reverse_tunnel::Stream>)
                }
                .boxed()
            };
            members.into_iter().filter(|member| member.id != own_id).map(dial).collect()
        })
    }

    /// Connects to member `id` at an unverified `address` with [`ADDRESSES_ALPN`].
    pub async fn connect_for_addresses(&self, id: u64, address: &str) -> io::Result<Box<dyn PeerStream>> {
        self.dial_address(&self.addresses_client, id, address).await
    }

    async fn dial(&self, client: &TlsConnector, id: u64, server: &Server) -> io::Result<Box<dyn PeerStream>> {
        // Raft's own timeout cancels the attempt if the address drops packets.
        let failure = NotifyOnDrop(&self.dial_failed);
        let stream = self.dial_address(client, id, &self.address(id, server)).await?;
        std::mem::forget(failure);
        Ok(stream)
    }

    async fn dial_address(&self, client: &TlsConnector, id: u64, address: &str) -> io::Result<Box<dyn PeerStream>> {
        let name = ServerName::try_from(format!("{id}{SUFFIX}")).map_err(io::Error::other)?;
        let connect = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            client.connect(name, stream).await
        };

        let error = match tokio::time::timeout(CONNECT_TIMEOUT, connect).await {
            Ok(Ok(stream)) => {
                self.skew_logged.store(false, Ordering::Relaxed);
                return Ok(Box::new(stream));
            }
            Ok(Err(error)) => self.explain_clock_skew(id, error),
            Err(_) => {
                io::Error::new(io::ErrorKind::TimedOut, format!("timed out connecting to server {id} at {address}"))
            }
        };

        self.relocated.lock().retain(|other, relocated| *other != id || relocated != address);
        Err(error)
    }
}

fn with_protocol(config: &ClientConfig, protocol: &[u8]) -> TlsConnector {
    let mut config = config.clone();
    config.alpn_protocols = vec![protocol.to_vec()];
    Arc::new(config).into()
}

struct NotifyOnDrop<'a>(&'a Notify);

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use auth::ClusterCa;
    use component_base::{Clock, OsEntropy, SharedClock, SystemClock, clock::ManualClock};
    use jiff::SignedDuration;
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    use tokio::net::TcpListener;
    use tokio_rustls::{TlsAcceptor, server::TlsStream};

    use super::*;

    fn peers(dir: &std::path::Path, id: u64, clock: &SharedClock) -> Peers {
        Peers::new(&Pki::open(dir, &cluster_pki::issuers(&[]), clock, Arc::new(OsEntropy)).unwrap(), id).unwrap()
    }

    async fn listening() -> (TcpListener, Server) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Server { peer_address: listener.local_addr().unwrap().to_string(), ..Server::default() };
        (listener, server)
    }

    async fn accept(listener: &TcpListener, peers: &Peers) -> io::Result<TlsStream<TcpStream>> {
        let (stream, _) = listener.accept().await?;
        TlsAcceptor::from(peers.server.clone()).accept(stream).await
    }

    #[test]
    fn member_id_is_parsed_from_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let ca = ClusterCa::open_or_create(dir.path(), &SystemClock).unwrap();
        let id_of = |name: &str| {
            let cert = ca.peer(name, SystemClock.now()).unwrap();
            member_id(&CertificateDer::from_pem_slice(cert.certificate.as_bytes()).unwrap())
        };
        assert_eq!(id_of("7.server.coracle"), Some(7));
        assert_eq!(id_of("x.server.coracle"), None);
        assert_eq!(id_of("7"), None);
        assert_eq!(member_id(b"no certificate"), None);
    }

    #[tokio::test]
    async fn peer_address_follows_membership() {
        let dir = tempfile::tempdir().unwrap();
        let clock: SharedClock = Arc::new(SystemClock);
        let peers = peers(dir.path(), 1, &clock);
        let at = |address: &str| Server { peer_address: address.to_owned(), ..Server::default() };
        let member = |address: &str| {
            let server = at(address);
            let silent = true;
            vec![Member { id: 2, server, voter: true, leader: false, corrupt: false, disk_full: false, silent }]
        };
        let original = at("10.0.0.2:6443");
        assert_eq!(peers.address(2, &original), "10.0.0.2:6443");

        let (members, receiver) = watch::channel(member("10.0.0.2:6443"));
        peers.follow(receiver);
        members.send_replace(member("10.0.0.20:6443"));
        assert_eq!(peers.address(2, &original), "10.0.0.20:6443");
        assert_eq!(peers.address(3, &at("10.0.0.3:6443")), "10.0.0.3:6443", "not a member yet");
    }

    #[tokio::test]
    async fn relocated_address_is_dropped_once_it_belongs_to_another_member() {
        let dir = tempfile::tempdir().unwrap();
        let clock: SharedClock = Arc::new(SystemClock);
        let [one, two, three] = [1, 2, 3].map(|id| peers(dir.path(), id, &clock));
        let (_old_listener, old) = listening().await;
        let (listener, new) = listening().await;
        let member = Member {
            id: 2,
            server: old.clone(),
            voter: true,
            leader: false,
            corrupt: false,
            disk_full: false,
            silent: false,
        };
        one.relocate(&member, new.peer_address);

        assert!(tokio::join!(one.connect(2, &old), accept(&listener, &two)).0.is_ok());
        assert!(tokio::join!(one.connect(2, &old), accept(&listener, &three)).0.is_err());
        assert_eq!(one.address(2, &old), old.peer_address);
    }

    #[tokio::test]
    async fn connector_offers_its_protocol() {
        let dir = tempfile::tempdir().unwrap();
        let clock: SharedClock = Arc::new(SystemClock);
        let [one, two] = [1, 2].map(|id| Arc::new(peers(dir.path(), id, &clock)));
        let (listener, server) = listening().await;

        let connector = one.connector(KEYRING_ALPN);
        let (_near, far) = tokio::join!(connector.connect(2, &server), accept(&listener, &two));
        assert_eq!(far.unwrap().get_ref().1.alpn_protocol(), Some(KEYRING_ALPN));
    }

    #[tokio::test]
    async fn cancelled_dial_is_reported_as_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let clock: SharedClock = Arc::new(SystemClock);
        let [one, two] = [1, 2].map(|id| peers(dir.path(), id, &clock));
        let (listener, server) = listening().await;
        let has_failed = || one.dial_failed.notified().now_or_never().is_some();

        assert!(tokio::join!(one.connect(2, &server), accept(&listener, &two)).0.is_ok());
        assert!(!has_failed());

        assert!(one.connect(2, &server).now_or_never().is_none());
        assert!(has_failed());
    }

    #[tokio::test]
    async fn clock_skew_is_explained_and_recovers_when_clock_is_set() {
        let dir = tempfile::tempdir().unwrap();
        let manual = Arc::new(ManualClock::new(jiff::Timestamp::UNIX_EPOCH));
        let right: SharedClock = Arc::new(SystemClock);
        let wrong: SharedClock = manual.clone();
        let one = peers(dir.path(), 1, &right);
        let two = peers(dir.path(), 2, &wrong);
        let (listener, server) = listening().await;
        let connect = async || tokio::join!(two.connect(1, &server), accept(&listener, &one));
        let message = connect().await.0.err().expect("handshake fails").to_string();
        assert!(message.starts_with("this host's clock is more than a day behind that of server 1"), "{message}");
        manual.set(right.now());
        let (near, far) = connect().await;
        assert!(near.is_ok() && far.is_ok());
    }

    #[tokio::test]
    async fn peer_certificates_rotate_without_breaking_connections() {
        let dir = tempfile::tempdir().unwrap();
        let manual = Arc::new(ManualClock::new(SystemClock.now()));
        let clock: SharedClock = manual.clone();
        let one = peers(dir.path(), 1, &clock);
        let two = peers(dir.path(), 2, &clock);
        let (listener, server) = listening().await;
        let connect = async || {
            let (near, far) = tokio::join!(two.connect(1, &server), accept(&listener, &one));
            let far = far.unwrap();
            let presented = far.get_ref().1.peer_certificates().unwrap()[0].clone();
            assert_eq!(member_id(&presented), Some(2));
            (near.unwrap(), far, presented)
        };
        let (mut near, mut far, first) = connect().await;
        manual.set(manual.now() + SignedDuration::from_hours(24 * 250));

        let (_, _, second) = connect().await;
        assert_ne!(second, first, "two thirds of its lifetime have passed");

        manual.set(manual.now() + SignedDuration::from_hours(24 * 1000));
        let (_, _, third) = connect().await;
        assert_ne!(third, second);

        let mut word = [0; 5];
        tokio::io::AsyncWriteExt::write_all(&mut near, b"still").await.unwrap();
        tokio::io::AsyncReadExt::read_exact(&mut far, &mut word).await.unwrap();
        assert_eq!(&word, b"still");
    }
}
