//! Renders objects in the negotiated response format.
//!
//! JSON in the storage version only copies bytes, also for partial metadata. Tables and other versions decode one object
//! at a time. YAML and protobuf are transcoded from the finished JSON.

use std::sync::Arc;

use apimachinery::{status::Status, tables};
use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};

use super::{
    Context, Failure, HandlerResult,
    list::Page,
    list_body,
    negotiate::{self, Encoding, Representation, ResponseFormat},
    protobuf,
};
use crate::{
    cacher::Entry, convert, core::Core, encoding::EncodedObject, fail, query::Query, resources::Resource, respond,
};

/// Approximate size of an object's encoding beyond its stored bytes, in a watch event.
const ENVELOPE_BYTES: usize = 96;
/// The API version of tables and partial metadata.
const META_VERSION: &str = "meta.k8s.io/v1";

/// The `includeObject` option of a `Table` request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Include {
    None,
    Metadata,
    Object,
}

/// Renders the objects of one resource. Cache entries must have gone through [`crate::custom::convert_entries`].
#[derive(Debug, Clone)]
pub struct Renderer {
    resource: Arc<Resource>,
    format: ResponseFormat,
    include: Include,
    now: Timestamp,
}

impl Renderer {
    /// Negotiates the response format of a request.
    ///
    /// # Errors
    /// Returns 406 if no accepted format is supported, and 400 for an invalid `includeObject`.
    pub fn negotiate(core: &Core, context: &Context, resource: &Arc<Resource>) -> Result<Self, Failure> {
        Self::new(core, context, resource, true)
    }

    /// Like [`Self::negotiate`], for a response that has no `Table` form, such as a review.
    ///
    /// # Errors
    /// Returns 406 if no accepted format is supported.
    pub fn negotiate_without_table(core: &Core, context: &Context, resource: &Arc<Resource>) -> Result<Self, Failure> {
        Self::new(core, context, resource, false)
    }

    fn new(core: &Core, context: &Context, resource: &Arc<Resource>, has_table: bool) -> Result<Self, Failure> {
        let is_supported = |format: ResponseFormat| match (format.representation, format.encoding) {
            (Representation::Discovery, _) => false,
            (Representation::Table, _) => has_table,
            (Representation::Object, Encoding::Protobuf) => {
                resource.custom.is_none() && protobuf::has_message(&resource.api_version(), &resource.kind)
            }
            _ => true,
        };
        let format = negotiate::accept(&context.headers, is_supported).ok_or_else(|| {
            let is_known = negotiate::accept(&context.headers, |_| true).is_some();
            Box::new(if is_known { fail::unsupported_format() } else { fail::not_acceptable() })
        })?;

        let include = match Query::from_uri(&context.uri).text("includeObject") {
            _ if format.representation != Representation::Table => Include::Metadata,
            None | Some("Metadata") => Include::Metadata,
            Some("None") => Include::None,
            Some("Object") => Include::Object,
            Some(other) => {
                let msg = format!(
                    "Unable to convert to Table as requested: includeObject: Invalid value: {other:?}: must be \
                     'Metadata', 'Object', 'None', or empty"
                );
                return Err(Status::bad_request(msg).into());
            }
        };
        Ok(Self { resource: resource.clone(), format, include, now: core.clock.now() })
    }

    /// Returns whether the response is protobuf. Watch events are rendered as JSON regardless.
    pub fn is_protobuf(&self) -> bool {
        self.format.encoding == Encoding::Protobuf
    }

    fn respond(&self, code: StatusCode, json: Vec<u8>) -> Response<Body> {
        if self.is_protobuf() { protobuf::transcode(code, &json) } else { respond::json_bytes(code, json) }
    }

