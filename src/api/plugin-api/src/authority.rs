//! Replaces the `:authority` header in the HTTP/2 frames that a client sends.
//!
//! Most device plugins dial the kubelet's socket in a way that makes gRPC send its path as the authority. Go's server accepts
//! that, but `h2` resets the stream.
//!
//! The value is replaced in the HPACK block (RFC 7541) without decoding it. The replacement is never longer than the original,
//! so the server's dynamic table keeps every entry of the client's, at the same index.

use std::io::{self, Cursor};

use bytes::{BufMut, Bytes, BytesMut};
use futures::TryStreamExt;
use tokio::io::AsyncRead;
use tokio_util::{
    codec::{Decoder, FramedRead},
    io::StreamReader,
};

const PREFACE_LEN: usize = 24;
const FRAME_HEADER_LEN: usize = 9;
/// The server does not raise the initial `SETTINGS_MAX_FRAME_SIZE`.
const PAYLOAD_LEN_MAX: usize = 16_384;
const TYPE_HEADERS: u8 = 0x1;
const FLAG_PADDED: u8 = 0x8;
const FLAG_PRIORITY: u8 = 0x20;
const PRIORITY_LEN: usize = 5;

/// The index of `:authority` in the static table.
const AUTHORITY_INDEX: usize = 1;
/// The string literal `_`.
const REPLACEMENT: &[u8] = b"\x01_";

/// Wraps the server's side of a new connection.
pub(crate) fn replace(reader: impl AsyncRead + Unpin) -> impl AsyncRead + Unpin {
    StreamReader::new(FramedRead::new(reader, Frames::default()).map_ok(Cursor::new))
}

/// Yields the connection preface and then each frame.
#[derive(Default)]
struct Frames {
    is_past_preface: bool,
}

impl Decoder for Frames {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
        if !self.is_past_preface {
            self.is_past_preface = buffer.len() >= PREFACE_LEN;
            return Ok(self.is_past_preface.then(|| buffer.split_to(PREFACE_LEN).freeze()));
        }

        let [high, middle, low, kind, flags, ..] = buffer[..] else { return Ok(None) };
        let payload_len = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        if payload_len > PAYLOAD_LEN_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the HTTP/2 frame is too large"));
        }
        if buffer.len() < FRAME_HEADER_LEN + payload_len {
            return Ok(None);
        }

        let frame = buffer.split_to(FRAME_HEADER_LEN + payload_len).freeze();
        let replaced = if kind == TYPE_HEADERS { with_replacement(&frame, flags) } else { None };
        Ok(Some(replaced.unwrap_or(frame)))
    }
}

/// Returns `None` if the HEADERS frame has no literal authority. A malformed one is left for the server to reject.
fn with_replacement(frame: &[u8], flags: u8) -> Option<Bytes> {
    let mut rest = frame.get(FRAME_HEADER_LEN..)?;
    let padding = if flags & FLAG_PADDED == 0 { 0 } else { usize::from(*rest.split_off_first()?) };
    if flags & FLAG_PRIORITY != 0 {
        rest.split_off(..PRIORITY_LEN)?;
    }
    let block_end = frame.len().checked_sub(padding)?;
    let mut block = frame.get(frame.len() - rest.len()..block_end)?;

    skip_to_authority(&mut block)?;
    let before = &frame[3..block_end - block.len()];
    read_string(&mut block).filter(|value| !value.is_empty())?;
    let after = &frame[block_end - block.len()..];

    let payload_len = 3 + before.len() + REPLACEMENT.len() + after.len() - FRAME_HEADER_LEN;
    let mut replaced = BytesMut::with_capacity(frame.len());
    replaced.put_uint(payload_len as u64, 3);
    for part in [before, REPLACEMENT, after] {
        replaced.put_slice(part);
    }
    Some(replaced.freeze())
}

