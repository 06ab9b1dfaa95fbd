//! The cost that the evaluator charges for a function call.

use super::{AUTHORIZER_CHECK_COST, LIST_CREATE_COST, REGEX_LENGTH_FACTOR, STRING_TRAVERSAL_FACTOR, scaled};
use crate::value::Value;

/// Returns the runtime cost of a call that is known before it runs.
pub(crate) fn call_cost(name: &str, args: &[Value]) -> u64 {
    let size = |index: usize| args.get(index).map_or(0, Value::size);
    let is_string = matches!(args.first(), Some(Value::String(_) | Value::Bytes(_)));
    let list = |size: u64, factor: f64| scaled(size, factor).saturating_add(1 + LIST_CREATE_COST);
    let squared = |index: usize| {
        let has_strings = matches!(args.get(index), Some(Value::List(list)) if matches!(list.items.first(), Some(Value::String(_) | Value::Bytes(_))));
        list(size(index).saturating_mul(size(index)), if has_strings { 2.0 + STRING_TRAVERSAL_FACTOR } else { 2.0 })
    };

    match name {
        "check" => AUTHORIZER_CHECK_COST,
        "isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf" => traversal_cost(&args[0]),
        "url" | "lowerAscii" | "upperAscii" | "substring" | "trim" | "cidr" | "isIP" | "isCIDR" | "quantity"
        | "isQuantity" | "semver" | "isSemver" | "startsWith" | "endsWith" | "strings.quote" | "format" => {
            scaled(size(0), STRING_TRAVERSAL_FACTOR)
        }
        "ip" if is_string => scaled(size(0), STRING_TRAVERSAL_FACTOR),
        "bytes" | "string" if is_string => scaled(size(0), STRING_TRAVERSAL_FACTOR),
        "replace" | "split" | "ip.isCanonical" => scaled(size(0), 2.0 * STRING_TRAVERSAL_FACTOR),
        "find" | "findAll" | "matches" => scaled(size(0).saturating_add(1), STRING_TRAVERSAL_FACTOR)
            .saturating_mul(scaled(size(1), REGEX_LENGTH_FACTOR)),
        "validate" => {
            let pattern = match args.first() {
                Some(Value::Opaque(opaque)) => match &**opaque {
                    crate::value::Opaque::Format(format) => format.pattern_size,
                    _ => 0,
                },
                _ => 0,
            };
            scaled(size(1).saturating_add(1), STRING_TRAVERSAL_FACTOR)
                .saturating_mul(scaled(pattern, REGEX_LENGTH_FACTOR))
        }
        "containsIP" | "containsCIDR" => {
            let mut cost = scaled(2 * size(0), STRING_TRAVERSAL_FACTOR);
            if name == "containsCIDR" {
                cost += scaled(size(0), STRING_TRAVERSAL_FACTOR) + 1;
            }
            if matches!(args.get(1), Some(Value::String(_))) {
                cost += scaled(size(1), STRING_TRAVERSAL_FACTOR);
            }
            cost
        }
        "contains" => scaled(size(0), STRING_TRAVERSAL_FACTOR).saturating_mul(scaled(size(1), STRING_TRAVERSAL_FACTOR)),
        "@in" => match args.get(1) {
            Some(Value::List(list)) => list.items.len() as u64,
            _ => 1,
        },
        "_==_" | "_!=_" => scaled(size(0).min(size(1)), STRING_TRAVERSAL_FACTOR),
        "_<_" | "_<=_" | "_>_" | "_>=_" if is_string => scaled(size(0).min(size(1)), STRING_TRAVERSAL_FACTOR),
        "_+_" if is_string => scaled(size(0).saturating_add(size(1)), STRING_TRAVERSAL_FACTOR),
        "sets.contains" | "sets.intersects" => size(0).saturating_mul(size(1)).saturating_add(1),
        "sets.equivalent" => scaled(size(0).saturating_mul(size(1)), 2.0).saturating_add(1),
        "join" | "slice" | "lists.range" => 0,
        "reverse" | "flatten" => list(size(0), 1.0),
        "distinct" | "sort" => squared(0),
        "@sortByAssociatedKeys" => squared(1),
        _ => 1,
    }
}

/// Returns the runtime cost of a call that depends on its result.
pub(crate) fn result_cost(name: &str, result: &Value) -> u64 {
    match name {
        "join" => scaled(result.size(), 2.0 * STRING_TRAVERSAL_FACTOR),
        "slice" | "lists.range" => result.size() + 1 + LIST_CREATE_COST,
        _ => 0,
    }
}

/// Returns the cost of traversing a whole value.
fn traversal_cost(value: &Value) -> u64 {
    match value {
        Value::String(text) => text.len() as u64 / 10,
        Value::Bytes(bytes) => bytes.len() as u64 / 10,
        Value::List(list) => list.items.iter().map(traversal_cost).sum(),
        Value::Map(map) => {
            map.entries.iter().map(|(key, value)| traversal_cost(&key.value()) + traversal_cost(value)).sum()
        }
        _ => 1,
    }
}
