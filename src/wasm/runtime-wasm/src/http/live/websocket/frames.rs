//! Encodes the frames for a client. A server's frames have no mask, so all recipients can share one.

use bytes::Bytes;
use grip::events::{Close, Kind, Message};
use tokio_tungstenite::tungstenite::protocol::{
    CloseFrame,
    frame::{
        Frame,
        coding::{CloseCode, Data, OpCode},
    },
};

pub(in crate::http::live) fn message(message: &Message) -> Bytes {
    let content = message.content().clone();
    encode(match message.kind() {
        Kind::Text => Frame::message(content, OpCode::Data(Data::Text), true),
        Kind::Binary => Frame::message(content, OpCode::Data(Data::Binary), true),
        Kind::Ping => Frame::ping(content),
        Kind::Pong => Frame::pong(content),
    })
}

/// A code that must not be sent, which a client would take for a protocol error, is left out.
pub(super) fn close(Close { code, reason }: &Close) -> Bytes {
    let code = code.map(CloseCode::from).filter(|code| code.is_allowed());
    encode(Frame::close(code.map(|code| CloseFrame { code, reason: reason.as_str().into() })))
}

pub(super) fn encode(frame: Frame) -> Bytes {
    let mut bytes = Vec::with_capacity(frame.len());
    frame.format(&mut bytes).expect("a vector takes any bytes");
    bytes.into()
}
