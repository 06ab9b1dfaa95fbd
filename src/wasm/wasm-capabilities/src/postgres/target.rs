//! Connection strings.

use std::{fmt, io, sync::Arc, time::Duration};

use component_base::errors::error_chain;
use net_utils::tls::{TrustBundle, server_verifier};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use tokio_postgres::{
    Config,
    config::{Host as ConfigHost, LoadBalanceHosts, SslMode},
};

use super::Error;
use crate::{
    Host,
    database::{Keepalive, MAX_ADDRESS_BYTES},
};

const DEFAULT_PORT: u16 = 5432;

/// Bounds DNS, TCP, TLS and authentication together, for each server.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Large enough for a public CA bundle.
const MAX_CA_BYTES: usize = 1 << 20;

/// A validated connection string, and the CA to trust for it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) config: Arc<Config>,
    /// The servers to try, in order. Never empty.
    pub(super) servers: Vec<Server>,
    /// Replaces the Pod's CAs.
    ca_pem: Option<Arc<str>>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Server {
    /// The name or IP to connect to.
    pub(super) host: String,
    pub(super) port: u16,
    /// The name that the certificate must have. It differs from `host` if the string has `hostaddr`.
    pub(super) tls_name: String,
}

impl Target {
    /// Parses a URL or `key=value` pairs. Errors omit the string, which may hold a password.
    pub(super) fn parse(address: &str) -> Result<Self, Error> {
        if address.len() > MAX_ADDRESS_BYTES {
            return Err(invalid(&format!("longer than {MAX_ADDRESS_BYTES} bytes")));
        }

        // The library does not know libpq's `verify-*` modes. `require` verifies the chain and the name here.
        let as_require = |address: &str, mode| address.replace(&format!("sslmode={mode}"), "sslmode=require");
        let config = address.parse::<Config>();
        let config = config.or_else(|_| as_require(&as_require(address, "verify-full"), "verify-ca").parse());
        let config: Config = config.map_err(|error| Error::ConnectionFailed(error_chain(&error)))?;

        // The library's default is the user that runs the node.
        if config.get_user().is_none() {
            return Err(invalid("user is missing"));
        }
        if config.get_load_balance_hosts() != LoadBalanceHosts::Disable {
            return Err(invalid("load_balance_hosts is not supported"));
        }
        Ok(Self { servers: servers(&config)?, config: Arc::new(config), ca_pem: None })
    }

    pub(super) fn set_ca(&mut self, pem: &str) -> Result<(), Error> {
        let invalid = |reason: &dyn fmt::Display| Error::Other(format!("invalid root certificate: {reason}"));
        if pem.len() > MAX_CA_BYTES {
            return Err(invalid(&format!("larger than {} MiB", MAX_CA_BYTES >> 20)));
        }

        let roots: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let roots = roots.map_err(|error| invalid(&error))?;
        if RootCertStore::empty().add_parsable_certificates(roots).0 == 0 {
            return Err(invalid(&"expected a certificate in PEM format"));
        }
        self.ca_pem = Some(pem.into());
        Ok(())
    }

    pub(super) fn tls_config(&self, host: &dyn Host, server: &Server) -> io::Result<ClientConfig> {
        // The library needs a configuration even without TLS. An invalid client certificate must not fail that.
        if self.config.get_ssl_mode() == SslMode::Disable {
            let builder = ClientConfig::builder_with_provider(Arc::new(net_utils::tls::crypto_provider()));
            let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
            return Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth());
        }

        let mut config = host.tls_config(&server.tls_name)?;
        if let Some(pem) = &self.ca_pem {
            let bundle = TrustBundle::from_pem(pem.as_bytes()).map_err(io::Error::other)?;
            config.dangerous().set_certificate_verifier(server_verifier(bundle));
        }
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(config)
    }

    pub(super) fn connect_timeout(&self) -> Duration {
        self.config.get_connect_timeout().copied().unwrap_or(DEFAULT_CONNECT_TIMEOUT)
    }

    pub(super) fn keepalive(&self) -> Keepalive {
        let config = &self.config;
        let default = Keepalive::default();
        let idle = Some(config.get_keepalives_idle()).filter(|&idle| idle != Config::new().get_keepalives_idle());
        Keepalive {
            enabled: config.get_keepalives(),
            idle: idle.unwrap_or(default.idle),
            interval: config.get_keepalives_interval().unwrap_or(default.interval),
            retries: config.get_keepalives_retries().unwrap_or(default.retries),
            user_timeout: config.get_tcp_user_timeout().copied().unwrap_or(default.user_timeout),
        }
    }
}

/// Pairs the lists `host`, `hostaddr` and `port` as libpq does.
fn servers(config: &Config) -> Result<Vec<Server>, Error> {
    let names = config.get_hosts().iter().map(|host| match host {
        ConfigHost::Tcp(name) => Ok(name.clone()),
        ConfigHost::Unix(_) => Err(invalid("Unix sockets are not supported")),
    });
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let ips: Vec<_> = config.get_hostaddrs().iter().map(ToString::to_string).collect();
    let (hosts, tls_names) = match (ips.len(), names.len()) {
        (0, 0) => return Err(invalid("host is missing")),
        (0, _) => (names.clone(), names),
        (_, 0) => (ips.clone(), ips),
        (a, b) if a == b => (ips, names),
        _ => return Err(invalid("host and hostaddr differ in length")),
    };

    let ports = match *config.get_ports() {
        [] => vec![DEFAULT_PORT; hosts.len()],
        [port] => vec![port; hosts.len()],
        ref ports if ports.len() == hosts.len() => ports.to_vec(),
        _ => return Err(invalid("host and port differ in length")),
    };
    let servers = hosts.into_iter().zip(tls_names).zip(ports);
    Ok(servers.map(|((host, tls_name), port)| Server { host, port, tls_name }).collect())
}

fn invalid(reason: &str) -> Error {
    Error::ConnectionFailed(format!("invalid connection string: {reason}"))
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}
