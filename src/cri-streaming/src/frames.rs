//! A codec for the subset of SPDY/3.1 frames that Kubernetes uses.
//!
//! There is no flow control, because Kubernetes' implementation neither tracks nor requires windows. Frames that do not
//! affect stream data, such as SETTINGS and WINDOW_UPDATE, are skipped.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio_util::codec::{Decoder, Encoder};

use crate::{
    headers::{self, HeaderError, Headers},
    mux::CHUNK_BYTES_MAX,
};

const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const HEADERS: u16 = 8;

const CONTROL: u8 = 0x80;
const VERSION: u8 = 3;
const FLAG_FIN: u8 = 1;
const HEADER_BYTES: usize = 8;
/// Maximum control frame size, well above anything that Kubernetes sends.
const CONTROL_BYTES_MAX: usize = 16 * 1024;
/// Stream IDs are 31 bits.
const STREAM_ID_MASK: u32 = 0x7fff_ffff;

/// A SPDY frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// SYN_STREAM: opens a stream.
    Open {
        /// The stream ID. Clients use odd IDs.
        stream: u32,
        /// The headers, which identify the stream's purpose.
        headers: Headers,
        /// FLAG_FIN: the opener will send no data.
        last: bool,
    },
    /// SYN_REPLY: accepts a stream.
    Reply {
        /// The stream ID.
        stream: u32,
    },
    /// Stream data. The decoder may split a long frame into several of these.
    Data {
        /// The stream ID.
        stream: u32,
        /// The payload.
        bytes: Bytes,
        /// FLAG_FIN: the sender half-closes the stream.
        last: bool,
    },
    /// RST_STREAM: aborts a stream in both directions.
    Reset {
        /// The stream ID.
        stream: u32,
    },
    /// PING, which the receiver echoes.
    Ping(u32),
    /// GOAWAY: the sender accepts no more streams.
    GoAway,
}