/// Advances `block` to the value of the first literal `:authority` field.
fn skip_to_authority(block: &mut &[u8]) -> Option<()> {
    loop {
        let (prefix_bits, is_literal) = match *block.first()? {
            // An indexed field.
            0x80.. => (7, false),
            // A literal that is added to the dynamic table.
            0x40.. => (6, true),
            // A change of the table's size.
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = read_integer(block, prefix_bits)?;
        if !is_literal {
            continue;
        }

        if index == AUTHORITY_INDEX || index == 0 && read_string(block)? == b":authority" {
            return Some(());
        }
        read_string(block)?;
    }
}

fn read_integer(block: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & mask;
    if value < mask {
        return Some(value);
    }

    // Three more bytes cover every length in a frame.
    for shift in [0, 7, 14] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Returns the string as it is encoded, which may be in Huffman code.
fn read_string<'a>(block: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = read_integer(block, 7)?;
    block.split_off(..len)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::AsyncWriteExt,
        net::{UnixListener, UnixStream},
        sync::mpsc,
    };

    use super::*;
    use crate::server;

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    /// `:method: POST`, `:scheme: http` and `:path: /`.
    const REQUEST_LINE: &[u8] = b"\x83\x86\x84";
    const END_STREAM_AND_HEADERS: u8 = 0x5;

    fn headers(stream: u8, flags: u8, payload: &[&[u8]]) -> Vec<u8> {
        let payload = payload.concat();
        let len = u8::try_from(payload.len()).expect("a short payload");
        [&[0, 0, len, TYPE_HEADERS, END_STREAM_AND_HEADERS | flags, 0, 0, 0, stream], &payload[..]].concat()
    }

    fn requests() -> Vec<u8> {
        let frames = [
            // grpc-go escapes the path, and adds it to the dynamic table before `x: first`.
            headers(1, 0, &[REQUEST_LINE, b"\x41\x11%2Fkubelet%2Fsock", b"\x40\x01x\x05first"]),
            headers(3, 0, &[REQUEST_LINE, b"\xbf\xbe"]),
            // The C core sends the name as a literal too.
            headers(5, 0, &[REQUEST_LINE, b"\x00\x0a:authority\x05/sock", b"\xbe"]),
            headers(
                7,
                FLAG_PADDED | FLAG_PRIORITY,
                &[b"\x02\0\0\0\0\x0f", REQUEST_LINE, b"\x01\x05/sock\xbe", b"\0\0"],
            ),
        ];
        [PREFACE, SETTINGS, &frames.concat()].concat()
    }

    #[tokio::test]
    async fn server_accepts_a_socket_path_as_the_authority() {
        let dir = tempfile::tempdir().expect("a directory");
        let socket = dir.path().join("kubelet.sock");
        let listener = UnixListener::bind(&socket).expect("a socket");
        let (sender, mut received) = mpsc::unbounded_channel();
        let serving = server::serve(&listener, move |call| {
            sender.send(call.headers()["x"].clone()).expect("the test is running");
            std::future::ready(server::unimplemented(&call))
        });

        let mut client = UnixStream::connect(&socket).await.expect("a connection");
        client.write_all(&requests()).await.expect("the socket has capacity");
        let receiving = async {
            for _ in 0..4 {
                assert_eq!(received.recv().await.expect("a call"), "first");
            }
        };
        tokio::select! {
            result = tokio::time::timeout(Duration::from_secs(30), receiving) => result.expect("no stream is reset"),
            never = serving => match never {},
        }
    }

    mod fuzz {
        use super::*;

        #[test]
        fn http2_frames() {
            fuzzer::Fuzzer::new("http2_frames", [requests()]).run(|input| {
                let mut frames = Frames::default();
                let mut buffer = BytesMut::from(input);
                let mut output = Vec::new();
                while let Some(frame) = frames.decode(&mut buffer).map_err(|error| error.to_string())? {
                    output.push(frame);
                }

                for frame in output.iter().skip(1) {
                    let declared = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize;
                    assert_eq!(frame.len(), FRAME_HEADER_LEN + declared);
                }
                assert!(output.concat().len() + buffer.len() <= input.len());
                Ok(())
            });
        }
    }
}
