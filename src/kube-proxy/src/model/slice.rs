//! An EndpointSlice, parsed once and reduced to what the proxy needs.

use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::{self, EndpointHints, EndpointSlice};

use super::{Locality, Protocol};

pub struct Slice {
    /// The name, protocol and number of each target port.
    ports: Box<[(String, Protocol, u16)]>,
    /// Sorted by IP. Endpoints that no longer serve are omitted.
    pub endpoints: Box<[SliceEndpoint]>,
}

pub struct SliceEndpoint {
    pub ip: IpAddr,
    pub state: State,
    pub locality: Locality,
    pub hints: Option<Box<EndpointHints>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    Ready,
    /// Terminating but still serving.
    Draining,
    /// Neither ready nor terminating.
    Starting,
}

impl Slice {
    pub fn new(slice: &EndpointSlice, node_name: &str) -> Self {
        let ports = slice.ports.iter().flatten().filter_map(|port| {
            let number = u16::try_from(port.port?).ok().filter(|number| *number > 0)?;
            Some((port.name.clone().unwrap_or_default(), Protocol::parse(port.protocol.as_deref())?, number))
        });

        let endpoints = slice.endpoints.iter().flatten();
        let mut endpoints: Box<[_]> =
            endpoints.filter_map(|endpoint| SliceEndpoint::new(endpoint, node_name)).collect();
        endpoints.sort_by_key(|endpoint| endpoint.ip);
        Self { ports: ports.collect(), endpoints }
    }

    /// An unnamed port has an empty name.
    pub fn target_port(&self, name: &str, protocol: Protocol) -> Option<u16> {
        self.ports.iter().find(|port| port.0 == name && port.1 == protocol).map(|port| port.2)
    }
}

impl SliceEndpoint {
    fn new(endpoint: &v1::Endpoint, node_name: &str) -> Option<Self> {
        let conditions = endpoint.conditions.as_ref();
        let is_ready = conditions.and_then(|conditions| conditions.ready).unwrap_or(true);
        let is_serving = conditions.and_then(|conditions| conditions.serving).unwrap_or(is_ready);
        let is_terminating = conditions.and_then(|conditions| conditions.terminating).unwrap_or(false);
        let state = match (is_ready, is_terminating) {
            (true, _) => State::Ready,
            (false, true) if is_serving => State::Draining,
            (false, true) => return None,
            (false, false) => State::Starting,
        };

        let locality = match &endpoint.node_name {
            Some(name) if name == node_name => Locality::ThisNode,
            Some(_) => Locality::OtherNode,
            None => Locality::Unknown,
        };
        // The API defines no meaning for further addresses.
        let ip = endpoint.addresses.first()?.parse().ok()?;
        Some(Self { ip, state, locality, hints: endpoint.hints.clone().map(Box::new) })
    }
}