/// A framing or transport error.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The peer uses another protocol or SPDY version.
    #[error("not a SPDY/3 frame")]
    Version,
    /// A frame exceeds the size limit.
    #[error("frame of {0} bytes is too large")]
    TooLarge(usize),
    /// A frame ends before its required fields.
    #[error("truncated frame")]
    TooShort,
    /// A header block could not be decoded.
    #[error(transparent)]
    Headers(#[from] HeaderError),
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Encodes and decodes the frames of one connection.
#[derive(Debug, Default)]
pub struct FrameCodec {
    reader: headers::Reader,
    writer: headers::Writer,
    /// The data frame that is partly decoded.
    data: Option<PartialData>,
}

#[derive(Debug)]
struct PartialData {
    stream: u32,
    remaining: usize,
    last: bool,
}

impl Decoder for FrameCodec {
    type Item = Frame;
    type Error = FrameError;

    fn decode(&mut self, source: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        loop {
            if let Some(data) = &mut self.data {
                if source.is_empty() && data.remaining > 0 {
                    return Ok(None);
                }
                let bytes = source.split_to(source.len().min(data.remaining).min(CHUNK_BYTES_MAX)).freeze();
                data.remaining -= bytes.len();
                let (stream, last) = (data.stream, data.last && data.remaining == 0);
                if data.remaining == 0 {
                    self.data = None;
                }
                return Ok(Some(Frame::Data { stream, bytes, last }));
            }

            let Some(head) = source.get(..HEADER_BYTES) else { return Ok(None) };
            let length = usize::from(head[5]) << 16 | usize::from(head[6]) << 8 | usize::from(head[7]);
            let last = head[4] & FLAG_FIN != 0;
            if head[0] & CONTROL == 0 {
                let stream = source.get_u32();
                source.advance(HEADER_BYTES - 4);
                self.data = Some(PartialData { stream, remaining: length, last });
                continue;
            }

            let (version, kind) = ([head[0] & !CONTROL, head[1]], u16::from_be_bytes([head[2], head[3]]));
            if version != [0, VERSION] {
                return Err(FrameError::Version);
            }
            if length > CONTROL_BYTES_MAX {
                return Err(FrameError::TooLarge(length));
            }
            if source.len() < HEADER_BYTES + length {
                return Ok(None);
            }

            source.advance(HEADER_BYTES);
            if let Some(frame) = self.decode_control(kind, last, source.split_to(length))? {
                return Ok(Some(frame));
            }
        }
    }
}

impl FrameCodec {
    fn decode_control(&mut self, kind: u16, last: bool, mut body: BytesMut) -> Result<Option<Frame>, FrameError> {
        let mut number = || body.try_get_u32().map(|number| number & STREAM_ID_MASK).map_err(|_| FrameError::TooShort);
        Ok(match kind {
            SYN_STREAM => {
                let stream = number()?;
                // Skip the associated stream ID, priority and credential slot.
                let block = body.get(6..).ok_or(FrameError::TooShort)?;
                Some(Frame::Open { stream, headers: self.reader.read(block)?, last })
            }
            SYN_REPLY | HEADERS => {
                let stream = number()?;
                // The headers are unused, but later blocks depend on the zlib state.
                self.reader.read(&body)?;
                (kind == SYN_REPLY).then_some(Frame::Reply { stream })
            }
            RST_STREAM => Some(Frame::Reset { stream: number()? }),
            PING => Some(Frame::Ping(number()?)),
            GOAWAY => Some(Frame::GoAway),
            _unused => None,
        })
    }
}

impl Encoder<Frame> for FrameCodec {
    type Error = FrameError;

    fn encode(&mut self, frame: Frame, out: &mut BytesMut) -> Result<(), FrameError> {
        /// The RST_STREAM status code for a stream that is no longer needed.
        const CANCEL: u32 = 5;

        let mut body = BytesMut::new();
        let (kind, last) = match frame {
            Frame::Data { stream, bytes, last } => {
                out.reserve(HEADER_BYTES + bytes.len());
                out.put_u32(stream);
                put_length(out, last, bytes.len())?;
                out.put_slice(&bytes);
                return Ok(());
            }
            Frame::Open { stream, headers, last } => {
                body.put_u32(stream);
                body.put_slice(&[0; 6]);
                self.writer.write(&headers, &mut body);
                (SYN_STREAM, last)
            }
            Frame::Reply { stream } => {
                body.put_u32(stream);
                self.writer.write(&Headers::default(), &mut body);
                (SYN_REPLY, false)
            }
            Frame::Reset { stream } => {
                body.put_u32(stream);
                body.put_u32(CANCEL);
                (RST_STREAM, false)
            }
            Frame::Ping(number) => {
                body.put_u32(number);
                (PING, false)
            }
            Frame::GoAway => {
                body.put_u64(0);
                (GOAWAY, false)
            }
        };

        out.put_slice(&[CONTROL, VERSION]);
        out.put_u16(kind);
        put_length(out, last, body.len())?;
        out.put_slice(&body);
        Ok(())
    }
}

fn put_length(out: &mut BytesMut, last: bool, length: usize) -> Result<(), FrameError> {
    let number = u32::try_from(length).ok().filter(|number| *number < 1 << 24).ok_or(FrameError::TooLarge(length))?;
    out.put_u32(number | u32::from(if last { FLAG_FIN } else { 0 }) << 24);
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame() -> impl Strategy<Value = Frame> {
        let stream = 1..STREAM_ID_MASK;
        let headers = proptest::collection::vec(("[a-z]{1,12}", "[ -~]{0,40}"), 0..5).prop_map(Headers);
        prop_oneof![
            (stream.clone(), headers, any::<bool>()).prop_map(|(stream, headers, last)| Frame::Open {
                stream,
                headers,
                last
            }),
            stream.clone().prop_map(|stream| Frame::Reply { stream }),
            (stream.clone(), proptest::collection::vec(any::<u8>(), 0..200), any::<bool>())
                .prop_map(|(stream, bytes, last)| Frame::Data { stream, bytes: bytes.into(), last }),
            stream.prop_map(|stream| Frame::Reset { stream }),
            (0..STREAM_ID_MASK).prop_map(Frame::Ping),
            Just(Frame::GoAway),
        ]
    }

    /// Reassembles data frames that the decoder split, using the lengths in `sent`.
    fn reassemble(frames: Vec<Frame>, sent: &[Frame]) -> Vec<Frame> {
        let mut whole: Vec<Frame> = Vec::new();
        let mut lengths = sent.iter();
        let mut missing = 0;
        for frame in frames {
            match (&mut whole.last_mut(), &frame) {
                (Some(Frame::Data { bytes, last, .. }), Frame::Data { bytes: more, last: now, .. }) if missing > 0 => {
                    *bytes = [bytes.as_ref(), more].concat().into();
                    *last = *now;
                    missing -= more.len();
                }
                _ => {
                    missing = match (lengths.next(), &frame) {
                        (Some(Frame::Data { bytes: all, .. }), Frame::Data { bytes, .. }) => all.len() - bytes.len(),
                        _ => 0,
                    };
                    whole.push(frame);
                }
            }
        }

        whole
    }

    proptest! {
        #[test]
        fn frames_round_trip_across_arbitrary_read_boundaries(
            sent in proptest::collection::vec(frame(), 1..8),
            cuts in proptest::collection::vec(1..64_usize, 1..16),
        ) {
            let (mut writer, mut wire) = (FrameCodec::default(), BytesMut::new());
            for frame in &sent {
                writer.encode(frame.clone(), &mut wire).expect("encoding succeeds");
            }

            let (mut reader, mut arrived, mut frames) = (FrameCodec::default(), BytesMut::new(), Vec::new());
            let mut cuts = cuts.iter().cycle();
            while !wire.is_empty() {
                let cut = (*cuts.next().expect("cycle is infinite")).min(wire.len());
                arrived.extend_from_slice(&wire.split_to(cut));
                while let Some(frame) = reader.decode(&mut arrived).expect("frames") {
                    frames.push(frame);
                }
            }

            prop_assert!(arrived.is_empty());
            prop_assert_eq!(reassemble(frames, &sent), sent);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let (mut reader, mut wire) = (FrameCodec::default(), BytesMut::from(bytes.as_slice()));
            while let Ok(Some(_)) = reader.decode(&mut wire) {}
        }
    }

    #[test]
    fn unused_frames_are_skipped_and_invalid_frames_rejected() {
        let decode = |bytes: &[u8]| FrameCodec::default().decode(&mut BytesMut::from(bytes));
        // SETTINGS, WINDOW_UPDATE, PING.
        let wire = [
            [0x80, 3, 0, 4, 0, 0, 0, 4, 0, 0, 0, 0].as_slice(),
            &[0x80, 3, 0, 9, 0, 0, 0, 8, 0, 0, 0, 1, 0, 0, 0, 9],
            &[0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 7],
        ]
        .concat();
        assert_eq!(decode(&wire).expect("a frame"), Some(Frame::Ping(7)));
        assert!(matches!(decode(&[0x80, 2, 0, 6, 0, 0, 0, 4]), Err(FrameError::Version)));
        assert!(matches!(decode(&[0x80, 3, 0, 1, 0, 0xff, 0, 0]), Err(FrameError::TooLarge(_))));
        assert!(matches!(decode(&[0x80, 3, 0, 6, 0, 0, 0, 2, 0, 0]), Err(FrameError::TooShort)));
    }
}
