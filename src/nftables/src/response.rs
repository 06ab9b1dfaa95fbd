//! Responses that are reduced to the needed values while they are decoded.

use std::convert::Infallible;

use netlink_packet_core::{NetlinkDeserializable, NetlinkHeader, NetlinkSerializable};
use netlink_packet_netfilter::NetfilterMessage;

/// The part of a response that a caller needs.
pub trait Extract: Sized {
    fn extract(header: &NetlinkHeader, payload: &[u8]) -> Option<Self>;
}

/// A request or a response, which have one type in [`netlink::Connection`]. Both are boxed, so that a skipped entry of a large dump
/// takes little memory.
#[derive(Clone)]
pub enum Message<T> {
    Request(Box<NetfilterMessage>),
    Response(Option<Box<T>>),
}

impl<T> Message<T> {
    pub fn into_response(self) -> Option<T> {
        match self {
            Self::Response(response) => response.map(|response| *response),
            Self::Request(_) => None,
        }
    }

    fn request(&self) -> Option<&NetfilterMessage> {
        match self {
            Self::Request(request) => Some(request),
            Self::Response(_) => None,
        }
    }
}

impl<T> NetlinkSerializable for Message<T> {
    fn message_type(&self) -> u16 {
        self.request().map_or(0, NetlinkSerializable::message_type)
    }

    fn buffer_len(&self) -> usize {
        self.request().map_or(0, NetlinkSerializable::buffer_len)
    }

    fn serialize(&self, buffer: &mut [u8]) {
        if let Some(request) = self.request() {
            request.serialize(buffer);
        }
    }
}

impl<T: Extract> NetlinkDeserializable for Message<T> {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        Ok(Self::Response(T::extract(header, payload).map(Box::new)))
    }
}
