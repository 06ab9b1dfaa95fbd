//! Saves traffic on a metered link.
//!
//! The link belongs to the host, so one switch covers every watch and every [`pool`](crate::pool) of the process. Watches are long,
//! compressed and without bookmarks, and pools ping rarely. Older servers ignore the request for compression.

use std::{
    io::{self, Write},
    mem,
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use flate2::write::DeflateDecoder;
use kube::runtime::watcher::Config;

/// The API server's content coding for watches: an unterminated raw DEFLATE stream with a sync flush after each chunk.
pub(crate) const CONTENT_CODING: &str = "coracle-deflate";
/// The pool's pings detect a dead connection, so this only bounds how long a watch outlives its authorization.
const WATCH_TIMEOUT_SECONDS: u32 = 6 * 3600;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Marks the process's link as metered. Call it before the first connection.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// Whether [`enable`] has been called.
pub fn is_enabled() -> bool {
    IS_ENABLED.load(Ordering::Relaxed)
}

/// Makes an idle watch silent if the link is metered. Without bookmarks, it may have to list again when it resumes.
pub(crate) fn watch_config(config: Config) -> Config {
    if is_enabled() { config.disable_bookmarks().timeout(WATCH_TIMEOUT_SECONDS) } else { config }
}

/// Decodes [`CONTENT_CODING`]. It allocates its window with the first chunk.
#[derive(Default)]
pub(crate) struct Decoder(Option<Box<DeflateDecoder<Vec<u8>>>>);

impl Decoder {
    /// Returns all output that `chunk` completes.
    pub(crate) fn decode(&mut self, chunk: &[u8]) -> io::Result<Bytes> {
        let decoder = self.0.get_or_insert_with(|| Box::new(DeflateDecoder::new(Vec::new())));
        decoder.write_all(chunk)?;
        decoder.flush()?;
        Ok(mem::take(decoder.get_mut()).into())
    }
}

#[cfg(test)]
mod tests {
    use flate2::{Compression, write::DeflateEncoder};

    use super::*;

    #[test]
    fn each_event_is_decoded_at_once_however_its_frames_are_split() {
        for frame_bytes in [1, 7, 1 << 14] {
            let mut decoder = Decoder::default();
            for repeats in [1, 100_000, 3] {
                // The server may start a new encoder between any two events.
                let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
                for event in ["first ".repeat(repeats), "second".to_owned()] {
                    encoder.write_all(event.as_bytes()).unwrap();
                    encoder.flush().unwrap();
                    let encoded = mem::take(encoder.get_mut());

                    let frames = encoded.chunks(frame_bytes);
                    let decoded: Vec<u8> = frames.flat_map(|frame| decoder.decode(frame).unwrap()).collect();
                    assert!(decoded == event.as_bytes(), "frames of {frame_bytes} bytes, {repeats} repeats");
                }
            }
        }
    }

    #[test]
    fn invalid_stream_is_an_error() {
        assert!(Decoder::default().decode(&[0xff; 16]).is_err());
    }
}
