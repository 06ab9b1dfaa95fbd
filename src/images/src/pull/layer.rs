//! Streams a layer from the registry straight to the unpacker. The blob itself is never written to disk.

use std::io::{self, Read};

use bytes::Bytes;
use tokio::sync::mpsc;

use super::Pull;
use crate::{
    ImageError,
    manifest::Descriptor,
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
    /// Sends a layer's bytes to `sink` until the receiver is dropped. An interrupted download is resumed as long as
    /// each attempt makes progress, so a large layer eventually arrives over an unreliable connection.
    async fn feed(&self, layer: &Descriptor, sink: mpsc::Sender<Bytes>) -> Result<(), ImageError> {
        let mut sent = 0;
        loop {
            let before = sent;
            let outcome = self.send(layer, &mut sent, &sink).await;
            // Once all bytes have arrived, the digest check decides.
            if sent >= layer.size || sink.is_closed() {
                return Ok(());
            }
            if sent == before {
                outcome?;
                let message = format!("layer {} ends after {sent} of {} bytes", layer.digest, layer.size);
                return Err(self.registry_error(message));
            }
            tracing::debug!(layer = layer.digest, sent, "layer download was interrupted; resuming");
        }
    }

    /// Sends a layer's bytes from offset `sent` onwards.
    async fn send(&self, layer: &Descriptor, sent: &mut u64, sink: &mpsc::Sender<Bytes>) -> Result<(), ImageError> {
        // The descriptor's `urls` are ignored: only the requested registry is contacted.
        let (start, mut stream) = self.with_timeout(self.client.blob(&layer.digest, *sent)).await?;
        // If the registry ignored the range, skip what was already sent.
        let mut to_skip = *sent - start;

        while let Some(mut chunk) = self.next_chunk(&mut stream).await? {
            let skipped = chunk.len().min(usize::try_from(to_skip).unwrap_or(usize::MAX));
            to_skip -= skipped as u64;
            let chunk = chunk.split_off(skipped);
            *sent += chunk.len() as u64;
            self.progress.receive(chunk.len() as u64);
            if !chunk.is_empty() && sink.send(chunk).await.is_err() {
                break;
            }
        }

        Ok(())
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
