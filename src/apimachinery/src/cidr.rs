//! CIDR parsing for the whole workspace.
//!
//! Use these functions instead of `str::parse::<IpNet>`, whose address syntax differs from that of [`IpAddr`]: it accepts
//! leading zeros in IPv4 octets. All of them keep host bits; call `trunc` or `network` on the result to clear those.

use std::net::IpAddr;

pub use ipnet::{IpNet, Ipv4Net};

/// Parses `ADDRESS/PREFIX_LENGTH`, where the address has the syntax of [`IpAddr`].
pub fn parse(cidr: &str) -> Option<IpNet> {
    parse_with(cidr, |address| address.parse().ok(), |length| length.parse().ok())
}

/// Like [`parse`], but rejects IPv6.
pub fn parse_v4(cidr: &str) -> Option<Ipv4Net> {
    match parse(cidr)? {
        IpNet::V4(net) => Some(net),
        IpNet::V6(_) => None,
    }
}

/// Parses a CIDR like Kubernetes' `ParseCIDRSloppy`: IPv4 octets and the prefix length may have leading zeros.
pub fn parse_sloppy(cidr: &str) -> Option<IpNet> {
    parse_with(cidr, parse_ip_sloppy, parse_decimal)
}

/// Parses an IP like Kubernetes' `ParseIPSloppy`: IPv4 octets may have leading zeros, and are still decimal.
pub fn parse_ip_sloppy(ip: &str) -> Option<IpAddr> {
    ip.parse().ok().or_else(|| {
        let octets: Vec<u8> = ip.split('.').map(parse_decimal).collect::<Option<_>>()?;
        <[u8; 4]>::try_from(octets).ok().map(IpAddr::from)
    })
}

fn parse_with(cidr: &str, parse_ip: fn(&str) -> Option<IpAddr>, parse_length: fn(&str) -> Option<u8>) -> Option<IpNet> {
    let (address, length) = cidr.split_once('/')?;
    IpNet::new(parse_ip(address)?, parse_length(length)?).ok()
}

/// Parses digits only; `u8::from_str` also accepts a leading `+`.
fn parse_decimal(digits: &str) -> Option<u8> {
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_bits_are_kept() {
        for cidr in ["10.1.2.3/8", "0.0.0.0/0", "10.1.2.3/32", "2001:db8::1/64", "::1/128"] {
            assert_eq!(parse(cidr).expect(cidr).to_string(), cidr);
            assert_eq!(parse_sloppy(cidr), parse(cidr));
        }
    }

    #[test]
    fn malformed_cidrs_are_rejected() {
        for cidr in [
            "",
            "10.0.0.0",
            "10.0.0.0/",
            "10.0.0/8",
            "1.2.3.4.5/8",
            "1.2.3.256/8",
            "+1.2.3.4/8",
            "1.2.3.4/33",
            "::/129",
            "::/8/8",
        ] {
            assert_eq!((parse(cidr), parse_sloppy(cidr)), (None, None), "{cidr}");
        }

        assert_eq!(parse_v4("::/8"), None);
        assert_eq!(parse_sloppy("10.0.0.0/+8"), None);
    }

    #[test]
    fn only_sloppy_parser_accepts_leading_zeros_in_octets() {
        assert_eq!(parse("010.0.0.1/8"), None);
        assert_eq!(parse_sloppy("010.000.0.0001/008").expect("valid CIDR").to_string(), "10.0.0.1/8");
    }
}
