//! The byte layout of objects in the store and on the wire.
//!
//! A stored value is `{"apiVersion":A,"kind":K,"metadata":{…},…}`, in exactly this order. It has no `resourceVersion`,
//! which is the revision of the write itself. The bytes after `"metadata":{` are the *tail*. An object, a list item and
//! a watch event are each served as a short head with the kind and revision, followed by the tail, so reads never
//! decode JSON.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

const METADATA: &[u8] = b"\"metadata\":{";
/// Encoding buffer size that fits a typical Pod.
const INITIAL_CAPACITY: usize = 8 * 1024;

/// An object's stored bytes and the offset of their tail.
#[derive(Debug, Clone)]
pub struct EncodedObject {
    /// The complete stored value.
    value: Bytes,
    /// Offset of the first field of `metadata`.
    tail: usize,
}

impl EncodedObject {
    /// Wraps a stored value, re-encoding it if it does not have the layout of [`encode`].
    ///
    /// # Errors
    /// Fails if re-encoding is needed and the value is not valid JSON.
    pub fn from_stored(value: Bytes) -> Result<Self, serde_json::Error> {
        match tail_offset(&value) {
            Some(tail) => Ok(Self { value, tail }),
            None => Ok(encode(&serde_json::from_slice(&value)?)),
        }
    }

    /// Returns the bytes to store.
    pub fn stored(&self) -> &Bytes {
        &self.value
    }

    /// Returns the stored `apiVersion`.
    pub fn api_version(&self) -> &str {
        let rest = self.value.strip_prefix(b"{\"apiVersion\":\"").unwrap_or_default();
        let end = rest.iter().position(|byte| *byte == b'"').unwrap_or_default();
        std::str::from_utf8(&rest[..end]).unwrap_or_default()
    }

    /// Returns `metadata.uid`, or an empty string. Reads no further than `metadata`.
    pub fn uid(&self) -> String {
        #[derive(Deserialize)]
        struct Metadata {
            uid: String,
        }

        let mut metadata = serde_json::Deserializer::from_slice(&self.value[self.tail - 1..]);
        Metadata::deserialize(&mut metadata).map(|metadata| metadata.uid).unwrap_or_default()
    }

    /// Returns the standalone JSON of the object, with `revision` as its `resourceVersion`.
    pub fn object(&self, api_version: &str, kind: &str, revision: u64) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.value.len() + 64);
        self.write_object(&mut out, api_version, kind, revision);
        out
    }

    /// Like [`Self::object`], but appends to `out`.
    pub fn write_object(&self, out: &mut Vec<u8>, api_version: &str, kind: &str, revision: u64) {
        Self::write_type_meta(out, api_version, kind);
        self.write_head(out, revision);
        out.extend_from_slice(&self.value[self.tail..]);
    }

    /// Appends the start of an object, up to `metadata`.
    pub fn write_type_meta(out: &mut Vec<u8>, api_version: &str, kind: &str) {
        out.extend_from_slice(b"{\"kind\":\"");
        out.extend_from_slice(kind.as_bytes());
        out.extend_from_slice(b"\",\"apiVersion\":\"");
        out.extend_from_slice(api_version.as_bytes());
        out.extend_from_slice(b"\",");
    }

    /// Appends the start of `metadata`, up to [`Self::tail`].
    pub fn write_head(&self, out: &mut Vec<u8>, revision: u64) {
        out.extend_from_slice(METADATA);
        out.extend_from_slice(b"\"resourceVersion\":\"");
        out.extend_from_slice(revision.to_string().as_bytes());
        out.push(b'"');
        if self.value.get(self.tail) != Some(&b'}') {
            out.push(b',');
        }
    }

    /// Returns the tail, which shares the stored bytes.
    pub fn tail(&self) -> Bytes {
        self.value.slice(self.tail..)
    }

    /// Decodes the object and sets its `resourceVersion` to `revision`.
    ///
    /// # Errors
    /// Fails if the stored value is not valid JSON.
    pub fn decode(&self, revision: u64) -> Result<Value, serde_json::Error> {
        let mut value: Value = serde_json::from_slice(&self.value)?;
        set_resource_version(&mut value, revision);
        Ok(value)
    }
}

