//! Encodes a list one item at a time, as its client reads it. A response holds the cache's entries and one chunk.

use std::{sync::Arc, vec};

use apimachinery::status::Status;
use axum::{BoxError, body::Body};
use bytes::Bytes;
use http::StatusCode;
use serde::Serialize;
use serde_json::Value;

use super::{HandlerResult, Renderer, negotiate::Encoding, protobuf};
use crate::{cacher::Entry, flow_control::Streamed, respond};

const CHUNK_BYTES: usize = 64 << 10;

/// The fields of a list other than its items.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Head {
    pub kind: String,
    pub api_version: String,
    pub metadata: Value,
    /// Only a `Table` has these.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub column_definitions: Option<Value>,
}

/// Builds the response. It has a `Content-Length` only if it fits in one chunk.
///
/// # Errors
/// Returns 500 if the first chunk cannot be encoded. A later failure aborts the response.
pub fn respond(renderer: Renderer, encoding: Encoding, head: &Head, entries: Vec<Arc<Entry>>) -> HandlerResult {
    let mut chunks = Chunks::new(renderer, encoding, head, entries).map_err(Status::internal)?;
    chunks.fill().map_err(Status::internal)?;

    let is_streamed = chunks.entries.len() > 0 || !chunks.rest_of_item.is_empty();
    let body = if is_streamed {
        Body::from_stream(futures::stream::iter(chunks))
    } else {
        chunks.buffer.extend_from_slice(chunks.end);
        chunks.buffer.into()
    };

    let mut response = match encoding {
        Encoding::Json => respond::json_bytes(StatusCode::OK, body),
        Encoding::Yaml => respond::with_type(StatusCode::OK, respond::YAML, body),
        Encoding::Protobuf => respond::with_type(StatusCode::OK, protobuf::MEDIA_TYPE, body),
    };
    if is_streamed {
        response.extensions_mut().insert(Streamed);
    }
    Ok(response)
}

/// The unsent parts of a list, in their order.
struct Chunks {
    buffer: Vec<u8>,
    /// The part of the last item that did not fit in `buffer`.
    rest_of_item: Bytes,
    entries: vec::IntoIter<Arc<Entry>>,
    end: &'static [u8],
    is_first_item: bool,
    encoder: ItemEncoder,
}

impl Chunks {
    fn new(renderer: Renderer, encoding: Encoding, head: &Head, entries: Vec<Arc<Entry>>) -> Result<Self, BoxError> {
        let key = if head.column_definitions.is_some() { "rows" } else { "items" };
        let (buffer, end, encoder): (_, &[u8], _) = match encoding {
            Encoding::Json => {
                let mut buffer = serde_json::to_vec(head)?;
                // Replace the closing brace with the last field.
                buffer.pop();
                buffer.extend(format!(r#","{key}":["#).bytes());
                (buffer, b"]}\n", ItemEncoder::Json(renderer))
            }
            Encoding::Yaml => {
                let empty = if entries.is_empty() { " []" } else { "" };
                let text = format!("{}{key}:{empty}\n", yaml::to_fragment(head)?);
                (text.into_bytes(), b"", ItemEncoder::Yaml(renderer))
            }
            Encoding::Protobuf => {
                let list = protobuf::ListEncoder::new(&head.api_version, &head.kind)?;
                let lengths = entries.iter().map(|entry| protobuf_len(&renderer, &list, entry));
                let buffer = list.head(&head.metadata, lengths.sum::<Result<_, _>>()?)?;
                (buffer, b"", ItemEncoder::Protobuf(renderer, list))
            }
        };
        Ok(Self { buffer, rest_of_item: Bytes::new(), entries: entries.into_iter(), end, is_first_item: true, encoder })
    }

    /// Encodes items until the buffer is full or there are no more.
    fn fill(&mut self) -> Result<(), BoxError> {
        while self.buffer.len() < CHUNK_BYTES {
            if self.rest_of_item.is_empty() {
                let Some(entry) = self.entries.next() else { break };
                self.rest_of_item = self.write_item(&entry)?;
            }

            let length = self.rest_of_item.len().min(CHUNK_BYTES.saturating_sub(self.buffer.len()));
            self.buffer.extend_from_slice(&self.rest_of_item.split_to(length));
        }
        Ok(())
    }

    /// Appends the start of an item to the buffer, and returns the rest.
    fn write_item(&mut self, entry: &Entry) -> Result<Bytes, BoxError> {
        let is_first = std::mem::take(&mut self.is_first_item);
        Ok(match &self.encoder {
            ItemEncoder::Json(renderer) => {
                if !is_first {
                    self.buffer.push(b',');
                }
                renderer.write_item(&mut self.buffer, entry)
            }
            ItemEncoder::Yaml(renderer) => yaml::to_fragment(&[decode_item(renderer, entry)?])?.into(),
            ItemEncoder::Protobuf(renderer, list) => list.item(&decode_item(renderer, entry)?)?.into(),
        })
    }
}

impl Iterator for Chunks {
    type Item = Result<Vec<u8>, BoxError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.buffer.reserve_exact(CHUNK_BYTES.saturating_sub(self.buffer.len()));
        if let Err(error) = self.fill() {
            return Some(Err(error));
        }

        if self.buffer.is_empty() {
            self.buffer = std::mem::take(&mut self.end).into();
        }
        (!self.buffer.is_empty()).then(|| Ok(std::mem::take(&mut self.buffer)))
    }
}

enum ItemEncoder {
    Json(Renderer),
    Yaml(Renderer),
    Protobuf(Renderer, protobuf::ListEncoder),
}

fn decode_item(renderer: &Renderer, entry: &Entry) -> serde_json::Result<Value> {
    let mut json = Vec::new();
    let rest = renderer.write_item(&mut json, entry);
    json.extend_from_slice(&rest);
    serde_json::from_slice(&json)
}

/// Returns the length of an item in protobuf, whose envelope starts with the length of the whole list.
fn protobuf_len(renderer: &Renderer, list: &protobuf::ListEncoder, entry: &Entry) -> Result<usize, BoxError> {
    let cached = renderer.lists_as_stored(entry).then_some(&entry.protobuf_len);
    if let Some(length) = cached.and_then(|cached| cached.get()) {
        return Ok(*length as usize);
    }

    let length = list.item(&decode_item(renderer, entry)?)?.len();
    if let Some(cached) = cached {
        cached.get_or_init(|| length as u32);
    }
    Ok(length)
}
