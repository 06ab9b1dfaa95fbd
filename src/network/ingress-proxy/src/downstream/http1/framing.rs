//! Finds the request lines in a client's input, without I/O.
//!
//! Taking a part of a body for a request line would corrupt the body and shift its end. So the framing headers are not interpreted
//! here: scanning stops at the end of each head, and resumes with the body length that hyper has derived from it. After input that
//! hyper rejects, the position is unknown and nothing is changed any more.

use super::target::{RawTarget, escape_request_line};
use crate::config::MAX_TARGET_BYTES;

/// The longest target, with room for the method and the version.
pub const MAX_REQUEST_LINE_BYTES: usize = MAX_TARGET_BYTES + 64;

/// The position after the input that has been passed to hyper.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    #[default]
    RequestLine,
    Headers(Line),
    /// Waiting for [`Framing::start_body`]. `passed` bytes of the body arrived with the head.
    HeadEnd {
        passed: u64,
    },
    Length(u64),
    Chunked(Chunk),
    Unknown,
}

/// The position in a header line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Line {
    Start,
    AfterLeadingCr,
    Middle,
}

/// The position in a chunked body. It agrees with hyper's decoder on every body that hyper accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chunk {
    Size(u64),
    Extension(u64),
    /// The remaining bytes, including the CRLF after the data.
    Data(u64),
    TrailerStart,
    Trailer,
    TrailerLf,
    LastLf,
}

/// The treatment of the input's first bytes.
pub enum Step {
    /// Pass this many to hyper unchanged.
    Pass(usize),
    /// Pass `line` instead of the first `length`.
    Replace { length: usize, line: Vec<u8>, target: RawTarget },
    /// Scan them again when the request line is complete.
    Incomplete,
}

impl Framing {
    /// Scans input that is not empty, at most to the end of the current request.
    pub fn advance(&mut self, input: &[u8]) -> Step {
        match *self {
            Self::RequestLine => self.request_line(input),
            Self::Headers(line) => Step::Pass(self.headers(line, input, 0)),
            Self::Length(remaining) => {
                let length = at_most(input, remaining);
                *self = Self::with_length(remaining - length as u64);
                Step::Pass(length)
            }
            Self::Chunked(chunk) => Step::Pass(self.chunks(chunk, input)),
            Self::HeadEnd { .. } | Self::Unknown => {
                *self = Self::Unknown;
                Step::Pass(input.len())
            }
        }
    }

    /// Continues after a head that hyper has accepted. A chunked body has no `length`.
    pub fn start_body(&mut self, length: Option<u64>) {
        *self = match (*self, length) {
            (Self::HeadEnd { passed }, Some(length)) if passed <= length => Self::with_length(length - passed),
            (Self::HeadEnd { passed: 0 }, None) => Self::Chunked(Chunk::Size(0)),
            _ => Self::Unknown,
        };
    }

    fn with_length(remaining: u64) -> Self {
        if remaining == 0 { Self::RequestLine } else { Self::Length(remaining) }
    }

    fn request_line(&mut self, input: &[u8]) -> Step {
        let empty_lines = input.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
        if empty_lines > 0 {
            return Step::Pass(empty_lines);
        }

        let line = match memchr::memchr(b'\n', input) {
            Some(end) if end > MAX_REQUEST_LINE_BYTES => return Step::Incomplete,
            Some(end) if has_http1_version(&input[..end]) => &input[..=end],
            None if input[0].is_ascii_graphic() => return Step::Incomplete,
            // Another protocol, such as HTTP/2 or TLS. hyper recognizes or rejects it.
            Some(_) | None => {
                *self = Self::Unknown;
                return Step::Pass(input.len());
            }
        };

        let length = line.len();
        match escape_request_line(line) {
            Some((line, target)) => {
                *self = Self::Headers(Line::Start);
                Step::Replace { length, line, target }
            }
            None => Step::Pass(self.headers(Line::Start, input, length)),
        }
    }

    fn headers(&mut self, mut line: Line, input: &[u8], mut position: usize) -> usize {
        while let Some(byte) = input.get(position) {
            (line, position) = match (line, byte) {
                (Line::Start | Line::AfterLeadingCr, b'\n') => return self.end_head(input, position + 1),
                (Line::Start, b'\r') => (Line::AfterLeadingCr, position + 1),
                _ => match memchr::memchr(b'\n', &input[position..]) {
                    Some(end) => (Line::Start, position + end + 1),
                    None => (Line::Middle, input.len()),
                },
            };
        }
        *self = Self::Headers(line);
        position
    }

    /// A body that arrives with its head is passed along with it, which saves a copy. [`Self::start_body`] verifies the guess.
    fn end_head(&mut self, input: &[u8], length: usize) -> usize {
        let (head, rest) = input.split_at(length);
        let passed = if rest.is_empty() { 0 } else { at_most(rest, guess_body_length(head).unwrap_or(0)) };
        *self = Self::HeadEnd { passed: passed as u64 };
        length + passed
    }

    fn chunks(&mut self, mut chunk: Chunk, input: &[u8]) -> usize {
        let mut position = 0;
        while let Some(&byte) = input.get(position) {
            let mut length = 1;
            chunk = match (chunk, byte) {
                (Chunk::Size(size), _) => match char::from(byte).to_digit(16) {
                    Some(digit) => Chunk::Size(size.saturating_mul(16).saturating_add(digit.into())),
                    None => Chunk::Extension(size),
                },
                (Chunk::Extension(0), b'\n') => Chunk::TrailerStart,
                (Chunk::Extension(size), b'\n') => Chunk::Data(size.saturating_add(2)),
                (Chunk::Extension(_), _) => chunk,
                (Chunk::Data(remaining), _) => {
                    length = at_most(&input[position..], remaining);
                    let remaining = remaining - length as u64;
                    if remaining == 0 { Chunk::Size(0) } else { Chunk::Data(remaining) }
                }
                (Chunk::TrailerStart, b'\r') => Chunk::LastLf,
                (Chunk::Trailer, b'\r') => Chunk::TrailerLf,
                (Chunk::TrailerStart | Chunk::Trailer, _) => Chunk::Trailer,
                (Chunk::TrailerLf, _) => Chunk::TrailerStart,
                (Chunk::LastLf, _) => {
                    *self = Self::RequestLine;
                    return position + 1;
                }
            };
            position += length;
        }
        *self = Self::Chunked(chunk);
        position
    }
}

fn has_http1_version(line: &[u8]) -> bool {
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    line.ends_with(b" HTTP/1.1") || line.ends_with(b" HTTP/1.0")
}

/// `head` may lack its beginning, so its first line is ignored.
fn guess_body_length(head: &[u8]) -> Option<u64> {
    const NAME: &[u8] = b"content-length:";
    let value = memchr::memchr_iter(b'\n', head).find_map(|end| {
        let (name, rest) = head[end + 1..].split_at_checked(NAME.len())?;
        name.eq_ignore_ascii_case(NAME).then_some(rest)
    })?;
    str::from_utf8(value[..memchr::memchr(b'\n', value)?].trim_ascii()).ok()?.parse().ok()
}

fn at_most(input: &[u8], limit: u64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX).min(input.len())
}
