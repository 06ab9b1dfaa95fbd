//! A stub resolver per container, because libc's resolver has one configuration per process.
//!
//! A lookup tries the container's `/etc/hosts`, and then the Pod's DNS servers with its search domains.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    sync::{Arc, OnceLock},
};

use component_base::SharedEntropy;
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RData, RecordType},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
};
use url::Host;

use super::{DnsConfig, dialer::Dialer};
use crate::filesystem::Filesystem;

const DNS_PORT: u16 = 53;
const NAME_BYTES_MAX: usize = 254;
const UDP_RESPONSE_BYTES_MAX: usize = 4096;
const HOSTS_BYTES_MAX: u64 = 1 << 20;

type Hosts = HashMap<String, Vec<IpAddr>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum LookupError {
    #[error("invalid host name")]
    InvalidName,
    #[error("no such host")]
    NotFound,
    /// Every server timed out or returned an error.
    #[error("no DNS server is available")]
    Unavailable,
}

pub(super) struct Resolver {
    config: DnsConfig,
    dialer: Dialer,
    filesystem: Arc<Filesystem>,
    hosts: OnceLock<Hosts>,
    entropy: SharedEntropy,
}

impl Resolver {
    pub fn new(config: DnsConfig, dialer: Dialer, filesystem: Arc<Filesystem>, entropy: SharedEntropy) -> Self {
        Self { config, dialer, filesystem, hosts: OnceLock::new(), entropy }
    }

    /// Returns at least one address for a host name or IP literal. Holds at most one socket at a time.
    pub async fn lookup(&self, host: &str) -> Result<Vec<IpAddr>, LookupError> {
        let name = match parse_host(host)? {
            Host::Domain(name) => name,
            Host::Ipv4(ip) => return Ok(vec![ip.into()]),
            Host::Ipv6(ip) => return Ok(vec![ip.into()]),
        };

        let relative = name.trim_end_matches('.');
        if let Some(ips) = self.hosts().get(relative) {
            return Ok(ips.clone());
        }
        if relative == "localhost" || relative.ends_with(".localhost") {
            return Ok(vec![Ipv4Addr::LOCALHOST.into()]);
        }
        if self.config.servers.is_empty() {
            return self.lookup_on_node(relative).await;
        }
        self.search(&name).await
    }

    async fn lookup_on_node(&self, name: &str) -> Result<Vec<IpAddr>, LookupError> {
        let ips = self.filesystem.supervisor().lookup_on_node(name).await.unwrap_or_default();
        if ips.is_empty() { Err(LookupError::NotFound) } else { Ok(ips) }
    }

    fn hosts(&self) -> &Hosts {
        self.hosts.get_or_init(|| {
            let contents = self.filesystem.read(Path::new("/etc/hosts"), HOSTS_BYTES_MAX).unwrap_or_default();
            parse_hosts(&String::from_utf8_lossy(&contents))
        })
    }

    /// Returns the A records, or else the AAAA records, of the first candidate that has any.
    async fn search(&self, name: &str) -> Result<Vec<IpAddr>, LookupError> {
        let mut failure = LookupError::NotFound;
        for candidate in self.config.candidates(name) {
            let Ok(candidate) = Name::from_ascii(format!("{candidate}.")) else { continue };
            for record_type in [RecordType::A, RecordType::AAAA] {
                match self.query(&candidate, record_type).await {
                    Ok(ips) if ips.is_empty() => {}
                    Ok(ips) => return Ok(ips),
                    Err(LookupError::NotFound) => break,
                    Err(error) => {
                        failure = error;
                        break;
                    }
                }
            }
        }

        Err(failure)
    }

    async fn query(&self, name: &Name, record_type: RecordType) -> Result<Vec<IpAddr>, LookupError> {
        for _ in 0..self.config.attempts {
            for server in &self.config.servers {
                let server = SocketAddr::new(*server, DNS_PORT);
                match tokio::time::timeout(self.config.timeout, self.exchange(server, name, record_type)).await {
                    Ok(Ok(response)) => match response.metadata.response_code {
                        ResponseCode::NoError => return Ok(addresses(&response)),
                        ResponseCode::NXDomain => return Err(LookupError::NotFound),
                        code => tracing::debug!(%server, %code, "DNS server returned an error"),
                    },
                    Ok(Err(error)) => tracing::debug!(%server, %error, "DNS query failed"),
                    Err(_) => tracing::debug!(%server, "DNS query timed out"),
                }
            }
        }

        Err(LookupError::Unavailable)
    }