    /// Renders a watch cache entry.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub fn entry(&self, entry: &Entry) -> HandlerResult {
        if convert::is_served_as_stored(&self.resource, entry)
            && let Some(response) = self.encoded(StatusCode::OK, &entry.encoded, entry.revision)
        {
            return Ok(response);
        }
        self.object(StatusCode::OK, self.decode(entry))
    }

    /// Renders stored bytes that are in the resource's version. Returns `None` if the format needs a decoded object.
    pub fn encoded(&self, code: StatusCode, encoded: &EncodedObject, revision: u64) -> Option<Response<Body>> {
        (self.format.representation == Representation::Object && self.format.encoding != Encoding::Yaml).then(|| {
            let mut json = encoded.object(&self.resource.api_version(), &self.resource.kind, revision);
            json.push(b'\n');
            self.respond(code, json)
        })
    }

    /// Renders an object that is already in the resource's version.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub fn object(&self, code: StatusCode, object: Value) -> HandlerResult {
        let rendered = match self.format.representation {
            Representation::Object | Representation::Discovery => object,
            Representation::Metadata | Representation::MetadataList => partial_metadata(object),
            Representation::Table => {
                let metadata = json!({"resourceVersion": object.pointer("/metadata/resourceVersion")});
                self.table(vec![object], metadata, true)
            }
        };
        self.write(code, &rendered)
    }

    /// Serializes a value in the negotiated encoding without transforming it.
    ///
    /// # Errors
    /// Returns 500 if YAML serialization fails.
    pub fn write(&self, code: StatusCode, value: &Value) -> HandlerResult {
        match self.format.encoding {
            Encoding::Json => return Ok(respond::json(code, value)),
            Encoding::Protobuf => return Ok(protobuf::transcode(code, value.to_string().as_bytes())),
            Encoding::Yaml => {}
        }

        let text = yaml::to_string(value).map_err(|error| Box::new(Status::internal(error)))?;
        Ok(respond::with_type(code, respond::YAML, text))
    }

    /// Renders a list of objects that are not stored, such as metrics.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub fn objects(&self, items: Vec<Value>) -> HandlerResult {
        let list = match self.format.representation {
            Representation::Table => self.table(items, json!({}), true),
            Representation::Metadata | Representation::MetadataList => metadata_list(items, json!({})),
            Representation::Object | Representation::Discovery => json!({
                "kind": self.resource.list_kind(), "apiVersion": self.resource.api_version(), "metadata": {},
                "items": items.into_iter().map(without_kind).collect::<Vec<_>>(),
            }),
        };
        self.write(StatusCode::OK, &list)
    }

    /// Renders one page of a list.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub fn list(&self, page: Page) -> HandlerResult {
        let mut metadata = json!({"resourceVersion": page.revision.to_string()});
        // As upstream, a list of custom resources always has a `continue` field.
        if !page.continue_token.is_empty() || (self.resource.custom.is_some() && self.has_whole_objects()) {
            metadata["continue"] = page.continue_token.into();
        }
        if let Some(remaining) = page.remaining {
            metadata["remainingItemCount"] = remaining.into();
        }

        let (kind, api_version) = match self.format.representation {
            Representation::Table => ("Table".into(), META_VERSION.into()),
            Representation::Metadata | Representation::MetadataList => {
                ("PartialObjectMetadataList".into(), META_VERSION.into())
            }
            Representation::Object | Representation::Discovery => {
                (self.resource.list_kind(), self.resource.api_version())
            }
        };
        let is_table = self.format.representation == Representation::Table;
        let column_definitions =
            is_table.then(|| self.table(Vec::new(), Value::Null, true)["columnDefinitions"].take());
        let head = list_body::Head { kind, api_version, metadata, column_definitions };
        list_body::respond(self.clone(), self.format.encoding, &head, page.entries)
    }

    fn has_whole_objects(&self) -> bool {
        matches!(self.format.representation, Representation::Object | Representation::Discovery)
    }

    /// Returns whether a list item consists of the entry's stored bytes, and is therefore the same for every client.
    pub(super) fn lists_as_stored(&self, entry: &Entry) -> bool {
        self.has_whole_objects() && convert::is_served_as_stored(&self.resource, entry)
    }

    /// Appends the start of a list item in JSON, and returns the rest, which it shares with the watch cache.
    pub(super) fn write_item(&self, out: &mut Vec<u8>, entry: &Entry) -> Bytes {
        // As upstream, only the items of custom resources keep their `kind`.
        let is_custom = self.resource.custom.is_some();
        match (self.format.representation, convert::is_served_as_stored(&self.resource, entry)) {
            (Representation::Table, true) if !is_custom => self.write_row(out, entry),
            (Representation::Table, _) => {
                write_value(out, &self.table(vec![self.decode(entry)], Value::Null, false)["rows"][0]);
            }
            (Representation::Metadata | Representation::MetadataList, true) => write_partial_metadata(out, entry),
            (Representation::Metadata | Representation::MetadataList, false) => {
                write_value(out, &partial_metadata(self.decode(entry)));
            }
            (_, false) if is_custom => write_value(out, &self.decode(entry)),
            (_, false) => write_value(out, &without_kind(self.decode(entry))),
            (_, true) => {
                if is_custom {
                    EncodedObject::write_type_meta(out, &self.resource.api_version(), &self.resource.kind);
                } else {
                    out.push(b'{');
                }
                entry.encoded.write_head(out, entry.revision);
                return entry.encoded.tail();
            }
        }
        Bytes::new()
    }

    fn write_object(&self, out: &mut Vec<u8>, entry: &Entry) {
        entry.encoded.write_object(out, &self.resource.api_version(), &self.resource.kind, entry.revision);
    }

    /// Appends the `TableRow` of a built-in kind.
    fn write_row(&self, out: &mut Vec<u8>, entry: &Entry) {
        let object = decode_without_managed_fields(entry).unwrap_or_else(|| entry.decode());
        let row = tables::row(&self.resource.group, &self.resource.name, &object, self.now);
        write_value(out, &row);

        // Replace the row's closing brace with its last field.
        out.pop();
        out.extend_from_slice(b",\"object\":");
        match self.include {
            Include::None => out.extend_from_slice(b"null"),
            Include::Metadata => write_partial_metadata(out, entry),
            Include::Object => self.write_object(out, entry),
        }
        out.push(b'}');
    }

    /// Appends a watch event. For a `Table`, only the `first` event has column definitions.
    pub fn write_event(&self, out: &mut Vec<u8>, kind: &str, entry: &Entry, first: bool) {
        out.reserve(entry.encoded.stored().len() + ENVELOPE_BYTES);
        out.extend_from_slice(b"{\"type\":\"");
        out.extend_from_slice(kind.as_bytes());
        out.extend_from_slice(b"\",\"object\":");

        match (self.format.representation, convert::is_served_as_stored(&self.resource, entry)) {
            (Representation::Table, _) => {
                let metadata = json!({"resourceVersion": entry.revision.to_string()});
                write_value(out, &self.table(vec![self.decode(entry)], metadata, first));
            }
            (Representation::Metadata | Representation::MetadataList, true) => write_partial_metadata(out, entry),
            (Representation::Metadata | Representation::MetadataList, false) => {
                write_value(out, &partial_metadata(self.decode(entry)));
            }
            (Representation::Object | Representation::Discovery, true) => self.write_object(out, entry),
            (Representation::Object | Representation::Discovery, false) => write_value(out, &self.decode(entry)),
        }
        out.extend_from_slice(b"}\n");
    }

    /// Renders a `BOOKMARK` event: all events up to `revision` have been sent.
    pub fn bookmark(&self, revision: u64, initial_events_end: bool) -> Vec<u8> {
        let (kind, api_version) = match self.format.representation {
            Representation::Table => ("Table".to_owned(), "meta.k8s.io/v1".to_owned()),
            Representation::Metadata | Representation::MetadataList => {
                ("PartialObjectMetadata".to_owned(), "meta.k8s.io/v1".to_owned())
            }
            Representation::Object | Representation::Discovery => {
                (self.resource.kind.clone(), self.resource.api_version())
            }
        };
        let mut object =
            json!({"kind": kind, "apiVersion": api_version, "metadata": {"resourceVersion": revision.to_string()}});
        if initial_events_end {
            object["metadata"]["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }

        if self.format.representation == Representation::Table {
            object["columnDefinitions"] = Value::Null;
            object["rows"] = json!([{"cells": [], "object": partial_metadata(object.clone())}]);
        }
        format!("{}\n", json!({"type": "BOOKMARK", "object": object})).into_bytes()
    }

    fn decode(&self, entry: &Entry) -> Value {
        convert::decode_converted(&self.resource, entry)
    }

    fn table(&self, objects: Vec<Value>, metadata: Value, columns: bool) -> Value {
        let group = &self.resource.group;
        let name = &self.resource.name;
        let mut table = match &self.resource.custom {
            Some(custom) => custom.table(&objects, self.now),
            None => tables::table(group, &self.resource.version, name, &objects, self.now),
        };

        if let Some(rows) = table.get_mut("rows").and_then(Value::as_array_mut) {
            for (row, object) in rows.iter_mut().zip(objects) {
                row["object"] = match self.include {
                    Include::None => Value::Null,
                    Include::Metadata => partial_metadata(object),
                    Include::Object => object,
                };
            }
        }

        table["metadata"] = metadata;
        if !columns {
            table["columnDefinitions"] = Value::Null;
        }
        table
    }
}

fn write_value(out: &mut Vec<u8>, value: &Value) {
    serde_json::to_writer(out, value).expect("writing JSON to a Vec cannot fail");
}

/// Returns the value of `metadata` in an encoded object, where only `kind` and `apiVersion` precede it.
fn raw_metadata(object: &[u8]) -> Option<&str> {
    const KEY: &[u8] = b"\"metadata\":";
    let start = object.windows(KEY.len()).position(|window| window == KEY)? + KEY.len();
    let metadata = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_slice(&object[start..]));
    Some(metadata.ok()?.get())
}

