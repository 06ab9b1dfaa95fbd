//! A watch cache entry: an object's encoded bytes, plus the labels and fields that selectors match.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use apimachinery::status::Status;
use bytes::Bytes;
use futures::{FutureExt, future::Shared};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::oneshot;

use super::{
    decoded::{Decoded, DecodedPool},
    fields::{self, FieldValues, Selectable},
};
use crate::encoding::{self, EncodedObject};

/// The entry converted to another API version, or the conversion error.
type ConversionResult = Result<Arc<Entry>, Box<Status>>;

/// A pending or finished conversion that any number of readers can await.
pub type ConversionFuture = Shared<oneshot::Receiver<ConversionResult>>;

/// Delivers the result of a conversion to all its waiters.
pub type ConversionSender = oneshot::Sender<ConversionResult>;

/// A cached conversion, which may still be in progress.
#[derive(Debug)]
struct Conversion {
    api_version: String,
    /// Revision of the CRD that the conversion was made with.
    crd_revision: u64,
    result: ConversionFuture,
}

/// An object at one revision.
#[derive(Debug)]
pub struct Entry {
    /// `namespace/name`, or `name` if cluster-scoped. Lists are sorted by this key.
    pub key: String,
    /// Revision of the last write, or of the deletion in a delete event.
    pub revision: u64,
    /// `metadata.labels`. Objects with equal labels may share them.
    pub labels: Arc<BTreeMap<String, String>>,
    /// The resource's selectable fields other than name and namespace.
    selectable: Selectable,
    fields: FieldValues,
    /// The stored JSON.
    pub encoded: EncodedObject,
    /// Whether this is the output of a conversion webhook rather than the stored version.
    pub is_converted: bool,
    /// The length of the object as an item of a protobuf list, once it has been listed.
    pub protobuf_len: OnceLock<u32>,
    decoded: Decoded,
    conversions: Mutex<Vec<Conversion>>,
}

impl Entry {
    /// Validates a stored value, and extracts its labels and selectable fields.
    ///
    /// # Errors
    /// Fails if the value is not valid JSON.
    pub fn read(
        group: &str,
        resource: &str,
        key: String,
        value: Bytes,
        revision: u64,
    ) -> Result<Self, serde_json::Error> {
        let selectable = fields::table(group, resource);
        let (labels, fields) = fields::read(selectable, &value)?;
        Ok(Self {
            labels: string_map(labels),
            selectable,
            fields,
            encoded: EncodedObject::from_stored(value)?,
            key,
            revision,
            is_converted: false,
            protobuf_len: OnceLock::new(),
            decoded: Decoded::Owned(OnceLock::new()),
            conversions: Mutex::default(),
        })
    }

    /// Makes [`Self::object`] retain the decoded object in `pool`, instead of for the life of the entry.
    pub(super) fn pooled(self, pool: Arc<DecodedPool>) -> Self {
        Self { decoded: Decoded::Pooled(pool, Mutex::default()), ..self }
    }

    /// Returns a copy with a different revision, as needed for a delete event.
    pub fn with_revision(&self, revision: u64) -> Self {
        Self {
            key: self.key.clone(),
            revision,
            labels: self.labels.clone(),
            selectable: self.selectable,
            fields: self.fields.clone(),
            encoded: self.encoded.clone(),
            is_converted: self.is_converted,
            protobuf_len: OnceLock::new(),
            decoded: self.decoded.empty(),
            conversions: Mutex::default(),
        }
    }

    /// Returns an entry for `object`, a conversion webhook's output for this entry.
    pub fn converted(&self, object: &Value) -> Self {
        let encoded = encoding::encode(object);
        let labels = string_map(object["metadata"]["labels"].clone());
        Self { labels, encoded, is_converted: true, ..self.with_revision(self.revision) }
    }

    /// Returns the conversion to `api_version` under the given CRD revision. If none is cached or the last one failed,
    /// also returns a sender, and the caller must perform the conversion.
    pub fn conversion(&self, api_version: &str, crd_revision: u64) -> (ConversionFuture, Option<ConversionSender>) {
        let mut conversions = self.conversions.lock();
        let cached =
            conversions.iter().find(|cached| cached.api_version == api_version && cached.crd_revision == crd_revision);
        let failed = |result: &ConversionFuture| result.peek().is_some_and(|result| !matches!(result, Ok(Ok(_))));
        if let Some(cached) = cached.filter(|cached| !failed(&cached.result)) {
            return (cached.result.clone(), None);
        }

        let (sender, receiver) = oneshot::channel();
        let result = receiver.shared();
        conversions.retain(|cached| cached.api_version != api_version);
        conversions.push(Conversion { api_version: api_version.to_owned(), crd_revision, result: result.clone() });
        (result, Some(sender))
    }

    /// Returns the decoded object. Readers share it for about a second if the pool has capacity, or for the life of the
    /// entry if every write needs the resource, as with admission policies.
    pub fn object(&self) -> Arc<Value> {
        self.decoded.get_or_decode(self.encoded.stored().len(), || self.parse())
    }

    /// Returns an owned copy of the object without retaining the decoded form.
    pub fn decode(&self) -> Value {
        self.decoded.get().map_or_else(|| self.parse(), Arc::unwrap_or_clone)
    }

    fn parse(&self) -> Value {
        self.encoded.decode(self.revision).expect("the entry was validated as JSON on creation")
    }

    /// Returns `metadata.name`.
    pub fn name(&self) -> &str {
        self.key.rsplit_once('/').map_or(self.key.as_str(), |(_, name)| name)
    }

    /// Returns the namespace, which is empty for a cluster-scoped object.
    pub fn namespace(&self) -> &str {
        self.key.rsplit_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// Returns the value that a field selector matches for `field`; empty if the field is unknown.
    pub fn field(&self, field: &str) -> &str {
        match field {
            "metadata.name" => self.name(),
            "metadata.namespace" => self.namespace(),
            other => {
                self.selectable.iter().position(|(name, _)| *name == other).map_or("", |index| &self.fields[index])
            }
        }
    }
}

/// Converts a JSON object to a map, skipping values that are not strings.
fn string_map(object: Value) -> Arc<BTreeMap<String, String>> {
    let Value::Object(object) = object else { return Arc::default() };
    let string = |(key, value)| if let Value::String(value) = value { Some((key, value)) } else { None };
    Arc::new(object.into_iter().filter_map(string).collect())
}
