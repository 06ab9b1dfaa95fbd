//! Relations between host patterns. Two patterns are either disjoint, or one covers the other.

use ingress_config::Host;

/// Parses an Ingress's host, whose wildcard matches one label.
pub fn of_ingress(name: &str) -> Host {
    parse(name, Host::SingleLabelWildcard)
}

/// Parses a Gateway API hostname, whose wildcard matches any number of labels.
pub fn of_gateway(name: &str) -> Host {
    parse(name, Host::SuffixWildcard)
}

fn parse(name: &str, wildcard: fn(String) -> Host) -> Host {
    let name = name.to_ascii_lowercase();
    match name.strip_prefix("*.") {
        Some(domain) => wildcard(domain.to_owned()),
        None if name.is_empty() => Host::Any,
        None => Host::Exact(name),
    }
}

/// Returns all patterns that cover `host`, from `host` itself to [`Host::Any`].
pub fn covering(host: &Host) -> impl Iterator<Item = Host> + use<> {
    std::iter::successors(Some(host.clone()), |host| {
        let widen = |name: &str, wildcard: fn(String) -> Host| {
            name.split_once('.').map_or(Host::Any, |(_, domain)| wildcard(domain.to_owned()))
        };
        match host {
            Host::Exact(name) => Some(widen(name, Host::SingleLabelWildcard)),
            Host::SingleLabelWildcard(domain) => Some(Host::SuffixWildcard(domain.clone())),
            Host::SuffixWildcard(domain) => Some(widen(domain, Host::SuffixWildcard)),
            Host::Any => None,
        }
    })
}

/// Whether `pattern` matches every name that `host` matches.
pub fn covers(pattern: &Host, host: &Host) -> bool {
    covering(host).any(|candidate| candidate == *pattern)
}

/// Returns the pattern of the names that both match.
pub fn intersection<'a>(one: &'a Host, other: &'a Host) -> Option<&'a Host> {
    if covers(one, other) { Some(other) } else { covers(other, one).then_some(one) }
}

/// Formats a pattern for a message, as the user wrote it.
pub fn describe(host: &Host) -> String {
    match host {
        Host::Exact(name) => format!("host {name}"),
        Host::SingleLabelWildcard(domain) | Host::SuffixWildcard(domain) => format!("host *.{domain}"),
        Host::Any => "the default host".to_owned(),
    }
}
