//! Validation and warnings for IP addresses and CIDRs.

use std::{
    collections::HashSet,
    net::{IpAddr, Ipv4Addr},
};

use apimachinery::{
    addresses::is_cluster_address,
    cidr::{self, IpNet},
    field::{ErrorList, FieldError, Path},
    gotext,
};

const INVALID_IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const INVALID_CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

/// Returns the IPv4 address of an IPv4-mapped IPv6 address.
fn ipv4_mapped(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(_) => None,
        IpAddr::V6(address) => address.to_ipv4_mapped(),
    }
}

fn has_leading_zeros(text: &str) -> bool {
    text.split('.').any(|part| part.len() > 1 && part.starts_with('0')) && !text.contains(':')
}

fn cidr_has_leading_zeros(cidr: &str) -> bool {
    let (address, length) = cidr.split_once('/').unwrap_or_default();
    has_leading_zeros(address) || (length.len() > 1 && length.starts_with('0'))
}

/// Validates an IP in a field that predates strict validation. Values in `stored` are accepted as they are.
pub(crate) fn check_legacy(errors: &mut ErrorList, path: &Path, value: &str, stored: &HashSet<&str>) {
    if stored.contains(value) {
        return;
    }

    let Some(address) = cidr::parse_ip_sloppy(value) else {
        errors.push(FieldError::invalid(path, value, INVALID_IP));
        return;
    };

    if has_leading_zeros(value) {
        errors.push(FieldError::invalid(path, value, "must not have leading 0s"));
    }
    if ipv4_mapped(address).is_some() {
        errors.push(FieldError::invalid(path, value, "must not be an IPv4-mapped IPv6 address"));
    }
}

/// Requires an IP in canonical form.
pub(crate) fn check(errors: &mut ErrorList, path: &Path, value: &str) {
    let Some(address) = cidr::parse_ip_sloppy(value) else {
        errors.push(FieldError::invalid(path, value, INVALID_IP));
        return;
    };
    let before = errors.len();
    check_legacy(errors, path, value, &HashSet::new());
    let canonical = address.to_string();
    if errors.len() == before && canonical != value {
        let detail = format!("must be in canonical form ({})", gotext::quote(&canonical));
        errors.push(FieldError::invalid(path, value, detail));
    }
}

/// Validates a CIDR in a field that predates strict validation. Values in `stored` are accepted as they are.
pub(crate) fn check_cidr_legacy(errors: &mut ErrorList, path: &Path, value: &str, stored: &HashSet<&str>) {
    if stored.contains(value) {
        return;
    }

    let Some(net) = cidr::parse_sloppy(value) else {
        errors.push(FieldError::invalid(path, value, INVALID_CIDR));
        return;
    };

    if cidr_has_leading_zeros(value) {
        errors.push(FieldError::invalid(path, value, "must not have leading 0s in IP or prefix length"));
    }
    if ipv4_mapped(net.addr()).is_some() {
        errors.push(FieldError::invalid(path, value, "must not have an IPv4-mapped IPv6 address"));
    }
    if net.trunc() != net {
        errors.push(FieldError::invalid(path, value, "must not have bits set beyond the prefix length"));
    }
}

/// Requires a CIDR in canonical form.
pub(crate) fn check_cidr(errors: &mut ErrorList, path: &Path, value: &str) {
    let before = errors.len();
    check_cidr_legacy(errors, path, value, &HashSet::new());
    if errors.len() > before {
        return;
    }

    if let Some(net) = cidr::parse_sloppy(value) {
        let canonical = net.trunc().to_string();
        if canonical != value {
            let detail = format!("must be in canonical form ({})", gotext::quote(&canonical));
            errors.push(FieldError::invalid(path, value, detail));
        }
    }
}

/// Validates an interface address with its prefix length, such as `10.9.8.7/24`.
pub(crate) fn check_interface(errors: &mut ErrorList, path: &Path, value: &str) {
    let Some(net) = cidr::parse_sloppy(value) else {
        let detail = "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
        errors.push(FieldError::invalid(path, value, detail));
        return;
    };
    let canonical = net.to_string();
    if canonical != value {
        let detail = format!("must be in canonical form ({})", gotext::quote(&canonical));
        errors.push(FieldError::invalid(path, value, detail));
    }
}

