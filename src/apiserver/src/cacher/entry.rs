//! A watch cache entry: an object's encoded bytes, plus the labels and fields that selectors match.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use futures::{FutureExt, future::Shared};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::oneshot;

use super::fields;
use crate::encoding::{self, EncodedObject};

/// The entry converted to another API version, or the conversion error.
type ConversionResult = Result<Arc<Entry>, String>;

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
    /// `metadata.labels`.
    pub labels: BTreeMap<String, String>,
    /// Selectable fields other than name and namespace.
    pub fields: Vec<(&'static str, String)>,
    /// The stored JSON.
    pub encoded: EncodedObject,
    /// Whether this is the output of a conversion webhook rather than the stored version.
    pub is_converted: bool,
    decoded: OnceLock<Arc<Value>>,
    conversions: Mutex<Vec<Conversion>>,
}

impl Entry {
    /// Parses a stored value.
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
        let object: Value = serde_json::from_slice(&value)?;
        Ok(Self {
            labels: labels_of(&object),
            fields: fields::selectable(group, resource, &object),
            encoded: EncodedObject::from_stored(value)?,
            key,
            revision,
            is_converted: false,
            decoded: OnceLock::new(),
            conversions: Mutex::default(),
        })
    }

    /// Returns a copy with a different revision, as needed for a delete event.
    pub fn with_revision(&self, revision: u64) -> Self {
        Self {
            key: self.key.clone(),
            revision,
            labels: self.labels.clone(),
            fields: self.fields.clone(),
            encoded: self.encoded.clone(),
            is_converted: self.is_converted,
            decoded: OnceLock::new(),
            conversions: Mutex::default(),
        }
    }

    /// Returns an entry for `object`, a conversion webhook's output for this entry.
    pub fn converted(&self, object: &Value) -> Self {
        let encoded = encoding::encode(object);
        Self { labels: labels_of(object), encoded, is_converted: true, ..self.with_revision(self.revision) }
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

    /// Returns the decoded object. It is cached, so frequent readers (authorization, admission) share one copy.
    pub fn object(&self) -> Arc<Value> {
        self.decoded
            .get_or_init(|| {
                Arc::new(self.encoded.decode(self.revision).expect("the entry was validated as JSON on creation"))
            })
            .clone()
    }

    /// Returns an owned copy of the object without caching the decoded form.
    pub fn decode(&self) -> Value {
        match self.decoded.get() {
            Some(object) => (**object).clone(),
            None => self.encoded.decode(self.revision).expect("the entry was validated as JSON on creation"),
        }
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
            other => self.fields.iter().find(|(name, _)| *name == other).map_or("", |(_, value)| value),
        }
    }
}

/// Returns `metadata.labels`, skipping values that are not strings.
pub fn labels_of(object: &Value) -> BTreeMap<String, String> {
    object
        .pointer("/metadata/labels")
        .and_then(Value::as_object)
        .map(|labels| {
            labels.iter().filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
        })
        .unwrap_or_default()
}