/// Encodes an object for the store, omitting `resourceVersion`.
pub fn encode(object: &Value) -> EncodedObject {
    let empty = Map::new();
    let fields = object.as_object().unwrap_or(&empty);
    let mut out = Vec::with_capacity(INITIAL_CAPACITY);
    out.extend_from_slice(b"{\"apiVersion\":");
    write(&mut out, fields.get("apiVersion").unwrap_or(&Value::Null));
    out.extend_from_slice(b",\"kind\":");
    write(&mut out, fields.get("kind").unwrap_or(&Value::Null));
    out.push(b',');
    out.extend_from_slice(METADATA);

    let tail = out.len();
    let mut first = true;
    if let Some(metadata) = fields.get("metadata").and_then(Value::as_object) {
        for (name, value) in metadata.iter().filter(|(name, _)| *name != "resourceVersion") {
            write_field(&mut out, name, value, &mut first);
        }
    }

    out.push(b'}');
    let mut first = false;
    for (name, value) in fields.iter().filter(|(name, _)| !matches!(name.as_str(), "apiVersion" | "kind" | "metadata"))
    {
        write_field(&mut out, name, value, &mut first);
    }

    out.push(b'}');
    // Copied, because the watch cache may keep these bytes and should not keep the spare capacity.
    EncodedObject { value: Bytes::copy_from_slice(&out), tail }
}

/// Sets `metadata.resourceVersion`.
pub fn set_resource_version(object: &mut Value, revision: u64) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.insert("resourceVersion".into(), Value::String(revision.to_string()));
    }
}

fn write_field(out: &mut Vec<u8>, name: &str, value: &Value, first: &mut bool) {
    if !std::mem::take(first) {
        out.push(b',');
    }
    write(out, name);
    out.push(b':');
    write(out, value);
}

fn write(out: &mut Vec<u8>, value: &(impl Serialize + ?Sized)) {
    serde_json::to_writer(out, value).expect("writing JSON to a Vec cannot fail");
}

/// Finds the tail offset, if the value has the layout of [`encode`]: a head of exactly two plain strings.
fn tail_offset(value: &[u8]) -> Option<usize> {
    let rest = value.strip_prefix(b"{\"apiVersion\":\"")?;
    let end = rest.iter().position(|byte| *byte == b'"')?;
    let rest = rest[end..].strip_prefix(b"\",\"kind\":\"")?;
    let end = rest.iter().position(|byte| *byte == b'"')?;
    let rest = rest[end..].strip_prefix(b"\",\"metadata\":{")?;
    (!rest.starts_with(b"\"resourceVersion\"")).then(|| value.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod() -> Value {
        json!({"kind":"Pod","apiVersion":"v1","data":{"a":1},"metadata":{"name":"x","resourceVersion":"3","labels":{"a":"b"}}})
    }

    #[test]
    fn served_bytes_equal_stored_object_plus_revision() {
        let encoded = encode(&pod());
        let mut want = pod();
        set_resource_version(&mut want, 9);
        assert_eq!(serde_json::from_slice::<Value>(&encoded.object("v1", "Pod", 9)).unwrap(), want);
        assert_eq!(encoded.decode(9).unwrap(), want);
        assert_eq!(encoded.api_version(), "v1");
        let mut item = b"{".to_vec();
        encoded.write_head(&mut item, 9);
        item.extend(encoded.tail());
        want.as_object_mut().unwrap().retain(|name, _| name != "kind" && name != "apiVersion");
        assert_eq!(serde_json::from_slice::<Value>(&item).unwrap(), want);
    }

    /// `api_client` then reads the version without scanning the object.
    #[test]
    fn resource_version_is_served_first() {
        let head = br#"{"kind":"Pod","apiVersion":"v1","metadata":{"resourceVersion":"9","#;
        assert!(encode(&pod()).object("v1", "Pod", 9).starts_with(head));
    }

    #[test]
    fn stored_bytes_are_split_without_decoding() {
        let encoded = encode(&pod());
        let again = EncodedObject::from_stored(encoded.stored().clone()).unwrap();
        assert_eq!(again.tail, encoded.tail);
        assert_eq!(again.object("v1", "Pod", 1), encoded.object("v1", "Pod", 1));
    }

    #[test]
    fn other_layouts_are_reencoded() {
        let foreign = Bytes::from_static(br#"{"metadata":{"name":"x"},"kind":"Pod","apiVersion":"v1"}"#);
        let encoded = EncodedObject::from_stored(foreign).unwrap();
        assert_eq!(encoded.decode(2).unwrap()["metadata"]["resourceVersion"], "2");
        assert!(EncodedObject::from_stored(Bytes::from_static(b"nonsense")).is_err());
    }

    #[test]
    fn empty_metadata_yields_valid_json() {
        let encoded = encode(&json!({"apiVersion":"v1","kind":"Pod","metadata":{}}));
        assert_eq!(
            serde_json::from_slice::<Value>(&encoded.object("v1", "Pod", 4)).unwrap()["metadata"]["resourceVersion"],
            "4"
        );
    }
}
