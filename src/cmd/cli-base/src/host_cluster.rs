//! Detects a cluster that runs on this host by its listeners. Its data directory and configuration file may be
//! anywhere, and other users cannot read them.

use std::{
    fs::File,
    io::{BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use api_client::pool::DEFAULT_PORT;
use k8s_openapi::ByteString;
use kube::config::Kubeconfig;
use rustls::{ClientConnection, pki_types::CertificateDer};
use x509_parser::{parse_x509_certificate, pem::Pem};

/// The default port of the kubelet API.
pub(crate) const KUBELET_PORT: u16 = 10_250;
/// The start of the common name of every CA that Coracle creates.
const CA_NAME_PREFIX: &str = "coracle-";
/// Only a listener that does not serve TLS should reach it.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// `TCP_LISTEN`, as `/proc/net/tcp` prints it.
const STATE_LISTEN: &str = "0A";

/// An API server or kubelet of Coracle that listens on this host.
pub struct HostCluster {
    /// The listener's address.
    pub address: SocketAddr,
    /// The DER name of the CA that issued its certificate. It has a random suffix, so it identifies the cluster.
    issuer: Vec<u8>,
}

impl HostCluster {
    /// Finds a listener that conflicts with `--listen` or `--kubelet-listen`. `None` stands for the default port of any
    /// IP.
    pub fn find(api: Option<SocketAddr>, kubelet: Option<SocketAddr>) -> Option<Self> {
        let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        let wanted = [api.unwrap_or(any(DEFAULT_PORT)), kubelet.unwrap_or(any(KUBELET_PORT))];

        let listeners = listeners();
        wanted.into_iter().find_map(|wanted| {
            listeners.iter().copied().filter(|listener| overlaps(*listener, wanted)).find_map(Self::identify)
        })
    }

    /// Returns a context that trusts this cluster's CA, preferably the current one.
    pub fn context_in(&self, kubeconfig: &Kubeconfig) -> Option<String> {
        let is_trusting = |name: &&String| self.is_trusted_by(kubeconfig, name).unwrap_or(false);
        let names = kubeconfig.contexts.iter().map(|named| &named.name);
        kubeconfig.current_context.iter().chain(names).find(is_trusting).cloned()
    }

    fn is_trusted_by(&self, kubeconfig: &Kubeconfig, context: &str) -> Option<bool> {
        let context = kubeconfig.contexts.iter().find(|named| named.name == context)?.context.as_ref()?;
        let cluster = kubeconfig.clusters.iter().find(|named| named.name == context.cluster)?.cluster.as_ref()?;
        let bundle: ByteString = serde_json::from_value(cluster.certificate_authority_data.as_deref()?.into()).ok()?;

        let mut cas = Pem::iter_from_buffer(&bundle.0).map_while(Result::ok);
        Some(cas.any(|pem| pem.parse_x509().is_ok_and(|ca| ca.subject().as_raw() == self.issuer)))
    }

    fn identify(address: SocketAddr) -> Option<Self> {
        let certificate = serving_certificate(address)?;
        let (_, certificate) = parse_x509_certificate(&certificate).ok()?;

        let issuer = certificate.issuer();
        let name = issuer.iter_common_name().next()?.as_str().ok()?;
        name.starts_with(CA_NAME_PREFIX).then(|| Self { address, issuer: issuer.as_raw().to_vec() })
    }
}

/// Makes a TLS handshake. The certificate is not verified, so the connection carries no credentials and no request.
fn serving_certificate(mut address: SocketAddr) -> Option<CertificateDer<'static>> {
    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    let mut stream = TcpStream::connect_timeout(&address, HANDSHAKE_TIMEOUT).ok()?;
    stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT)).ok()?;

    let config = Arc::new(net_utils::tls::insecure_client_config());
    let mut connection = ClientConnection::new(config, address.ip().into()).ok()?;
    connection.complete_io(&mut stream).ok()?;
    connection.peer_certificates()?.first().cloned()
}

fn overlaps(a: SocketAddr, b: SocketAddr) -> bool {
    a.port() == b.port() && (a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified())
}

/// Lists the TCP listeners of this network namespace. The kernel prints them before all connections.
fn listeners() -> Vec<SocketAddr> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter_map(|path| File::open(path).ok());
    tables.flat_map(|table| BufReader::new(table).lines().skip(1).map_while(|row| parse_listener(&row.ok()?))).collect()
}

/// Parses a row of `/proc/net/tcp` or `tcp6`. Its IP is a sequence of 32-bit words in the host's byte order.
fn parse_listener(row: &str) -> Option<SocketAddr> {
    let [_, local, _, STATE_LISTEN, ..] = row.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    let (ip, port) = local.split_once(':')?;

    let printed = hex::decode(ip).ok()?;
    let words = printed.as_chunks::<4>().0.iter();
    let octets: Vec<u8> = words.flat_map(|word| u32::from_be_bytes(*word).to_ne_bytes()).collect();
    let ip = match <[u8; 4]>::try_from(&octets[..]) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn listeners_are_listed_and_connections_are_not() {
        let listener = TcpListener::bind("127.1.2.3:0").expect("bind");
        let address = listener.local_addr().expect("local address");
        let client = TcpStream::connect(address).expect("connect");

        let listed = listeners();
        assert!(listed.contains(&address), "{listed:?}");
        assert!(!listed.contains(&client.local_addr().expect("local address")), "{listed:?}");
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn ipv6_rows_are_parsed() {
        let parse =
            |ip: &str| parse_listener(&format!("0: {ip}:192B 0:0000 0A 0:0")).map(|address| address.to_string());
        assert_eq!(parse("000000FD000000000000000001000000").as_deref(), Some("[fd00::1]:6443"));
        assert_eq!(parse("0000000000000000FFFF00000100007F").as_deref(), Some("127.0.0.1:6443"));
        assert_eq!(parse("0100"), None);
    }

    #[test]
    fn wildcard_overlaps_every_ip_of_its_port() {
        let overlap = |a: &str, b: &str| overlaps(a.parse().expect("address"), b.parse().expect("address"));
        assert!(overlap("0.0.0.0:1", "10.0.0.1:1") && overlap("127.0.0.1:1", "[::]:1"));
        assert!(!overlap("0.0.0.0:1", "0.0.0.0:2") && !overlap("127.0.0.1:1", "10.0.0.1:1"));
    }
}