/// Returns the offset of `part`, which is borrowed from `bytes`.
fn offset_in(bytes: &[u8], part: &str) -> usize {
    part.as_ptr().addr() - bytes.as_ptr().addr()
}

/// Appends an entry as `PartialObjectMetadata`, by cutting its encoding off after the metadata.
fn write_partial_metadata(out: &mut Vec<u8>, entry: &Entry) {
    let start = out.len();
    entry.encoded.write_object(out, META_VERSION, "PartialObjectMetadata", entry.revision);
    if let Some(end) = raw_metadata(&out[start..]).map(|metadata| offset_in(out, metadata) + metadata.len()) {
        out.truncate(end);
        out.push(b'}');
    }
}

/// Decodes an entry without `managedFields`, which no built-in column shows and which is half of the cost of a Pod.
/// Returns `None` if it has none.
fn decode_without_managed_fields(entry: &Entry) -> Option<Value> {
    #[derive(Deserialize)]
    struct Metadata<'a> {
        #[serde(borrow, rename = "managedFields")]
        managed_fields: &'a RawValue,
    }

    let stored = entry.encoded.stored();
    let managed_fields = serde_json::from_str::<Metadata<'_>>(raw_metadata(stored)?).ok()?.managed_fields.get();
    let start = offset_in(stored, managed_fields);
    serde_json::from_slice(&[&stored[..start], b"null", &stored[start + managed_fields.len()..]].concat()).ok()
}

/// Converts an object to `PartialObjectMetadata`.
fn partial_metadata(mut object: Value) -> Value {
    let metadata = object.get_mut("metadata").map(Value::take).unwrap_or_default();
    json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata})
}

fn metadata_list(objects: Vec<Value>, metadata: Value) -> Value {
    let items: Vec<Value> = objects.into_iter().map(partial_metadata).collect();
    json!({"kind": "PartialObjectMetadataList", "apiVersion": "meta.k8s.io/v1", "metadata": metadata, "items": items})
}

fn without_kind(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.remove("kind");
        fields.remove("apiVersion");
    }
    object
}
