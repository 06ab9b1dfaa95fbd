//! Message framing on a tunnel stream, in the Capsule Protocol of RFC 9297: a type, a length and a value, where the first two are
//! QUIC variable-length integers.

use std::io;

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

const DATAGRAM: u64 = 0;
/// One of the types that the RFC reserves for receivers to ignore.
const KEEPALIVE: u64 = 0x17;
/// Private to Coracle.
const CALLBACK: u64 = 0x2c0_0001;
const SLOW_KEEPALIVE: u64 = 0x2c0_0002;
/// The context ID that precedes a plain UDP payload (RFC 9298) or IP packet (RFC 9484).
const PLAIN_CONTEXT: u64 = 0;

/// The maximum size of a UDP payload or an IP packet.
pub const DATAGRAM_BYTES_MAX: usize = 65_535;
/// Allows for the longest encoding of the context ID.
const VALUE_BYTES_MAX: usize = DATAGRAM_BYTES_MAX + 8;
const READ_BYTES: usize = 8 << 10;

/// A message on a tunnel stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capsule<'a> {
    /// A UDP payload or an IP packet.
    Datagram(&'a [u8]),
    /// Shows that the sender is alive. Capsules of unknown types decode as this.
    Keepalive,
    /// A keepalive that offers or accepts a longer interval, for a metered link.
    SlowKeepalive,
    /// A relay's request for a new connection that presents this ID.
    Callback(u64),
}

impl<'a> Capsule<'a> {
    pub fn encode(self, buffer: &mut BytesMut) {
        let mut header = |kind, length: usize| {
            put_varint(buffer, kind);
            put_varint(buffer, length as u64);
        };

        match self {
            Self::Datagram(payload) => {
                header(DATAGRAM, 1 + payload.len());
                put_varint(buffer, PLAIN_CONTEXT);
                buffer.put_slice(payload);
            }
            Self::Keepalive => header(KEEPALIVE, 0),
            Self::SlowKeepalive => header(SLOW_KEEPALIVE, 0),
            Self::Callback(id) => {
                header(CALLBACK, size_of::<u64>());
                buffer.put_u64(id);
            }
        }
    }

