//! A component's `allowed_outbound_hosts`.
//!
//! A rule is `SCHEME://HOST[:PORT]`. The scheme is a name or `*`. The host is a name, `*.DOMAIN`, an IP address, a CIDR,
//! `self` or `*`. The port is a number, a half-open range `A..B` or `*`, and defaults to the scheme's port.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    ops::Range,
};

use ipnet::IpNet;
use url::Host;

/// The outbound destinations that a component may connect to. The default allows none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedHosts {
    rules: Vec<Rule>,
}

/// A malformed `allowed_outbound_hosts` rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid allowed_outbound_hosts entry {rule:?}: {problem}")]
pub struct AllowedHostsError {
    rule: String,
    problem: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Rule {
    /// `None` allows any scheme.
    scheme: Option<String>,
    host: HostPattern,
    ports: Range<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum HostPattern {
    Any,
    /// The application's own routes.
    Own,
    /// A domain suffix, with its leading dot.
    Subdomains(String),
    Domain(String),
    Network(IpNet),
}

impl AllowedHosts {
    /// Parses rules whose templates are resolved. As in Spin, a rule that an empty variable left without a host is
    /// skipped.
    ///
    /// # Errors
    /// Fails on the first malformed rule.
    pub fn parse(rules: &[String]) -> Result<Self, AllowedHostsError> {
        let rules = rules.iter().map(|rule| rule.trim()).filter(|rule| !matches!(*rule, "" | "http://" | "https://"));
        let parse = |rule: &str| Rule::parse(rule).map_err(|problem| AllowedHostsError { rule: rule.into(), problem });
        Ok(Self { rules: rules.map(parse).collect::<Result<_, _>>()? })
    }

    /// Returns whether a URL is allowed. `host` is a name or an IP address, with or without brackets. Names are not
    /// resolved, so a CIDR rule matches only an address.
    pub fn allows_url(&self, scheme: &str, host: &str, port: u16) -> bool {
        parse_host(host).is_some_and(|host| self.allows(scheme, &host, port))
    }

    /// Returns whether a socket address is allowed. For WASI sockets, `scheme` is `tcp` or `udp`.
    pub fn allows_ip(&self, scheme: &str, address: SocketAddr) -> bool {
        let host = match address.ip() {
            IpAddr::V4(ip) => Host::Ipv4(ip),
            IpAddr::V6(ip) => Host::Ipv6(ip),
        };
        self.allows(scheme, &host, address.port())
    }

    /// Returns whether the component may send HTTP requests to its own application, with a relative URL or the host
    /// `self` or `self.alt`.
    pub fn allows_self(&self) -> bool {
        self.rules.iter().any(|rule| {
            matches!(rule.host, HostPattern::Any | HostPattern::Own)
                && (rule.allows_scheme("http") || rule.allows_scheme("https"))
        })
    }

    fn allows(&self, scheme: &str, host: &Host, port: u16) -> bool {
        let port = u32::from(port);
        self.rules
            .iter()
            .any(|rule| rule.allows_scheme(scheme) && rule.ports.contains(&port) && rule.host.matches(host))
    }
}

/// Returns the component ID in a `COMPONENT.spin.internal` host, which may have a port.
pub fn service_chaining_target(host: &str) -> Option<&str> {
    let host = host.rsplit_once(':').map_or(host, |(host, _port)| host);
    let (component, domain) = host.split_once('.')?;
    domain.eq_ignore_ascii_case("spin.internal").then_some(component)
}

impl Rule {
    fn parse(rule: &str) -> Result<Self, &'static str> {
        let (scheme, rest) =
            rule.split_once("://").ok_or("expected SCHEME://HOST[:PORT]; \"*://*:*\" allows all destinations")?;
        let scheme = match scheme {
            "*" => None,
            name if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphabetic()) => {
                Some(name.to_ascii_lowercase())
            }
            _ => return Err("the scheme must be a name or '*'"),
        };

        // The colons of an IPv6 address or CIDR do not start a port.
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = match rest.rsplit_once(':') {
            Some(split) if !rest.ends_with(']') && rest.parse::<IpNet>().is_err() => split,
            _ => (rest, ""),
        };
        Ok(Self { host: HostPattern::parse(host)?, ports: parse_ports(port, scheme.as_deref())?, scheme })
    }

    fn allows_scheme(&self, scheme: &str) -> bool {
        self.scheme.as_ref().is_none_or(|allowed| allowed.eq_ignore_ascii_case(scheme))
    }
}

fn parse_ports(port: &str, scheme: Option<&str>) -> Result<Range<u32>, &'static str> {
    let number = |text: &str| {
        text.parse::<u16>().map(u32::from).map_err(|_| "the port must be a number, a range A..B or '*', without a path")
    };
    if let Some((start, end)) = port.split_once("..") {
        return Ok(number(start)?..number(end)?);
    }

    let single = match (port, scheme) {
        ("*", _) => return Ok(0..1 << 16),
        ("", Some("http")) => 80,
        ("", Some("https")) => 443,
        ("", Some("mqtt")) => 1883,
        ("", Some("mysql")) => 3306,
        ("", Some("postgres")) => 5432,
        ("", Some("redis")) => 6379,
        ("", _) => return Err("the scheme has no default port; add :PORT or :*"),
        (port, _) => number(port)?,
    };
    Ok(single..single + 1)
}

impl HostPattern {
    fn parse(host: &str) -> Result<Self, &'static str> {
        if let Ok(network) = host.parse() {
            return Ok(Self::Network(network));
        }

