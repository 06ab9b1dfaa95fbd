//! `wasi:otel`: a guest's own spans, metrics and logs, exported with the host's. Without a collector they are discarded.

mod logs;
mod metrics;
mod spans;

use std::sync::Arc;

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value as Json;
use telemetry::{
    Tracer,
    otlp::{
        common::v1::{AnyValue, ArrayValue, InstrumentationScope, KeyValue, KeyValueList, any_value::Value},
        resource::v1::Resource,
    },
};
use wasmtime::component::Linker;

use self::bindings::wasi::otel::types;
use crate::{CapabilitiesCtxView, CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host};

mod bindings {
    wasmtime::component::bindgen!({ path: "wit/otel", world: "imports" });
}

/// Marks a JSON string as bytes.
const BYTES_PREFIX: &str = "data:application/octet-stream;base64,";
/// A longer value is exported as text, because parsing multiplies its size.
const JSON_BYTES_MAX: usize = 16 << 10;

/// The tracer belongs to the current [`telemetry::Scope`].
pub(crate) struct Otel;

impl Capability for Otel {
    const INTERFACES: &[&str] = &[
        "wasi:otel/types@0.2.0-rc.2",
        "wasi:otel/tracing@0.2.0-rc.2",
        "wasi:otel/metrics@0.2.0-rc.2",
        "wasi:otel/logs@0.2.0-rc.2",
    ];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(_: &ContainerContext<'_>, _: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        Ok(Self)
    }
}

impl types::Host for CapabilitiesCtxView<'_> {}

fn nanoseconds(time: types::Datetime) -> u64 {
    time.seconds.saturating_mul(1_000_000_000).saturating_add(time.nanoseconds.into())
}

/// Returns no bytes for an ID that is invalid or zero.
fn id(hexadecimal: &str) -> Vec<u8> {
    hex::decode(hexadecimal).ok().filter(|id| id.iter().any(|&byte| byte != 0)).unwrap_or_default()
}

fn attributes(list: Vec<types::KeyValue>) -> Vec<KeyValue> {
    list.into_iter().map(|pair| key_value(pair.key, value(pair.value))).collect()
}

fn key_value(key: String, value: AnyValue) -> KeyValue {
    KeyValue { key, value: Some(value), ..KeyValue::default() }
}

fn value(text: String) -> AnyValue {
    let parsed = (text.len() <= JSON_BYTES_MAX).then(|| serde_json::from_str(&text).ok()).flatten();
    from_json(parsed.unwrap_or(Json::String(text)))
}

fn from_json(json: Json) -> AnyValue {
    let value = match json {
        Json::Null => None,
        Json::Bool(value) => Some(Value::BoolValue(value)),
        Json::Number(number) => number.as_i64().map(Value::IntValue).or(number.as_f64().map(Value::DoubleValue)),
        Json::String(text) => {
            let bytes = text.strip_prefix(BYTES_PREFIX).and_then(|encoded| BASE64_STANDARD.decode(encoded).ok());
            Some(bytes.map_or(Value::StringValue(text), Value::BytesValue))
        }
        Json::Array(items) => {
            Some(Value::ArrayValue(ArrayValue { values: items.into_iter().map(from_json).collect() }))
        }
        Json::Object(fields) => {
            let values = fields.into_iter().map(|(key, value)| key_value(key, from_json(value))).collect();
            Some(Value::KvlistValue(KeyValueList { values }))
        }
    };
    AnyValue { value }
}

/// Also returns the schema URL.
fn instrumentation_scope(scope: types::InstrumentationScope) -> (Option<InstrumentationScope>, String) {
    let converted = InstrumentationScope {
        name: scope.name,
        version: scope.version.unwrap_or_default(),
        attributes: attributes(scope.attributes),
        dropped_attributes_count: 0,
    };
    (Some(converted), scope.schema_url.unwrap_or_default())
}

/// Adds the guest's attributes to the container's, which identify the Pod. Also returns the schema URL.
fn resource(tracer: &Tracer, guest: Option<types::Resource>) -> (Option<Resource>, String) {
    let mut resource = tracer.resource();
    let Some(guest) = guest else { return (Some(resource), String::new()) };

    let mut added = attributes(guest.attributes);
    added.retain(|attribute| resource.attributes.iter().all(|known| known.key != attribute.key));
    resource.attributes.extend(added);
    (Some(resource), guest.schema_url.unwrap_or_default())
}