    async fn exchange(&self, server: SocketAddr, name: &Name, record_type: RecordType) -> io::Result<Message> {
        let mut id = [0; 2];
        self.entropy.fill(&mut id);
        let mut query = Message::new(u16::from_be_bytes(id), MessageType::Query, OpCode::Query);
        query.metadata.recursion_desired = true;
        query.add_query(Query::query(name.clone(), record_type));

        let response = exchange_udp(self.dialer.connect_udp(server).await?, &query).await?;
        if response.metadata.truncation {
            exchange_tcp(self.dialer.connect_tcp(server).await?, &query).await
        } else {
            Ok(response)
        }
    }
}

/// Parses as wasmtime does: names are converted to lower-case Punycode, and IPv6 literals need no brackets.
pub(super) fn parse_host(host: &str) -> Result<Host, LookupError> {
    if host.len() > NAME_BYTES_MAX {
        return Err(LookupError::InvalidName);
    }
    host.parse().map(Host::Ipv6).or_else(|_| Host::parse(host)).map_err(|_| LookupError::InvalidName)
}

async fn exchange_udp(socket: UdpSocket, query: &Message) -> io::Result<Message> {
    socket.send(&query.to_vec().map_err(io::Error::other)?).await?;

    let mut buffer = vec![0; UDP_RESPONSE_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // A datagram that does not match the query is stale or spoofed.
        if let Ok(response) = Message::from_vec(&buffer[..length])
            && response.metadata.id == query.metadata.id
            && response.queries == query.queries
        {
            return Ok(response);
        }
    }
}

async fn exchange_tcp(mut stream: TcpStream, query: &Message) -> io::Result<Message> {
    let query = query.to_vec().map_err(io::Error::other)?;
    stream.write_u16(u16::try_from(query.len()).map_err(io::Error::other)?).await?;
    stream.write_all(&query).await?;

    let mut response = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut response).await?;
    Message::from_vec(&response).map_err(io::Error::other)
}

fn addresses(response: &Message) -> Vec<IpAddr> {
    let address = |data: &RData| match data {
        RData::A(address) => Some(IpAddr::V4(address.0)),
        RData::AAAA(address) => Some(IpAddr::V6(address.0)),
        _ => None,
    };
    response.answers.iter().filter_map(|record| address(&record.data)).collect()
}

/// Parses `hosts(5)`. IPv4 addresses are sorted first, because every Pod has one.
fn parse_hosts(contents: &str) -> Hosts {
    let mut hosts = Hosts::new();
    for line in contents.lines() {
        let mut fields = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(Ok(ip)) = fields.next().map(str::parse::<IpAddr>) else { continue };
        for name in fields {
            hosts.entry(name.to_ascii_lowercase()).or_default().push(ip);
        }
    }

    hosts.values_mut().for_each(|ips| ips.sort_by_key(IpAddr::is_ipv6));
    hosts
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    #[test]
    fn hosts_file_ignores_case_and_comments_and_prefers_ipv4() {
        let hosts = parse_hosts("# kubernetes\n::1 db\n127.64.0.9 Web web.local # pod\n10.0.0.1 db\n");

        assert_eq!(hosts["web"], [IpAddr::from([127, 64, 0, 9])]);
        assert_eq!(hosts["db"], [IpAddr::from([10, 0, 0, 1]), Ipv6Addr::LOCALHOST.into()]);
        assert_eq!(hosts.len(), 3);
    }

    #[test]
    fn hosts_are_ip_literals_or_normalized_names() {
        assert_eq!(parse_host("127.0.0.5"), Ok(Host::Ipv4(Ipv4Addr::new(127, 0, 0, 5))));
        assert_eq!(parse_host("::1"), Ok(Host::Ipv6(Ipv6Addr::LOCALHOST)));
        assert_eq!(parse_host("[::1]"), Ok(Host::Ipv6(Ipv6Addr::LOCALHOST)));
        assert_eq!(parse_host("Bücher.example."), Ok(Host::Domain("xn--bcher-kva.example.".to_owned())));
    }

    #[test]
    fn malformed_hosts_are_rejected() {
        for host in ["", " ", "web:80", "http://web/", &"a".repeat(NAME_BYTES_MAX + 1)] {
            assert_eq!(parse_host(host), Err(LookupError::InvalidName), "{host}");
        }
    }
}