        let suffix = host.strip_prefix("*.");
        let name = suffix.unwrap_or(host);
        match host {
            "*" => return Ok(Self::Any),
            "self" | "self.alt" => return Ok(Self::Own),
            _ if name.contains('/') => return Err("a path is not allowed"),
            _ if name.contains('*') => return Err("'*' is allowed only as the whole host or its first label"),
            _ if name.contains('{') => return Err("lists are not supported; write one entry per host"),
            _ => {}
        }

        match (Host::parse(name).map_err(|_| "the host is not a valid name, IP address or CIDR")?, suffix) {
            (Host::Domain(domain), Some(_)) => Ok(Self::Subdomains(format!(".{domain}"))),
            (_, Some(_)) => Err("'*.' must be followed by a domain"),
            (Host::Domain(domain), None) => Ok(Self::Domain(domain)),
            (Host::Ipv4(ip), None) => Ok(Self::Network(IpAddr::V4(ip).into())),
            (Host::Ipv6(ip), None) => Ok(Self::Network(IpAddr::V6(ip).into())),
        }
    }

    fn matches(&self, host: &Host) -> bool {
        match (self, host) {
            (Self::Any, _) => true,
            (Self::Subdomains(suffix), Host::Domain(domain)) => domain.ends_with(suffix.as_str()),
            (Self::Domain(allowed), Host::Domain(domain)) => allowed == domain,
            (Self::Network(network), Host::Ipv4(ip)) => network.contains(&IpAddr::V4(*ip)),
            (Self::Network(network), Host::Ipv6(ip)) => network.contains(&IpAddr::V6(*ip)),
            _ => false,
        }
    }
}

fn parse_host(host: &str) -> Option<Host> {
    host.parse::<Ipv6Addr>().map(Host::Ipv6).ok().or_else(|| Host::parse(host).ok())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn hosts(rule: &str) -> AllowedHosts {
        AllowedHosts::parse(&[rule.to_owned()]).expect("a valid rule")
    }

    #[test]
    fn scheme_host_and_port_must_all_match() {
        for (rule, scheme, host, port, allowed) in [
            ("https://Shop.test/", "https", "SHOP.test", 443, true),
            ("https://shop.test", "http", "shop.test", 443, false),
            ("https://shop.test", "https", "shop.test", 8443, false),
            ("https://shop.test", "https", "www.shop.test", 443, false),
            ("redis://*", "redis", "cache", 6379, true),
            ("*://*:*", "tcp", "192.0.2.1", 65535, true),
            ("http://[2001:db8::1]", "http", "2001:db8::1", 80, true),
            ("http://[2001:db8::1]:81", "http", "[2001:db8::1]", 81, true),
            ("http://2001:db8::/32", "http", "[2001:db8::1]", 80, true),
            ("*://2001:db8::/32:*", "http", "[2001:db9::1]", 80, false),
            ("http://192.0.2.0/24", "http", "shop.test", 80, false),
            ("http://self", "http", "self", 80, false),
            ("http://*.spin.internal", "http", "cart.spin.internal", 80, true),
            ("https://", "https", "shop.test", 443, false),
        ] {
            assert_eq!(hosts(rule).allows_url(scheme, host, port), allowed, "{rule} {scheme}://{host}:{port}");
        }
    }

    #[test]
    fn self_requests_need_an_http_rule_for_self_or_any_host() {
        assert!(["http://self", "https://self.alt", "*://*:*"].iter().all(|rule| hosts(rule).allows_self()));
        assert!(!["redis://*", "http://shop.test"].iter().any(|rule| hosts(rule).allows_self()));
    }

    #[test]
    fn malformed_rules_are_rejected() {
        for rule in ["*", "shop.test", "*://a", "tcp://a", "http://a/b", "http://a:1/b", "http://a.*", "http://a:65536"]
        {
            assert!(AllowedHosts::parse(&[rule.to_owned()]).is_err(), "{rule}");
        }
    }

    #[test]
    fn service_chaining_host_names_one_component() {
        assert_eq!(service_chaining_target("cart.spin.internal:80"), Some("cart"));
        for host in ["spin.internal", "a.b.spin.internal", "cart.spin.internal.test"] {
            assert_eq!(service_chaining_target(host), None, "{host}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn cidr_and_port_range_match_by_arithmetic(
            network: u32, prefix in 0..=32_u32, flipped in 0..32_u32, start in 0..8_u16, end in 0..8_u16, port in 0..8_u16,
        ) {
            let hosts = hosts(&format!("tcp://{}/{prefix}:{start}..{end}", Ipv4Addr::from(network)));
            let ip = Ipv4Addr::from(network ^ (1 << (31 - flipped)));
            let expected = flipped >= prefix && (start..end).contains(&port);
            prop_assert_eq!(hosts.allows_ip("tcp", (ip, port).into()), expected);
            prop_assert_eq!(hosts.allows_url("tcp", &ip.to_string(), port), expected);
            prop_assert!(!hosts.allows_ip("udp", (ip, port).into()));
        }

        #[test]
        fn wildcard_matches_only_whole_labels(domain in "[ab]{1,2}\\.test", host in "([ab]{1,2}\\.){1,3}test") {
            let labels: Vec<&str> = host.split('.').collect();
            let expected = labels.len() > 2 && labels[labels.len() - 2..].join(".") == domain;
            prop_assert_eq!(hosts(&format!("https://*.{domain}")).allows_url("https", &host, 443), expected);
        }

        #[test]
        fn rule_without_a_wildcard_never_allows_another_host(rule in "http://[a1:./\\[\\]é]{0,10}") {
            if let Ok(hosts) = AllowedHosts::parse(&[rule]) {
                prop_assert!(!hosts.allows_url("http", "other.test", 80));
            }
        }
    }
}
