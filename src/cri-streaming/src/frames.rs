//! SPDY/3.1 as Kubernetes uses it: frames of streams that one side opens and both write to.
//!
//! There is no flow control: Kubernetes' own side neither keeps windows nor asks for them. Frames that say nothing about a
//! stream's bytes are read and dropped.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio_util::codec::{Decoder, Encoder};

use crate::{
    headers::{self, HeaderError, Headers},
    pipes::PIECE_BYTES_MAX,
};

const OPEN: u16 = 1;
const REPLY: u16 = 2;
const RESET: u16 = 3;
const PING: u16 = 6;
const GO_AWAY: u16 = 7;
const HEADERS: u16 = 8;

const CONTROL: u8 = 0x80;
const VERSION: u8 = 3;
const LAST: u8 = 1;
const HEAD_BYTES: usize = 8;
/// No control frame that is meant here has more.
const CONTROL_BYTES_MAX: usize = 16 * 1024;
/// Numbers have one bit less than their room.
const NUMBER: u32 = 0x7fff_ffff;

/// What is said about a stream, or the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// A stream is opened.
    Open {
        /// Its number: odd ones are the client's.
        stream: u32,
        /// What it is for.
        headers: Headers,
        /// Whether who opens it says nothing in it.
        last: bool,
    },
    /// An opened stream is taken.
    Reply {
        /// Its number.
        stream: u32,
    },
    /// Bytes in a stream. A frame that is long comes in several of these.
    Data {
        /// Its number.
        stream: u32,
        /// The bytes.
        bytes: Bytes,
        /// Whether no more come.
        last: bool,
    },
    /// A stream ends at once, in both directions.
    Reset {
        /// Its number.
        stream: u32,
    },
    /// To be sent back as it is by who did not begin it.
    Ping(u32),
    /// No more streams are taken.
    GoAway,
}

