//! The fuzz target for SPDY frames and their header blocks.

use bytes::BytesMut;
use fuzzer::Fuzzer;
use tokio_util::codec::{Decoder, Encoder};

use crate::{
    frames::{Frame, FrameCodec},
    headers::Headers,
};

/// Returns the frames other than data, and the payloads joined, when the input arrives in chunks of `chunk_size`.
fn decode(input: &[u8], chunk_size: usize) -> Result<(Vec<Frame>, Vec<u8>), String> {
    let (mut codec, mut buffer) = (FrameCodec::default(), BytesMut::new());
    let (mut frames, mut payload) = (Vec::new(), Vec::new());
    for chunk in input.chunks(chunk_size) {
        buffer.extend_from_slice(chunk);
        while let Some(frame) = codec.decode(&mut buffer).map_err(|error| error.to_string())? {
            match frame {
                Frame::Data { bytes, .. } => payload.extend_from_slice(&bytes),
                other => frames.push(other),
            }
        }
    }
    Ok((frames, payload))
}

#[test]
fn spdy() {
    let open =
        |stream| Frame::Open { stream, headers: Headers(vec![("streamtype".into(), "stdin".into())]), last: false };
    let data = Frame::Data { stream: 1, bytes: "data".into(), last: true };
    let connections = [
        vec![open(1), data, open(3)],
        vec![Frame::Reply { stream: 1 }, Frame::Ping(7), Frame::Reset { stream: 1 }, Frame::GoAway],
    ];
    let seeds = connections.map(|frames| {
        let (mut codec, mut encoded) = (FrameCodec::default(), BytesMut::new());
        frames.into_iter().for_each(|frame| codec.encode(frame, &mut encoded).expect("a valid frame"));
        encoded
    });

    Fuzzer::new("spdy", seeds).run(|input| {
        let whole = decode(input, usize::MAX);
        assert_eq!(decode(input, 7), whole);
        whole.map(drop)
    });
}
