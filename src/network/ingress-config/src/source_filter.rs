//! Allow-lists and deny-lists of client IPs.

use std::{net::IpAddr, str::FromStr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::InvalidRoute;

/// The length of the prefix of IPv4-mapped IPv6 addresses, `::ffff:0:0/96`.
const MAPPED_PREFIX_LENGTH: u8 = 96;

/// A condition on the client's IP. Forwarded headers are consulted only if the peer is a trusted proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SourceFilter {
    /// Only these clients pass. An empty list admits nobody.
    Allow(Vec<SourceRange>),
    /// All other clients pass.
    Deny(Vec<SourceRange>),
}

impl SourceFilter {
    /// Rejects every client.
    pub const DENY_ALL: Self = Self::Allow(Vec::new());

    /// Whether a client passes. An IPv4-mapped address counts as IPv4, so `::/0` contains no IPv4 client.
    pub fn admits(&self, client: IpAddr) -> bool {
        let contains = |ranges: &[SourceRange]| ranges.iter().any(|range| range.contains(client));
        match self {
            Self::Allow(ranges) => contains(ranges),
            Self::Deny(ranges) => !contains(ranges),
        }
    }

    /// Whether the filter is an empty deny-list, or an allow-list with both `0.0.0.0/0` and `::/0`.
    pub fn admits_everyone(&self) -> bool {
        match self {
            Self::Allow(ranges) => {
                let families = || ranges.iter().filter(|range| range.0.prefix_len() == 0).map(|range| range.0.addr());
                families().any(|ip| ip.is_ipv4()) && families().any(|ip| ip.is_ipv6())
            }
            Self::Deny(ranges) => ranges.is_empty(),
        }
    }
}

/// A CIDR without host bits. One of IPv4-mapped addresses is stored as IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SourceRange(IpNet);

impl SourceRange {
    /// Whether the range contains an IP. An IPv4-mapped address counts as IPv4.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.contains(&ip.to_canonical())
    }

    /// Parses IPs and CIDRs that are separated by commas or whitespace.
    ///
    /// # Errors
    /// Returns the first invalid entry.
    pub fn parse_list(list: &str) -> Result<Vec<Self>, InvalidRoute> {
        let entries = list.split(|character: char| character == ',' || character.is_whitespace());
        entries.filter(|entry| !entry.is_empty()).map(str::parse).collect()
    }
}

/// Accepts a CIDR or a single IP. Leading zeros in IPv4 are rejected, because some parsers read them as octal.
impl FromStr for SourceRange {
    type Err = InvalidRoute;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || InvalidRoute::Value { field: "IP or CIDR", value: text.to_owned() };
        let cidr = parse_cidr(text).ok_or_else(invalid)?.trunc();

        // Truncation leaves a mapped address only if the prefix is long enough.
        let ip = cidr.addr().to_canonical();
        let removed_bits = if ip == cidr.addr() { 0 } else { MAPPED_PREFIX_LENGTH };
        IpNet::new(ip, cidr.prefix_len() - removed_bits).map(Self).map_err(|_| invalid())
    }
}

fn parse_cidr(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((_, length)) if length.starts_with('+') => None,
        Some((ip, length)) => IpNet::new(ip.parse().ok()?, length.parse().ok()?).ok(),
        None => text.parse::<IpAddr>().ok().map(IpNet::from),
    }
}

impl TryFrom<String> for SourceRange {
    type Error = InvalidRoute;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<SourceRange> for String {
    fn from(range: SourceRange) -> Self {
        range.0.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_match_clients_of_both_families() {
        for (list, client, is_listed) in [
            ("10.0.0.0/8", "10.1.2.3", true),
            ("10.9.9.9/8", "10.1.2.3", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("192.0.2.1, 192.0.2.2\n192.0.2.3,", "192.0.2.3", true),
            ("192.0.2.1", "192.0.2.2", false),
            ("2001:db8::/32", "2001:db8::1", true),
            ("10.0.0.0/8", "::ffff:10.1.2.3", true),
            ("::ffff:10.0.0.0/104", "10.1.2.3", true),
            ("::ffff:10.1.2.3", "10.1.2.3", true),
            ("::/0", "::ffff:10.1.2.3", false),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("", "10.1.2.3", false),
        ] {
            let ranges = SourceRange::parse_list(list).expect(list);
            let client = client.parse().expect(client);

            assert_eq!(SourceFilter::Allow(ranges.clone()).admits(client), is_listed, "{list} {client}");
            assert_eq!(SourceFilter::Deny(ranges).admits(client), !is_listed, "{list} {client}");
        }
    }

    #[test]
    fn one_invalid_entry_invalidates_the_list() {
        for entry in ["10.0.0.0/33", "10.0.0/8", "010.0.0.1", "10.0.0.0/+8", "10.0.0.0/", "office", "::1/129"] {
            let error = SourceRange::parse_list(&format!("192.0.2.0/24,{entry}")).expect_err(entry);

            assert_eq!(error.to_string(), format!("invalid IP or CIDR {entry:?}"));
        }
    }
}
