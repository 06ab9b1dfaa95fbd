//! The CEL environment of DRA device selectors.

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::quantity::Quantity;
use serde_json::Value as Json;

use crate::{
    env::{Environment, Extension},
    types::Type,
    value::{Key, Map, Opaque, Value},
};

/// Returns the environment that declares `device`.
pub fn environment() -> Environment {
    let by_domain = |value_type: Type| Type::map(Type::String, Type::map(Type::String, value_type));
    let device = Type::object(
        "kubernetes.DRADevice",
        [
            ("driver", Type::String),
            ("attributes", by_domain(Type::Dyn)),
            ("capacity", by_domain(Type::Opaque("kubernetes.Quantity".into(), Arc::new([])))),
            ("allowMultipleAllocations", Type::Bool),
        ],
    );
    Environment::new([("device", device)]).extended(Extension::Devices)
}

/// Converts a ResourceSlice device to the value of `device`. Names without a domain get that of `driver`.
pub fn value(driver: &str, device: &Json) -> Value {
    let shared = device["allowMultipleAllocations"].as_bool().unwrap_or_default();
    Value::map([
        ("driver".to_owned(), Value::string(driver)),
        ("attributes".to_owned(), by_domain(driver, &device["attributes"], attribute)),
        ("capacity".to_owned(), by_domain(driver, &device["capacity"], capacity)),
        ("allowMultipleAllocations".to_owned(), Value::Bool(shared)),
    ])
}

/// Groups named values by domain. An unknown domain evaluates to an empty map.
fn by_domain(driver: &str, named_values: &Json, convert: fn(&Json) -> Option<Value>) -> Value {
    let mut domains: BTreeMap<String, Vec<(String, Value)>> = BTreeMap::new();
    for (name, json) in named_values.as_object().into_iter().flatten() {
        let (domain, id) = name.split_once('/').unwrap_or((driver, name));
        if let Some(value) = convert(json) {
            domains.entry(domain.to_owned()).or_default().push((id.to_owned(), value));
        }
    }
    let entries = domains.into_iter().map(|(domain, values)| (Key::String(domain.into()), Value::map(values)));
    Value::Map(Arc::new(Map { missing: Some(Value::map([])), ..entries.collect() }))
}

/// Converts an attribute, which holds one value or a list of values of one type.
fn attribute(json: &Json) -> Option<Value> {
    let version = |json: &Json| json.as_str()?.parse().ok().map(|version| Opaque::Semver(version).into());
    let (kind, value) = json.as_object()?.iter().next()?;
    match kind.as_str() {
        "version" => version(value),
        "versions" => Some(Value::list(value.as_array()?.iter().filter_map(version).collect())),
        _ => Some(Value::from_json(value)),
    }
}

fn capacity(json: &Json) -> Option<Value> {
    Quantity::from_json(&json["value"]).ok().map(|quantity| Opaque::Quantity(quantity).into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{PER_CALL_LIMIT, Program};

    #[test]
    fn selectors_read_device_attributes_and_capacity() {
        let device = json!({"name": "d0", "capacity": {"memory": {"value": "4Gi"}}, "attributes": {
            "model": {"string": "big"}, "other.test/lanes": {"int": 16}, "firmware": {"version": "1.10.0"}}});
        let device = value("a.test", &device);
        let run = |text: &str| {
            let program = Program::compile(text, &environment()).expect("valid expression");
            program.run(&[("device", device.clone())], PER_CALL_LIMIT).0
        };

        for expression in [
            "device.driver == 'a.test' && !device.allowMultipleAllocations",
            "device.attributes['a.test'].model == 'big' && device.attributes['other.test'].lanes >= 8",
            "device.attributes['a.test'].firmware.isGreaterThan(semver('1.9.0'))",
            "device.capacity['a.test'].memory.isGreaterThan(quantity('1Gi'))",
            "!('unknown.test' in device.attributes) && !('x' in device.attributes['unknown.test'])",
            "cel.bind(own, device.attributes['a.test'], own.model == 'big')",
        ] {
            assert_eq!(run(expression), Ok(Value::Bool(true)), "{expression}");
        }

        let missing =
            run("device.attributes['unknown.test'].model == 'big'").expect_err("unknown domain has no attributes");
        assert_eq!(missing.to_string(), "no such key: model");
    }
}
