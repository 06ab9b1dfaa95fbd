//! Selects a virtual host by server name or by a request's host.

use std::{collections::HashMap, sync::Arc};

use ingress_config::{Host, Protocol};

use super::{Certificates, VirtualHost, is_http};
use crate::{downstream::Client, proxy::ProxyError};

/// The virtual hosts of one listener. Lookups take lower-case names without a port.
#[derive(Default)]
pub struct Hosts {
    exact: HashMap<String, Arc<VirtualHost>>,
    single_label: HashMap<String, Arc<VirtualHost>>,
    suffix: HashMap<String, Arc<VirtualHost>>,
    any: Option<Arc<VirtualHost>>,
    /// The virtual host whose certificate is served to clients without SNI.
    default_tls: Option<Arc<VirtualHost>>,
}

impl Hosts {
    pub(super) fn insert(&mut self, virtual_host: Arc<VirtualHost>) {
        let is_first_https = self.default_tls.is_none() && virtual_host.protocol == Protocol::Https;
        if virtual_host.certificates.is_some() && (is_first_https || virtual_host.host == Host::Any) {
            self.default_tls = Some(virtual_host.clone());
        }
        match virtual_host.host.clone() {
            Host::Exact(name) => self.exact.insert(name, virtual_host),
            Host::SingleLabelWildcard(domain) => self.single_label.insert(domain, virtual_host),
            Host::SuffixWildcard(domain) => self.suffix.insert(domain, virtual_host),
            Host::Any => self.any.replace(virtual_host),
        };
    }

    /// The virtual host of a request, if the client's connection may carry it.
    pub fn select(&self, client: &Client, host: &str) -> Result<&VirtualHost, ProxyError> {
        let virtual_host = self.matching(host).next().ok_or(ProxyError::NoRoute)?;
        if !is_http(virtual_host.protocol) || !virtual_host.accepts(client.certificate()) {
            // If the settings of the connection's own host have changed, only a new handshake can succeed.
            if self.for_server_name(client.sni()).is_some_and(|own| std::ptr::eq(own, virtual_host)) {
                client.drain();
            }
            return Err(ProxyError::Misdirected);
        }
        if let Some(server_name) = client.sni().filter(|server_name| *server_name != host)
            && !self.can_share_connection(server_name, host)
        {
            return Err(ProxyError::Misdirected);
        }
        if virtual_host.is_closed { Err(ProxyError::InvalidBackend) } else { Ok(virtual_host) }
    }

    /// The virtual host of a request of the proxy itself, which has no client certificate.
    pub fn find(&self, name: &str) -> Option<&VirtualHost> {
        self.matching(name).next().filter(|virtual_host| is_http(virtual_host.protocol) && virtual_host.accepts(None))
    }

    /// The virtual host that determines a connection's protocol and client validation.
    pub fn for_server_name(&self, server_name: Option<&str>) -> Option<&VirtualHost> {
        match server_name {
            Some(name) => self.matching(name).next(),
            None => self.any.as_deref(),
        }
    }

    /// The certificates for a TLS server name.
    pub fn certificates(&self, server_name: Option<&str>) -> Option<&Certificates> {
        match server_name {
            Some(name) => self.matching(name).find_map(|virtual_host| virtual_host.certificates.as_ref()),
            None => self.default_tls.as_ref()?.certificates.as_ref(),
        }
    }

    fn can_share_connection(&self, server_name: &str, host: &str) -> bool {
        let listener = |name| self.matching(name).next()?.listener.as_ref();
        listener(server_name).zip(listener(host)).is_none_or(|(one, other)| one == other)
            && self.certificates(Some(server_name)) == self.certificates(Some(host))
    }

    /// The virtual hosts that match `name`, most specific first.
    fn matching<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a VirtualHost> {
        let domains = || name.match_indices('.').filter(|(dot, _)| *dot > 0).map(|(dot, _)| &name[dot + 1..]);
        let single_label = name.split_once('.').filter(|(label, _)| !label.is_empty()).into_iter();

        (self.exact.get(name).into_iter())
            .chain(single_label.filter_map(|(_, domain)| self.single_label.get(domain)))
            .chain(domains().filter_map(|domain| self.suffix.get(domain)))
            .chain(&self.any)
            .map(Arc::as_ref)
    }
}
