//! Constants that rules compare against, and the keys of set elements.

use std::net::{IpAddr, SocketAddr};

use crate::field::{IFNAMSIZ, REGISTER_BYTES};

/// A transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Protocol {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
    /// SCTP.
    Sctp = 132,
}

impl Protocol {
    /// Parses the `protocol` field of a port in the Kubernetes API, which defaults to TCP.
    pub fn parse(name: Option<&str>) -> Option<Self> {
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|protocol| protocol.as_str() == name.unwrap_or("TCP"))
    }

    /// The spelling in the Kubernetes API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }
}

/// The value of one [`Field`](crate::Field), in the kernel's representation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value(pub(crate) Vec<u8>);

impl Value {
    /// A TCP, UDP or SCTP port.
    pub fn port(port: u16) -> Self {
        Self(port.to_be_bytes().to_vec())
    }

    /// A mark, a random number or an [`address_type`](crate::address_type).
    pub fn integer(integer: u32) -> Self {
        Self(integer.to_ne_bytes().to_vec())
    }

    /// A VXLAN network identifier, which has 24 bits.
    pub fn vxlan_id(id: u32) -> Self {
        Self(id.to_be_bytes()[1..].to_vec())
    }

    /// The name of a link.
    pub fn link_name(name: &str) -> Self {
        let mut bytes = name.as_bytes().to_vec();
        bytes.resize(IFNAMSIZ, 0);
        Self(bytes)
    }
}

impl From<IpAddr> for Value {
    fn from(ip: IpAddr) -> Self {
        Self(match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        })
    }
}

impl From<Protocol> for Value {
    fn from(protocol: Protocol) -> Self {
        Self(vec![protocol as u8])
    }
}

/// A concatenation of values, as the key of a set element or the data of a map element.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(pub(crate) Box<[u8]>);

impl Key {
    /// Concatenates `values`, which must be in the order of the set's fields.
    pub fn new<const N: usize>(values: [Value; N]) -> Self {
        let mut bytes = Vec::new();
        for value in values {
            bytes.extend(value.0);
            if N > 1 {
                bytes.resize(bytes.len().next_multiple_of(REGISTER_BYTES), 0);
            }
        }
        Self(bytes.into())
    }
}

impl From<IpAddr> for Key {
    fn from(ip: IpAddr) -> Self {
        Self::new([ip.into()])
    }
}

/// An IP followed by a port.
impl From<SocketAddr> for Key {
    fn from(address: SocketAddr) -> Self {
        Self::new([address.ip().into(), Value::port(address.port())])
    }
}
