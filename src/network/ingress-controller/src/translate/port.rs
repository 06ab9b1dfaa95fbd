//! Listener ports.

use std::fmt;

use ingress_config::Protocol;

/// A port number and its transport. TCP and UDP ports with the same number are unrelated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub number: u16,
    pub is_udp: bool,
}

impl Port {
    pub fn new(number: u16, protocol: Protocol) -> Self {
        Self { number, is_udp: protocol == Protocol::Udp }
    }

    /// The `protocol` of a Service's port.
    pub fn transport(self) -> &'static str {
        if self.is_udp { "UDP" } else { "TCP" }
    }
}

/// A bare number is a TCP port.
impl From<u16> for Port {
    fn from(number: u16) -> Self {
        Self { number, is_udp: false }
    }
}

/// Formats as `80` or `53/UDP`.
impl fmt::Display for Port {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.number, if self.is_udp { "/UDP" } else { "" })
    }
}
