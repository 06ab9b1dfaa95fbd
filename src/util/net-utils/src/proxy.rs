//! `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
//!
//! `NO_PROXY` follows Go's `httpproxy` package, as in Kubernetes and containerd. The matcher of reqwest and hyper-util follows curl,
//! and ignores entries with a wildcard or a port.

use std::{env, net::IpAddr};

use http::Uri;
use ipnet::IpNet;

/// Starts an HTTP client that uses the proxies of this process's environment.
pub fn client_builder(tls: rustls::ClientConfig) -> reqwest::ClientBuilder {
    let config = ProxyConfig::from_env();
    let proxy = reqwest::Proxy::custom(move |url| config.select(&url.as_str().parse().ok()?).map(str::to_owned));
    reqwest::Client::builder().tls_backend_preconfigured(tls).proxy(proxy)
}

/// The proxy variables of a process or a container.
pub struct ProxyConfig {
    http: Option<String>,
    https: Option<String>,
    no_proxy: Vec<Exclusion>,
    is_local: fn(IpAddr) -> bool,
}

impl ProxyConfig {
    /// Reads the variables of this process.
    pub fn from_env() -> Self {
        Self::new(|name| env::var(name).ok(), |ip| ip.is_loopback())
    }

    /// Reads the variables through `lookup`. An upper-case variable takes precedence over the lower-case one, unless it is empty.
    ///
    /// `is_local` selects the IPs that mean `localhost`. For a Pod, those are not all loopback addresses.
    pub fn new(lookup: impl Fn(&str) -> Option<String>, is_local: fn(IpAddr) -> bool) -> Self {
        let non_empty = |name: &str| lookup(name).filter(|value| !value.is_empty());
        let var = |name: &str| non_empty(name).or_else(|| non_empty(&name.to_ascii_lowercase()));
        Self {
            http: var("HTTP_PROXY").or_else(|| var("ALL_PROXY")),
            https: var("HTTPS_PROXY").or_else(|| var("ALL_PROXY")),
            no_proxy: var("NO_PROXY").unwrap_or_default().split(',').filter_map(Exclusion::parse).collect(),
            is_local,
        }
    }

    /// Returns the unparsed URL of the proxy for `target`. `localhost` and its IPs have none.
    pub fn select(&self, target: &Uri) -> Option<&str> {
        let (proxy, default_port) = match target.scheme_str()? {
            "http" => (self.http.as_deref()?, 80),
            "https" => (self.https.as_deref()?, 443),
            _ => return None,
        };
        let host = target.host()?.to_ascii_lowercase();
        let port = target.port_u16().unwrap_or(default_port);

        let is_local = host == "localhost" || parse_ip(&host).is_some_and(self.is_local);
        let is_direct = is_local || self.no_proxy.iter().any(|exclusion| exclusion.matches(&host, port));
        (!is_direct).then_some(proxy)
    }
}

/// An entry of `NO_PROXY`.
struct Exclusion {
    hosts: Hosts,
    port: Option<u16>,
}

enum Hosts {
    /// `*`
    All,
    /// An IP or a CIDR.
    Network(IpNet),
    /// `example.com`, which includes its subdomains.
    Domain(String),
    /// `.example.com` or `*.example.com`
    Subdomains(String),
}

impl Exclusion {
    /// Returns `None` for a malformed entry, which Go also ignores.
    fn parse(entry: &str) -> Option<Self> {
        let entry = entry.trim().to_ascii_lowercase();
        if entry == "*" {
            return Some(Self { hosts: Hosts::All, port: None });
        }
        if let Some(network) = entry.parse().ok().or_else(|| parse_ip(&entry).map(IpNet::from)) {
            return Some(Self { hosts: Hosts::Network(network), port: None });
        }

        let (host, port) = match entry.rsplit_once(':') {
            Some((host, port)) => (host, Some(port.parse().ok()?)),
            None => (entry.as_str(), None),
        };
        let hosts = match (parse_ip(host), host.strip_prefix("*.").or(host.strip_prefix('.'))) {
            _ if host.is_empty() => return None,
            (Some(ip), _) => Hosts::Network(ip.into()),
            (None, Some(parent)) => Hosts::Subdomains(parent.to_owned()),
            (None, None) => Hosts::Domain(host.to_owned()),
        };
        Some(Self { hosts, port })
    }

    fn matches(&self, host: &str, port: u16) -> bool {
        let is_below = |parent: &str| host.strip_suffix(parent).is_some_and(|labels| labels.ends_with('.'));
        let has_host = match &self.hosts {
            Hosts::All => true,
            Hosts::Network(network) => parse_ip(host).is_some_and(|ip| network.contains(&ip)),
            Hosts::Domain(domain) => host == domain || is_below(domain),
            Hosts::Subdomains(parent) => is_below(parent),
        };
        has_host && self.port.is_none_or(|excluded| excluded == port)
    }
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok().map(|ip: IpAddr| ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(env: &[(&str, &str)], url: &str) -> Option<String> {
        let lookup = |name: &str| env.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        ProxyConfig::new(lookup, |ip| ip.is_loopback()).select(&url.parse().unwrap()).map(str::to_owned)
    }

    #[test]
    fn no_proxy_follows_the_rules_of_go() {
        // The entry, a target that it excludes, and a target that it does not.
        let cases = [
            ("corp.test", "http://corp.test", "http://mycorp.test"),
            ("Corp.test", "https://a.b.CORP.test:5000", "http://corp.test.example"),
            (".corp.test", "http://a.corp.test", "http://corp.test"),
            ("*.corp.test", "http://a.corp.test", "http://corp.test"),
            ("registry.corp.test:5000", "http://registry.corp.test:5000", "http://registry.corp.test"),
            (".corp.test:443", "https://a.corp.test", "http://a.corp.test"),
            ("10.77.0.1", "http://10.77.0.1:5000", "http://10.77.0.10"),
            ("10.77.0.1:5000", "http://10.77.0.1:5000", "http://10.77.0.1:5001"),
            ("10.77.0.1/16", "http://10.77.3.4", "http://10.78.0.1"),
            ("2001:db8::1", "http://[2001:db8:0::1]:5000", "http://[2001:db8::2]"),
            ("[2001:db8::1]:80", "http://[2001:db8::1]", "https://[2001:db8::1]"),
            ("2001:db8::/32", "http://[2001:db8::7]", "http://[2001:db9::7]"),
            (" a.test ,, :80, b.test:x, c.test", "http://c.test", "http://b.test."),
            ("", "http://localhost:8080", "http://localhost.test"),
            ("", "http://127.1.2.3", "http://128.0.0.1"),
            ("", "http://[::ffff:127.0.0.1]", "http://[::2]"),
        ];
        for (no_proxy, direct, proxied) in cases {
            let env = [("ALL_PROXY", "proxy"), ("NO_PROXY", no_proxy)];
            assert_eq!(select(&env, direct), None, "{no_proxy}");
            assert_eq!(select(&env, proxied).as_deref(), Some("proxy"), "{no_proxy}");
        }
    }

    #[test]
    fn asterisk_excludes_names_and_ips() {
        for url in ["http://example.test", "http://10.0.0.1"] {
            assert_eq!(select(&[("HTTP_PROXY", "proxy"), ("no_proxy", "a.test, *")], url), None, "{url}");
        }
    }

    #[test]
    fn empty_variable_is_unset() {
        let env = [("HTTPS_PROXY", ""), ("https_proxy", "lower"), ("ALL_PROXY", "")];
        assert_eq!(select(&env, "https://example.test").as_deref(), Some("lower"));
        assert_eq!(select(&env, "http://example.test"), None);
    }
}
