//! Reads the header of the PROXY protocol, versions 1 and 2. Only the source IP is used.

#[cfg(test)]
mod fuzz;

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use tokio::{io::AsyncReadExt, net::TcpStream};

const V1_SIGNATURE: &[u8] = b"PROXY ";
const V1_MAX_BYTES: usize = 107;

const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The signature, the command, the address family and the length of the rest.
const V2_FIXED_BYTES: usize = 16;
/// The format allows 64 KiB of extensions. Load balancers send a few hundred bytes.
const V2_MAX_BYTES: usize = 4096;
const V2_COMMAND_LOCAL: u8 = 0x20;
const V2_COMMAND_PROXY: u8 = 0x21;
const V2_UNSPECIFIED: u8 = 0x00;
const V2_TCP_IPV4: u8 = 0x11;
const V2_TCP_IPV6: u8 = 0x21;
const V2_UNIX_STREAM: u8 = 0x31;
/// Two IPs and two ports.
const V2_IPV4_BYTES: usize = 12;
const V2_IPV6_BYTES: usize = 36;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum InvalidHeader {
    #[error("the connection of a trusted proxy does not start with a PROXY protocol header")]
    Missing,
    #[error("the PROXY protocol header is malformed")]
    Malformed,
    #[error("the PROXY protocol header is too long")]
    TooLong,
}

#[derive(Debug, PartialEq, Eq)]
struct Header {
    length: usize,
    source: Option<IpAddr>,
}

/// Consumes the header and nothing after it. There is no source if the proxy connects on its own behalf, as for a health check.
pub async fn read(socket: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut buffer = [0; V2_MAX_BYTES];
    let mut consumed = 0;
    loop {
        let available = match socket.peek(&mut buffer[consumed..]).await? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            count => consumed + count,
        };
        let header = parse(&buffer[..available]).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;

        // An incomplete header is consumed too, so that the next peek waits for new bytes.
        let end = header.as_ref().map_or(available, |header| header.length);
        socket.read_exact(&mut buffer[consumed..end]).await?;
        consumed = end;
        if let Some(header) = header {
            return Ok(header.source);
        }
    }
}

/// Returns `None` if the header is incomplete.
fn parse(input: &[u8]) -> Result<Option<Header>, InvalidHeader> {
    if input.starts_with(V1_SIGNATURE) {
        parse_v1(input)
    } else if input.starts_with(V2_SIGNATURE) {
        parse_v2(input)
    } else if V1_SIGNATURE.starts_with(input) || V2_SIGNATURE.starts_with(input) {
        Ok(None)
    } else {
        Err(InvalidHeader::Missing)
    }
}

fn parse_v1(input: &[u8]) -> Result<Option<Header>, InvalidHeader> {
    let Some(newline) = input.iter().take(V1_MAX_BYTES).position(|byte| *byte == b'\n') else {
        return if input.len() < V1_MAX_BYTES { Ok(None) } else { Err(InvalidHeader::TooLong) };
    };
    let line = str::from_utf8(&input[V1_SIGNATURE.len()..newline]).ok().and_then(|line| line.strip_suffix('\r'));
    let fields: Vec<_> = line.ok_or(InvalidHeader::Malformed)?.split(' ').collect();

    let source = match fields.as_slice() {
        ["UNKNOWN", ..] => None,
        ["TCP4", addresses @ ..] => Some(v1_source::<Ipv4Addr>(addresses)?.into()),
        ["TCP6", addresses @ ..] => Some(v1_source::<Ipv6Addr>(addresses)?.into()),
        _ => return Err(InvalidHeader::Malformed),
    };
    Ok(Some(Header { length: newline + 1, source }))
}

fn v1_source<Ip: FromStr>(fields: &[&str]) -> Result<Ip, InvalidHeader> {
    let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok();
    match fields {
        [source, destination, source_port, destination_port]
            if destination.parse::<Ip>().is_ok() && is_port(source_port) && is_port(destination_port) =>
        {
            source.parse().map_err(|_| InvalidHeader::Malformed)
        }
        _ => Err(InvalidHeader::Malformed),
    }
}