    /// Removes the first capsule from `input`. Returns `None`, and leaves `input` unchanged, if the capsule is incomplete.
    fn decode(input: &mut &'a [u8]) -> Result<Option<Self>, DecodeError> {
        let mut rest = *input;
        let Some(kind) = take_varint(&mut rest) else { return Ok(None) };
        let Some(length) = take_varint(&mut rest) else { return Ok(None) };
        if length > VALUE_BYTES_MAX as u64 {
            return Err(DecodeError::TooLong(length));
        }
        let Some((mut value, rest)) = rest.split_at_checked(length as usize) else { return Ok(None) };
        *input = rest;

        let malformed = DecodeError::Malformed(kind);
        Ok(Some(match kind {
            DATAGRAM => match take_varint(&mut value).ok_or(malformed)? {
                PLAIN_CONTEXT => Self::Datagram(value),
                _ => Self::Keepalive,
            },
            CALLBACK => Self::Callback(u64::from_be_bytes(value.try_into().map_err(|_| malformed)?)),
            SLOW_KEEPALIVE => Self::SlowKeepalive,
            _ => Self::Keepalive,
        }))
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum DecodeError {
    #[error("a capsule of {0} bytes exceeds the limit of {VALUE_BYTES_MAX}")]
    TooLong(u64),
    #[error("malformed capsule of type {0:#x}")]
    Malformed(u64),
}

/// Calls `receive` with each capsule until the stream ends.
pub async fn read_all(mut stream: impl AsyncRead + Unpin, mut receive: impl FnMut(Capsule<'_>)) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(READ_BYTES);
        if stream.read_buf(&mut buffer).await? == 0 {
            return if buffer.is_empty() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
        }

        let mut rest = &buffer[..];
        while let Some(capsule) = Capsule::decode(&mut rest).map_err(io::Error::other)? {
            receive(capsule);
        }
        buffer.advance(buffer.len() - rest.len());
    }
}

/// `value` must be below 2^62. The top two bits of the encoding give its length.
fn put_varint(buffer: &mut BytesMut, value: u64) {
    match value {
        0..0x40 => buffer.put_uint(value, 1),
        0x40..0x4000 => buffer.put_uint(value | 1 << 14, 2),
        0x4000..0x4000_0000 => buffer.put_uint(value | 2 << 30, 4),
        _ => buffer.put_u64(value | 3 << 62),
    }
}

fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let first = *input.first()?;
    let (encoded, rest) = input.split_at_checked(1 << (first >> 6))?;
    *input = rest;
    Some(encoded[1..].iter().fold(u64::from(first & 0x3f), |value, byte| value << 8 | u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use futures::{executor::block_on, stream};
    use proptest::{prelude::*, test_runner::RngSeed};
    use tokio_util::io::StreamReader;

    use super::*;

    /// Reads `bytes` in chunks, and encodes the capsules again.
    fn reencode(bytes: &[u8], chunk_bytes: usize) -> io::Result<Vec<BytesMut>> {
        let chunks = StreamReader::new(stream::iter(bytes.chunks(chunk_bytes).map(io::Result::Ok)));
        let mut capsules = Vec::new();
        block_on(read_all(chunks, |capsule| capsules.push(encoded(capsule))))?;
        Ok(capsules)
    }

    fn encoded(capsule: Capsule<'_>) -> BytesMut {
        let mut buffer = BytesMut::new();
        capsule.encode(&mut buffer);
        buffer
    }

    #[test]
    fn wire_format_is_stable() {
        assert_eq!(encoded(Capsule::Datagram(b"hi")), b"\x00\x03\x00hi"[..]);
        assert_eq!(encoded(Capsule::Datagram(&[7; 300]))[..5], *b"\x00\x41\x2d\x00\x07");
        assert_eq!(encoded(Capsule::Keepalive), b"\x17\x00"[..]);
        assert_eq!(encoded(Capsule::SlowKeepalive), b"\x82\xc0\x00\x02\x00"[..]);
        assert_eq!(encoded(Capsule::Callback(5)), b"\x82\xc0\x00\x01\x08\0\0\0\0\0\0\0\x05"[..]);
    }

    #[test]
    fn unknown_types_and_contexts_are_skipped() {
        let capsules = reencode(b"\x21\x02ab\x00\x02\x02x\x00\x02\x00y", 1).expect("valid capsules");

        assert_eq!(capsules, [Capsule::Keepalive, Capsule::Keepalive, Capsule::Datagram(b"y")].map(encoded));
    }

    #[test]
    fn oversized_capsule_is_rejected_from_its_header() {
        assert_eq!(Capsule::decode(&mut &b"\x00\x80\x10\x00\x00"[..]), Err(DecodeError::TooLong(1 << 20)));
    }

    #[test]
    fn malformed_and_truncated_capsules_are_errors() {
        for bytes in [&b"\x00\x00"[..], b"\x82\xc0\x00\x01\x01x", b"\x00\x05\x00abc"] {
            assert!(reencode(bytes, 2).is_err(), "{bytes:?}");
        }
    }

    fn capsule() -> impl Strategy<Value = BytesMut> {
        let length = prop_oneof![0..100_usize, 16_380..16_390_usize, Just(DATAGRAM_BYTES_MAX)];
        prop_oneof![
            (length, any::<u8>()).prop_map(|(length, byte)| encoded(Capsule::Datagram(&vec![byte; length]))),
            any::<u64>().prop_map(|id| encoded(Capsule::Callback(id))),
            Just(encoded(Capsule::Keepalive)),
            Just(encoded(Capsule::SlowKeepalive)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(2), ..ProptestConfig::default() })]

        #[test]
        fn varints_round_trip(value in (any::<u64>(), 2..64_u32).prop_map(|(bits, shift)| bits >> shift)) {
            let mut buffer = BytesMut::new();
            put_varint(&mut buffer, value);

            let mut input = &buffer[..];
            prop_assert_eq!(take_varint(&mut input), Some(value));
            prop_assert!(input.is_empty());
        }

        #[test]
        fn capsules_survive_any_chunking(capsules in prop::collection::vec(capsule(), 0..8), chunk in 3..3000_usize) {
            prop_assert_eq!(reencode(&capsules.concat(), chunk)?, capsules);
        }

        #[test]
        fn result_for_arbitrary_bytes_is_independent_of_chunking(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(reencode(&bytes, 1).ok(), reencode(&bytes, 200).ok());
        }
    }
}
