//! A stream of unknown length with a trailer. This is part of the snapshot format.
//!
//! ```text
//! (length, data)*   0   length, Outcome as JSON
//! ```
//!
//! Lengths are 4 bytes, big-endian.

use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};

const FRAME_BYTES_MAX: usize = 1 << 20;
const TRAILER_BYTES_MAX: u64 = 8 << 10;
/// Fits into a trailer even if JSON escapes every byte.
const CAUSE_BYTES_MAX: usize = 1 << 10;

/// The quality of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    /// No file changed while the volume was copied, apart from SQLite databases, which were copied between two transactions.
    Consistent,
    /// The archive is complete, but its files are from different moments.
    Changed,
    /// The archive is incomplete, for this reason.
    Failed(String),
}

/// Writes one frame for each write.
pub struct FrameWriter<W>(pub W);

impl<W: Write> FrameWriter<W> {
    /// Ends the stream.
    pub fn finish(mut self, mut outcome: Outcome) -> io::Result<()> {
        if let Outcome::Failed(cause) = &mut outcome {
            cause.truncate(cause.floor_char_boundary(CAUSE_BYTES_MAX));
        }
        self.write_frame(&[])?;
        self.write_frame(&serde_json::to_vec(&outcome)?)
    }

    fn write_frame(&mut self, data: &[u8]) -> io::Result<()> {
        self.0.write_all(&(data.len() as u32).to_be_bytes())?;
        self.0.write_all(data)
    }
}

impl<W: Write> Write for FrameWriter<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = data.len().min(FRAME_BYTES_MAX);
        if length > 0 {
            self.write_frame(&data[..length])?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Reads the data of one stream, and nothing beyond its trailer. A truncated stream is an error.
pub struct FrameReader<R> {
    input: R,
    /// The unread bytes of the current frame, or `None` after the last one.
    unread: Option<u64>,
}

impl<R: Read> FrameReader<R> {
    /// `input` must be at the start of a stream.
    pub fn new(input: R) -> Self {
        Self { input, unread: Some(0) }
    }

    /// Skips the remaining data, and returns the trailer.
    pub fn finish(mut self) -> io::Result<Outcome> {
        io::copy(&mut self, &mut io::sink())?;
        let length = self.read_length()?;
        Ok(serde_json::from_reader(self.input.take(length.min(TRAILER_BYTES_MAX)))?)
    }

    fn read_length(&mut self) -> io::Result<u64> {
        let mut length = [0; 4];
        self.input.read_exact(&mut length)?;
        Ok(u32::from_be_bytes(length).into())
    }
}

impl<R: Read> Read for FrameReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread == Some(0) {
            self.unread = Some(self.read_length()?).filter(|length| *length > 0);
        }
        let Some(unread) = &mut self.unread else { return Ok(0) };

        let count = buffer.len().min(*unread as usize);
        self.input.read_exact(&mut buffer[..count])?;
        *unread -= count as u64;
        Ok(count)
    }
}
