//! The compiled form of the virtual hosts. A table is immutable, and is replaced as a whole.

mod certificates;
mod filters;
mod matcher;
mod route;

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::Arc,
};

use http::request::Parts;
use ingress_config::{Host, InvalidCertificate, InvalidRoute, Protocol, ServiceBackend, decode_path};

pub use certificates::Certificates;
pub use filters::{Origin, set_path};
pub use route::{Route, Timeouts};

use crate::{proxy::ProxyError, upstream::Upstream};

/// A port and the protocol served on it.
pub type ListenerKey = (u16, Protocol);

/// The reason that a virtual host cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum InvalidVirtualHost {
    #[error(transparent)]
    Decode(#[from] ingress_config::secret::DecodeError),
    #[error(transparent)]
    Route(#[from] InvalidRoute),
    #[error(transparent)]
    Certificate(#[from] InvalidCertificate),
}

pub struct VirtualHost {
    listener: ListenerKey,
    host: Host,
    certificates: Option<Certificates>,
    routes: Vec<Arc<Route>>,
    has_restricted_routes: bool,
}

impl VirtualHost {
    /// Compiles a virtual host. `upstream` returns the shared endpoints of a Service port.
    pub fn compile(
        config: &ingress_config::VirtualHost,
        upstream: &mut dyn FnMut(&ServiceBackend) -> Arc<Upstream>,
    ) -> Result<Self, InvalidVirtualHost> {
        let routes = config.routes.iter().map(|route| Route::compile(route, upstream).map(Arc::new));
        Ok(Self {
            listener: (config.port, config.protocol),
            host: config.host.clone(),
            certificates: Certificates::load(&config.certificates)?,
            routes: routes.collect::<Result<_, _>>()?,
            has_restricted_routes: config.routes.iter().any(ingress_config::Route::is_restricted),
        })
    }

    /// Returns the first route that matches a request with a normalized path, if it serves the client.
    pub fn admit(&self, request: &Parts, client: IpAddr) -> Result<&Arc<Route>, ProxyError> {
        let path = request.uri.path();
        let route = self.route(request, path).ok_or(ProxyError::NoRoute)?;
        route.check_access(client)?;

        // `/admin%2Fusers` and `/admin;x` do not match `/admin`, but a broader route's backend may read them that way.
        if self.has_restricted_routes && path.contains(['%', ';']) {
            let decoded = decode_path(path).ok_or(ProxyError::InvalidPath)?;
            if let Some(alias) = self.route(request, &decoded) {
                alias.check_access(client)?;
            }
        }
        Ok(route)
    }

    fn route(&self, request: &Parts, path: &str) -> Option<&Arc<Route>> {
        self.routes.iter().find(|route| route.matcher.matches(request, path))
    }
}

#[derive(Default)]
pub struct RoutingTable(BTreeMap<ListenerKey, Hosts>);

impl RoutingTable {
    pub fn new<'a>(virtual_hosts: impl IntoIterator<Item = &'a Arc<VirtualHost>>) -> Self {
        let mut listeners = BTreeMap::<_, Hosts>::new();
        for virtual_host in virtual_hosts {
            listeners.entry(virtual_host.listener).or_default().insert(virtual_host.clone());
        }
        Self(listeners)
    }

    /// The ports to listen on. A port has virtual hosts of both protocols only while the controller changes it, and HTTPS wins.
    pub fn ports(&self) -> BTreeMap<u16, Protocol> {
        self.0.keys().copied().collect()
    }

    pub fn hosts(&self, listener: ListenerKey) -> Option<&Hosts> {
        self.0.get(&listener)
    }
}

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
    fn insert(&mut self, virtual_host: Arc<VirtualHost>) {
        if virtual_host.certificates.is_some() && (self.default_tls.is_none() || virtual_host.host == Host::Any) {
            self.default_tls = Some(virtual_host.clone());
        }
        match virtual_host.host.clone() {
            Host::Exact(name) => self.exact.insert(name, virtual_host),
            Host::SingleLabelWildcard(domain) => self.single_label.insert(domain, virtual_host),
            Host::SuffixWildcard(domain) => self.suffix.insert(domain, virtual_host),
            Host::Any => self.any.replace(virtual_host),
        };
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

    pub fn find(&self, name: &str) -> Option<&VirtualHost> {
        self.matching(name).next()
    }

    /// The certificates for a TLS server name.
    pub fn certificates(&self, server_name: Option<&str>) -> Option<&Certificates> {
        match server_name {
            Some(name) => self.matching(name).find_map(|virtual_host| virtual_host.certificates.as_ref()),
            None => self.default_tls.as_ref()?.certificates.as_ref(),
        }
    }
}

#[cfg(test)]
mod tests;
