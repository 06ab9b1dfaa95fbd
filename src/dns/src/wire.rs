//! Message sizes and TCP framing.

use std::io;

use hickory_proto::op::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// The largest UDP message for a client without EDNS (RFC 1035).
pub const MIN_UDP_BYTES: u16 = 512;
/// The largest UDP message that is not fragmented on common paths.
pub const MAX_UDP_BYTES: u16 = 1232;

/// Encodes a response in at most `limit` bytes.
///
/// Additional records are dropped first. If that is not enough, the response is marked as truncated and has as many answers as fit,
/// because some clients, such as musl before 1.2.4, never retry over TCP.
pub fn encode(mut response: Message, limit: u16) -> Option<Vec<u8>> {
    // hickory itself truncates at 64 KiB, and then leaves out the EDNS record.
    let encode = |response: &Message| {
        let bytes = response.to_vec().ok().filter(|bytes| bytes.len() <= usize::from(limit))?;
        (is_truncated(&bytes) == response.metadata.truncation).then_some(bytes)
    };

    if let Some(bytes) = encode(&response) {
        return Some(bytes);
    }
    response.additionals.clear();
    if let Some(bytes) = encode(&response) {
        return Some(bytes);
    }

    response.metadata.truncation = true;
    response.authorities.clear();
    let answers = std::mem::take(&mut response.answers);
    let mut with_answers = |count: usize| {
        response.answers = answers[..count].to_vec();
        encode(&response)
    };
    let counts: Vec<usize> = (1..=answers.len()).collect();
    let fitting = counts.partition_point(|count| with_answers(*count).is_some());
    with_answers(fitting)
}

/// Reads the TC bit, which is valid even if the rest of the message was cut off.
pub fn is_truncated(message: &[u8]) -> bool {
    message.get(2).is_some_and(|flags| flags & 0b10 != 0)
}

pub async fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub async fn write_frame(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use hickory_proto::{
        op::{Edns, OpCode},
        rr::{Name, Record},
    };
    use proptest::prelude::*;

    use super::*;

    /// The size of an A record whose name is compressed.
    const RECORD_BYTES: usize = 16;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), cases: 64, ..Default::default() })]

        #[test]
        fn truncated_response_has_all_answers_that_fit(count in 0..100_u32, limit in MIN_UDP_BYTES..=MAX_UDP_BYTES, has_edns: bool) {
            let name = Name::from_ascii("web.example.").expect("a name");
            let record = |number| Record::from_rdata(name.clone(), 5, IpAddr::from(Ipv4Addr::from_bits(number)).into());
            let mut response = Message::response(1, OpCode::Query);
            response.answers = (0..count).map(record).collect();
            response.edns = has_edns.then(Edns::new);

            let bytes = encode(response.clone(), limit).expect("encode");
            let decoded = Message::from_vec(&bytes).expect("decode");

            prop_assert!(bytes.len() <= limit.into());
            prop_assert!(response.answers.starts_with(&decoded.answers));
            prop_assert_eq!(decoded.edns.is_some(), has_edns);
            prop_assert_eq!(decoded.metadata.truncation, decoded.answers.len() < response.answers.len());
            prop_assert!(!decoded.metadata.truncation || bytes.len() + RECORD_BYTES > limit.into());
        }
    }
}