fn parse_v2(input: &[u8]) -> Result<Option<Header>, InvalidHeader> {
    let Some(&[.., command, family, high, low]) = input.first_chunk::<V2_FIXED_BYTES>() else { return Ok(None) };
    let length = V2_FIXED_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if length > V2_MAX_BYTES {
        return Err(InvalidHeader::TooLong);
    }
    let Some(addresses) = input.get(V2_FIXED_BYTES..length) else { return Ok(None) };

    let source = match (command, family) {
        (V2_COMMAND_LOCAL, _) | (V2_COMMAND_PROXY, V2_UNSPECIFIED | V2_UNIX_STREAM) => None,
        (V2_COMMAND_PROXY, V2_TCP_IPV4) => Some(v2_source::<4>(addresses, V2_IPV4_BYTES)?.into()),
        (V2_COMMAND_PROXY, V2_TCP_IPV6) => Some(v2_source::<16>(addresses, V2_IPV6_BYTES)?.into()),
        _ => return Err(InvalidHeader::Malformed),
    };
    Ok(Some(Header { length, source }))
}

fn v2_source<const N: usize>(addresses: &[u8], length: usize) -> Result<[u8; N], InvalidHeader> {
    addresses.get(..length).and_then(<[u8]>::first_chunk).copied().ok_or(InvalidHeader::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        [V2_SIGNATURE, &[command, family], &(rest.len() as u16).to_be_bytes(), rest].concat()
    }

    pub(super) fn valid_headers() -> [(Vec<u8>, Option<&'static str>); 7] {
        let ipv6 = [Ipv6Addr::LOCALHOST.octets().as_slice(), &[9; 20]].concat();
        [
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 65535\r\n".into(), Some("192.0.2.1")),
            (b"PROXY TCP6 2001:db8::1 ::1 1 2\r\n".into(), Some("2001:db8::1")),
            (b"PROXY UNKNOWN\r\n".into(), None),
            (v2(0x21, 0x11, &[192, 0, 2, 1, 192, 0, 2, 2, 0, 1, 0, 2, 4, 0, 1, 0]), Some("192.0.2.1")),
            (v2(0x21, 0x21, &ipv6), Some("::1")),
            (v2(0x20, 0x11, &[1; 12]), None),
            (v2(0x21, 0x00, &[]), None),
        ]
    }

    #[test]
    fn valid_header_gives_its_source_and_length() {
        for (header, source) in valid_headers() {
            let expected = Header { length: header.len(), source: source.map(|ip| ip.parse().expect("an IP")) };

            assert_eq!(parse(&[&header, &b"GET /\r\n"[..]].concat()), Ok(Some(expected)));
        }
    }

    #[test]
    fn invalid_header_is_rejected() {
        for (input, error) in [
            (b"G".to_vec(), InvalidHeader::Missing),
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\n".into(), InvalidHeader::Malformed),
            (b"PROXY TCP4 ::1 ::1 1 2\r\n".into(), InvalidHeader::Malformed),
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 65536\r\n".into(), InvalidHeader::Malformed),
            (b"PROXY TCP4 192.0.2.1\r\n".into(), InvalidHeader::Malformed),
            ([V1_SIGNATURE, &[b' '; V1_MAX_BYTES]].concat(), InvalidHeader::TooLong),
            (v2(0x21, 0x11, &[0; 11]), InvalidHeader::Malformed),
            (v2(0x31, 0x11, &[0; 12]), InvalidHeader::Malformed),
            (v2(0x21, 0x11, &[0; V2_MAX_BYTES])[..V2_FIXED_BYTES].into(), InvalidHeader::TooLong),
        ] {
            assert_eq!(parse(&input), Err(error), "{}", input.escape_ascii());
        }
    }
}
