//! The Kubernetes IP and CIDR libraries.

use std::net::IpAddr;

use apimachinery::cidr::IpNet;

use super::{EvalResult, fail, no_overload};
use crate::{
    functions::Declaration,
    value::{Opaque, Value},
};

pub(super) const FUNCTIONS: &[Declaration] = &[
    ("ip", ip, &["(string) net.IP", "net.CIDR.() net.IP"]),
    ("isIP", |args| test_string(args, |text| parse(text).is_ok()), &["(string) bool"]),
    ("ip.isCanonical", is_canonical, &["(string) bool"]),
    ("family", |args| map_ip(args, |ip| Value::Int(if ip.is_ipv4() { 4 } else { 6 })), &["net.IP.() int"]),
    ("isUnspecified", |args| map_ip(args, |ip| Value::Bool(ip.is_unspecified())), &["net.IP.() bool"]),
    ("isLoopback", |args| map_ip(args, |ip| Value::Bool(ip.is_loopback())), &["net.IP.() bool"]),
    ("isLinkLocalMulticast", |args| map_ip(args, |ip| Value::Bool(is_link_local_multicast(ip))), &["net.IP.() bool"]),
    ("isLinkLocalUnicast", |args| map_ip(args, |ip| Value::Bool(is_link_local(ip))), &["net.IP.() bool"]),
    ("isGlobalUnicast", |args| map_ip(args, |ip| Value::Bool(is_global(ip))), &["net.IP.() bool"]),
    ("cidr", cidr, &["(string) net.CIDR"]),
    ("isCIDR", |args| test_string(args, |text| parse_cidr(text).is_ok()), &["(string) bool"]),
    ("containsIP", contains_ip, &["net.CIDR.(string) bool", "net.CIDR.(net.IP) bool"]),
    ("containsCIDR", contains_cidr, &["net.CIDR.(string) bool", "net.CIDR.(net.CIDR) bool"]),
    ("masked", |args| map_cidr(args, |cidr| Opaque::Cidr(cidr.trunc()).into()), &["net.CIDR.() net.CIDR"]),
    ("prefixLength", |args| map_cidr(args, |cidr| Value::Int(cidr.prefix_len().into())), &["net.CIDR.() int"]),
];

/// Parses a CIDR as strictly as Go's `netip.ParsePrefix`: the prefix length has no sign and no leading zeros.
fn parse_cidr(text: &str) -> Result<IpNet, String> {
    let error = |cause: &str| {
        format!("network address parse error during conversion from string: netip.ParsePrefix({text:?}): {cause}")
    };
    // An invalid address and an invalid prefix length have different messages.
    let (address, length) = text.split_once('/').ok_or_else(|| error("no '/'"))?;
    parse(address)?;
    let net = apimachinery::cidr::parse(text).filter(|net| net.prefix_len().to_string() == length);
    net.ok_or_else(|| error(&format!("bad bits after slash: {length:?}")))
}

fn parse(text: &str) -> Result<IpAddr, String> {
    let ip: IpAddr = text.parse().map_err(|_| {
        format!(
            "IP Address {text:?} parse error during conversion from string: ParseAddr({text:?}): unable to parse IP"
        )
    })?;
    match ip {
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => {
            Err(format!("IPv4-mapped IPv6 address {text:?} is not allowed"))
        }
        ip => Ok(ip),
    }
}

fn test_string(args: &[Value], predicate: fn(&str) -> bool) -> EvalResult {
    match args {
        [Value::String(text)] => Ok(Value::Bool(predicate(text))),
        _ => no_overload(),
    }
}

fn ip(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text)] => match parse(text) {
            Ok(ip) => Ok(Opaque::Ip(ip).into()),
            Err(message) => fail(message),
        },
        _ => map_cidr(args, |cidr| Opaque::Ip(cidr.addr()).into()),
    }
}

fn cidr(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text)] => match parse_cidr(text) {
            Ok(cidr) => Ok(Opaque::Cidr(cidr).into()),
            Err(message) => fail(message),
        },
        _ => no_overload(),
    }
}

fn is_canonical(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text)] => match parse(text) {
            Ok(ip) => Ok(Value::Bool(ip.to_string() == **text)),
            Err(message) => fail(message),
        },
        _ => no_overload(),
    }
}

fn map_ip(args: &[Value], getter: fn(IpAddr) -> Value) -> EvalResult {
    match args {
        [Value::Opaque(opaque)] => match &**opaque {
            Opaque::Ip(ip) => Ok(getter(*ip)),
            _ => no_overload(),
        },
        _ => no_overload(),
    }
}

fn as_cidr(value: Option<&Value>) -> Option<IpNet> {
    match value {
        Some(Value::Opaque(opaque)) => match &**opaque {
            Opaque::Cidr(cidr) => Some(*cidr),
            _ => None,
        },
        _ => None,
    }
}

fn map_cidr(args: &[Value], getter: fn(&IpNet) -> Value) -> EvalResult {
    as_cidr(args.first()).map_or_else(no_overload, |cidr| Ok(getter(&cidr)))
}

fn is_link_local_multicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.segments()[0] & 0xffc0 == 0xfe80,
    }
}

fn is_global(ip: IpAddr) -> bool {
    let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
    !broadcast && !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast() && !is_link_local(ip)
}

fn contains_ip(args: &[Value]) -> EvalResult {
    let Some(cidr) = as_cidr(args.first()) else { return no_overload() };
    let address = match args.get(1) {
        Some(Value::String(text)) => match parse(text) {
            Ok(ip) => ip,
            Err(message) => return fail(message),
        },
        Some(Value::Opaque(opaque)) => match &**opaque {
            Opaque::Ip(ip) => *ip,
            _ => return no_overload(),
        },
        _ => return no_overload(),
    };
    Ok(Value::Bool(cidr.contains(&address)))
}

fn contains_cidr(args: &[Value]) -> EvalResult {
    let Some(cidr) = as_cidr(args.first()) else { return no_overload() };
    let other = match args.get(1) {
        Some(Value::String(text)) => match parse_cidr(text) {
            Ok(cidr) => cidr,
            Err(message) => return fail(message),
        },
        other => match as_cidr(other) {
            Some(cidr) => cidr,
            None => return no_overload(),
        },
    };
    Ok(Value::Bool(cidr.contains(&other)))
}