/// Bytes that are no frames.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// Another protocol, or another version of it.
    #[error("this is not SPDY/3")]
    Version,
    /// A frame that is larger than any that is meant here.
    #[error("a frame of {0} bytes is too large")]
    TooLarge(usize),
    /// A frame that ends before its fields do.
    #[error("a frame is too short")]
    TooShort,
    /// The headers of a stream.
    #[error(transparent)]
    Headers(#[from] HeaderError),
    /// The connection broke.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Reads and writes the frames of one connection.
#[derive(Debug, Default)]
pub struct Frames {
    reader: headers::Reader,
    writer: headers::Writer,
    /// The data frame that is being read.
    data: Option<Data>,
}

#[derive(Debug)]
struct Data {
    stream: u32,
    left: usize,
    last: bool,
}

impl Decoder for Frames {
    type Item = Frame;
    type Error = FrameError;

    fn decode(&mut self, source: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        loop {
            if let Some(data) = &mut self.data {
                if source.is_empty() && data.left > 0 {
                    return Ok(None);
                }
                let bytes = source.split_to(source.len().min(data.left).min(PIECE_BYTES_MAX)).freeze();
                data.left -= bytes.len();
                let (stream, last) = (data.stream, data.last && data.left == 0);
                if data.left == 0 {
                    self.data = None;
                }
                return Ok(Some(Frame::Data { stream, bytes, last }));
            }
            let Some(head) = source.get(..HEAD_BYTES) else { return Ok(None) };
            let length = usize::from(head[5]) << 16 | usize::from(head[6]) << 8 | usize::from(head[7]);
            let last = head[4] & LAST != 0;
            if head[0] & CONTROL == 0 {
                let stream = source.get_u32();
                source.advance(HEAD_BYTES - 4);
                self.data = Some(Data { stream, left: length, last });
                continue;
            }
            let (version, kind) = ([head[0] & !CONTROL, head[1]], u16::from_be_bytes([head[2], head[3]]));
            if version != [0, VERSION] {
                return Err(FrameError::Version);
            }
            if length > CONTROL_BYTES_MAX {
                return Err(FrameError::TooLarge(length));
            }
            if source.len() < HEAD_BYTES + length {
                return Ok(None);
            }
            source.advance(HEAD_BYTES);
            if let Some(frame) = self.control(kind, last, source.split_to(length))? {
                return Ok(Some(frame));
            }
        }
    }
}

impl Frames {
    fn control(&mut self, kind: u16, last: bool, mut body: BytesMut) -> Result<Option<Frame>, FrameError> {
        let mut number = || body.try_get_u32().map(|number| number & NUMBER).map_err(|_| FrameError::TooShort);
        Ok(match kind {
            OPEN => {
                let stream = number()?;
                // A stream that it belongs to, its priority and a certificate's place: none is of use.
                let block = body.get(6..).ok_or(FrameError::TooShort)?;
                Some(Frame::Open { stream, headers: self.reader.read(block)?, last })
            }
            REPLY | HEADERS => {
                let stream = number()?;
                // Later headers can only be read by who has read these.
                self.reader.read(&body)?;
                (kind == REPLY).then_some(Frame::Reply { stream })
            }
            RESET => Some(Frame::Reset { stream: number()? }),
            PING => Some(Frame::Ping(number()?)),
            GO_AWAY => Some(Frame::GoAway),
            _of_no_use => None,
        })
    }
}

impl Encoder<Frame> for Frames {
    type Error = FrameError;

    fn encode(&mut self, frame: Frame, out: &mut BytesMut) -> Result<(), FrameError> {
        /// As clients say it who do not care.
        const CANCEL: u32 = 5;
        let mut body = BytesMut::new();
        let (kind, last) = match frame {
            Frame::Data { stream, bytes, last } => {
                out.reserve(HEAD_BYTES + bytes.len());
                out.put_u32(stream);
                put_length(out, last, bytes.len())?;
                out.put_slice(&bytes);
                return Ok(());
            }
            Frame::Open { stream, headers, last } => {
                body.put_u32(stream);
                body.put_slice(&[0; 6]);
                self.writer.write(&headers, &mut body);
                (OPEN, last)
            }
            Frame::Reply { stream } => {
                body.put_u32(stream);
                self.writer.write(&Headers::default(), &mut body);
                (REPLY, false)
            }
            Frame::Reset { stream } => {
                body.put_u32(stream);
                body.put_u32(CANCEL);
                (RESET, false)
            }
            Frame::Ping(number) => {
                body.put_u32(number);
                (PING, false)
            }
            Frame::GoAway => {
                body.put_u64(0);
                (GO_AWAY, false)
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
    out.put_u32(number | u32::from(if last { LAST } else { 0 }) << 24);
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame() -> impl Strategy<Value = Frame> {
        let stream = 1..NUMBER;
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
            (0..NUMBER).prop_map(Frame::Ping),
            Just(Frame::GoAway),
        ]
    }

    /// Frames of data that came in pieces as they were sent.
    fn joined(frames: Vec<Frame>, sent: &[Frame]) -> Vec<Frame> {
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
        fn frames_survive_the_line_however_it_cuts_them(
            sent in proptest::collection::vec(frame(), 1..8),
            cuts in proptest::collection::vec(1..64_usize, 1..16),
        ) {
            let (mut writer, mut line) = (Frames::default(), BytesMut::new());
            for frame in &sent {
                writer.encode(frame.clone(), &mut line).expect("encoded");
            }
            let (mut reader, mut arrived, mut frames) = (Frames::default(), BytesMut::new(), Vec::new());
            let mut cuts = cuts.iter().cycle();
            while !line.is_empty() {
                let cut = (*cuts.next().expect("a cycle has no end")).min(line.len());
                arrived.extend_from_slice(&line.split_to(cut));
                while let Some(frame) = reader.decode(&mut arrived).expect("frames") {
                    frames.push(frame);
                }
            }
            prop_assert!(arrived.is_empty());
            prop_assert_eq!(joined(frames, &sent), sent);
        }

        #[test]
        fn no_bytes_are_worse_than_refused(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let (mut reader, mut line) = (Frames::default(), BytesMut::from(bytes.as_slice()));
            while let Ok(Some(_)) = reader.decode(&mut line) {}
        }
    }

    #[test]
    fn frames_of_no_use_are_passed_over_and_wrong_ones_refused() {
        let decode = |bytes: &[u8]| Frames::default().decode(&mut BytesMut::from(bytes));
        // Settings, then a window, then a ping.
        let line = [
            [0x80, 3, 0, 4, 0, 0, 0, 4, 0, 0, 0, 0].as_slice(),
            &[0x80, 3, 0, 9, 0, 0, 0, 8, 0, 0, 0, 1, 0, 0, 0, 9],
            &[0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 7],
        ]
        .concat();
        assert_eq!(decode(&line).expect("a frame"), Some(Frame::Ping(7)));
        assert!(matches!(decode(&[0x80, 2, 0, 6, 0, 0, 0, 4]), Err(FrameError::Version)));
        assert!(matches!(decode(&[0x80, 3, 0, 1, 0, 0xff, 0, 0]), Err(FrameError::TooLarge(_))));
        assert!(matches!(decode(&[0x80, 3, 0, 6, 0, 0, 0, 2, 0, 0]), Err(FrameError::TooShort)));
    }
}