/// Rejects unspecified, loopback and link-local IPs. The loopback range for Pods and Services is allowed.
pub(crate) fn check_not_special(errors: &mut ErrorList, path: &Path, value: &str) {
    let Some(address) = cidr::parse_ip_sloppy(value) else {
        errors.push(FieldError::invalid(path, value, "must be a valid IP address"));
        return;
    };
    let address = ipv4_mapped(address).map_or(address, IpAddr::from);
    let (link_local, link_local_multicast) = match address {
        IpAddr::V4(address) => (address.is_link_local(), address.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(address) => (address.is_unicast_link_local(), address.segments()[0] & 0xff0f == 0xff02),
    };

    let mut reject = |detail: &str| errors.push(FieldError::invalid(path, value, detail));
    if address.is_unspecified() {
        reject("may not be unspecified (0.0.0.0 or ::)");
    }
    if address.is_loopback() && !is_cluster_address(address) {
        reject("may not be in the loopback range (127.0.0.0/8, ::1/128)");
    }
    if link_local {
        reject("may not be in the link-local range (169.254.0.0/16, fe80::/10)");
    }
    if link_local_multicast {
        reject("may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)");
    }
}

/// Warns about an IP that is accepted but not canonical.
pub(crate) fn warn(path: &Path, value: &str, warnings: &mut Vec<String>) {
    let Some(address) = cidr::parse_ip_sloppy(value) else { return };
    if has_leading_zeros(value) || ipv4_mapped(address).is_some() {
        let canonical = ipv4_mapped(address).map_or(address, IpAddr::from);
        warnings.push(format!(
            "{path}: non-standard IP address {} will be considered invalid in a future Kubernetes release: use {}",
            gotext::quote(value),
            gotext::quote(&canonical.to_string())
        ));
    } else if address.to_string() != value && address.is_ipv6() {
        warnings.push(format!(
            "{path}: IPv6 address {} should be in RFC 5952 canonical format ({})",
            gotext::quote(value),
            gotext::quote(&address.to_string())
        ));
    }
}

/// Warns about a CIDR that is accepted but not canonical.
pub(crate) fn warn_cidr(path: &Path, value: &str, warnings: &mut Vec<String>) {
    let Some(net) = cidr::parse_sloppy(value) else { return };
    let quoted = gotext::quote(value);
    let quoted_network = |net: IpNet| gotext::quote(&net.trunc().to_string());

    let ipv4 = ipv4_mapped(net.addr()).and_then(|ip| IpNet::new(ip.into(), net.prefix_len().saturating_sub(96)).ok());
    if cidr_has_leading_zeros(value) || ipv4.is_some() {
        warnings.push(format!(
            "{path}: non-standard CIDR value {quoted} will be considered invalid in a future Kubernetes release: use {}",
            quoted_network(ipv4.unwrap_or(net))
        ));
    } else if net.trunc() != net {
        warnings.push(format!(
            "{path}: CIDR value {quoted} is ambiguous in this context (should be {} or {}?)",
            quoted_network(net),
            quoted_network(net.addr().into())
        ));
    } else if net.addr().is_ipv6() && net.to_string() != value {
        warnings.push(format!(
            "{path}: IPv6 CIDR value {quoted} should be in RFC 5952 canonical format ({})",
            quoted_network(net)
        ));
    }
}

/// Whether the CIDR `inner` is a strict subset of `outer`.
pub(crate) fn contains_strictly(outer: &str, inner: &str) -> bool {
    match (cidr::parse_sloppy(outer), cidr::parse_sloppy(inner)) {
        (Some(outer), Some(inner)) => outer.contains(&inner) && inner.prefix_len() > outer.prefix_len(),
        _ => false,
    }
}

/// Whether a valid IP or CIDR is IPv6.
pub(crate) fn is_v6(value: &str) -> bool {
    value.contains(':')
}

#[cfg(test)]
mod tests {
    use super::*;

    type Check = fn(&mut ErrorList, &Path, &str);

    fn errors_for(check: Check, value: &str) -> Vec<String> {
        let mut errors = ErrorList::new();
        check(&mut errors, &Path::new("f"), value);
        errors.into_iter().map(|error| error.detail).collect()
    }

    #[test]
    fn malformed_and_non_canonical_ips_and_cidrs_are_rejected() {
        let legacy: Check = |errors, path, value| check_legacy(errors, path, value, &HashSet::new());
        let legacy_cidr: Check = |errors, path, value| check_cidr_legacy(errors, path, value, &HashSet::new());
        let cases: &[(Check, &str, &[&str])] = &[
            (legacy, "10.9.8.7", &[]),
            (legacy, "2001:db8::ffff", &[]),
            (legacy, "300.1.1.1", &[INVALID_IP]),
            (legacy, "", &[INVALID_IP]),
            (legacy, "10.9.8.007", &["must not have leading 0s"]),
            (legacy, "::ffff:1.2.3.4", &["must not be an IPv4-mapped IPv6 address"]),
            (check, "2001:db8:0::1", &["must be in canonical form (\"2001:db8::1\")"]),
            (legacy_cidr, "10.0.0.0/8", &[]),
            (legacy_cidr, "10.0.0.0", &[INVALID_CIDR]),
            (legacy_cidr, "10.0.0.0/33", &[INVALID_CIDR]),
            (legacy_cidr, "0.0.0.0/0", &[]),
            (legacy_cidr, "10.0.0.1/8", &["must not have bits set beyond the prefix length"]),
            (check_not_special, "fe80::1", &["may not be in the link-local range (169.254.0.0/16, fe80::/10)"]),
            (check_not_special, "127.64.0.2", &[]),
            (check_not_special, "127.0.0.1", &["may not be in the loopback range (127.0.0.0/8, ::1/128)"]),
            (check_not_special, "8.8.8.8", &[]),
        ];
        for (check, value, expected) in cases {
            assert_eq!(errors_for(*check, value), *expected, "{value}");
        }
    }

    #[test]
    fn non_canonical_cidrs_get_a_warning() {
        let cases = [
            ("010.0.0.1/8", r#"release: use "10.0.0.0/8""#),
            ("10.0.0.0/08", r#"release: use "10.0.0.0/8""#),
            ("::ffff:10.0.0.0/104", r#"release: use "10.0.0.0/8""#),
            ("10.0.0.1/8", r#"(should be "10.0.0.0/8" or "10.0.0.1/32"?)"#),
            ("2001:DB8::/64", r#"canonical format ("2001:db8::/64")"#),
        ];

        for (value, ending) in cases {
            let mut warnings = Vec::new();
            warn_cidr(&Path::new("f"), value, &mut warnings);
            assert!(matches!(&warnings[..], [warning] if warning.ends_with(ending)), "{value}: {warnings:?}");
        }
    }

    #[test]
    fn stored_legacy_ip_is_accepted() {
        let mut errors = ErrorList::new();
        check_legacy(&mut errors, &Path::new("f"), "10.9.8.007", &HashSet::from(["10.9.8.007"]));
        assert!(errors.is_empty());
    }
}
