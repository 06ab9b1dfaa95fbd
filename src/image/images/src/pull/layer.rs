//! Streams a layer from the registry straight to the unpacker. The blob itself is not stored.

use std::io::{self, Read};

use bytes::Bytes;
use oci::Descriptor;
use tokio::sync::mpsc;

use super::{Pull, download::Download};
use crate::{
    ImageError,
    store::{LayerFeed, LayerSource},
};

/// Maximum chunks queued for the unpacker. A chunk is one network read, typically tens of kilobytes.
const QUEUED_CHUNKS_MAX: usize = 64;

impl LayerSource for Pull<'_> {
    fn open_layer<'a>(&'a self, layer: &'a Descriptor) -> Result<LayerFeed<'a>, ImageError> {
        let (sink, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
        Ok((Box::new(ChunkReader { chunks, chunk: Bytes::new() }), Box::pin(self.feed(layer, sink))))
    }

    fn expect(&self, bytes: u64) {
        self.progress.expect(bytes);
    }
}

impl Pull<'_> {
    /// Sends a layer's bytes to `sink` until the receiver is dropped.
    async fn feed(&self, layer: &Descriptor, sink: mpsc::Sender<Bytes>) -> Result<(), ImageError> {
        let mut download = Download::new(self, layer);
        loop {
            let chunk = match download.next().await {
                Ok(Some(chunk)) => chunk,
                // If the unpacker has failed, its error is the cause.
                Err(error) if !sink.is_closed() => return Err(error),
                _ => return Ok(()),
            };
            self.progress.receive(chunk.len() as u64);
            if sink.send(chunk).await.is_err() {
                return Ok(());
            }
        }
    }
}

/// A blocking reader over the downloaded chunks.
struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    chunk: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.chunks.blocking_recv() {
                Some(chunk) => self.chunk = chunk,
                None => return Ok(0),
            }
        }
        let part = self.chunk.split_to(self.chunk.len().min(buffer.len()));
        buffer[..part.len()].copy_from_slice(&part);
        Ok(part.len())
    }
}
