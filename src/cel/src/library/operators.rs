//! Operators. The evaluator implements the short-circuiting ones.

use std::{cmp::Ordering, sync::Arc};

use super::{EvalResult, fail, no_overload};
use crate::{
    error::EvalError,
    functions::Declaration,
    timestamp::Timestamp,
    value::{Key, Map, Opaque, Value},
};

macro_rules! comparison_signatures {
    () => {
        &[
            "(bool, bool) bool",
            "(int, int) bool",
            "(int, double) bool",
            "(int, uint) bool",
            "(uint, uint) bool",
            "(uint, double) bool",
            "(uint, int) bool",
            "(double, double) bool",
            "(double, int) bool",
            "(double, uint) bool",
            "(string, string) bool",
            "(bytes, bytes) bool",
            "(timestamp, timestamp) bool",
            "(duration, duration) bool",
        ]
    };
}

pub(super) const FUNCTIONS: &[Declaration] = &[
    ("_?_:_", lazy, &["(bool, A, A) A"]),
    ("_&&_", lazy, &["(bool, bool) bool"]),
    ("_||_", lazy, &["(bool, bool) bool"]),
    ("@not_strictly_false", lazy, &["(bool) bool"]),
    ("!_", not, &["(bool) bool"]),
    ("-_", negate, &["(double) double", "(int) int"]),
    ("_==_", |args| Ok(Value::Bool(args[0] == args[1])), &["(A, A) bool"]),
    ("_!=_", |args| Ok(Value::Bool(args[0] != args[1])), &["(A, A) bool"]),
    ("_<_", |args| compare(args, |order| order == Ordering::Less), comparison_signatures!()),
    ("_<=_", |args| compare(args, |order| order != Ordering::Greater), comparison_signatures!()),
    ("_>_", |args| compare(args, |order| order == Ordering::Greater), comparison_signatures!()),
    ("_>=_", |args| compare(args, |order| order != Ordering::Less), comparison_signatures!()),
    (
        "_+_",
        add,
        &[
            "(bytes, bytes) bytes",
            "(double, double) double",
            "(duration, duration) duration",
            "(duration, timestamp) timestamp",
            "(timestamp, duration) timestamp",
            "(int, int) int",
            "(list(A), list(A)) list(A)",
            "(string, string) string",
            "(uint, uint) uint",
        ],
    ),
    (
        "_-_",
        subtract,
        &[
            "(double, double) double",
            "(duration, duration) duration",
            "(int, int) int",
            "(timestamp, duration) timestamp",
            "(timestamp, timestamp) duration",
            "(uint, uint) uint",
        ],
    ),
    ("_*_", multiply, &["(double, double) double", "(int, int) int", "(uint, uint) uint"]),
    ("_/_", divide, &["(double, double) double", "(int, int) int", "(uint, uint) uint"]),
    ("_%_", modulo, &["(int, int) int", "(uint, uint) uint"]),
    ("@in", contains, &["(A, list(A)) bool", "(A, map(A, B)) bool"]),
    (
        "_[_]",
        index,
        &[
            "(list(A), int) A",
            "(map(A, B), A) B",
            "(optional(list(V)), int) optional(V)",
            "(optional(map(K, V)), K) optional(V)",
        ],
    ),
    (
        "_[?_]",
        optional_index,
        &[
            "(list(V), int) optional(V)",
            "(optional(list(V)), int) optional(V)",
            "(map(K, V), K) optional(V)",
            "(optional(map(K, V)), K) optional(V)",
        ],
    ),
    ("_?._", optional_index, &["(dyn, string) optional(V)"]),
    (
        "size",
        size,
        &[
            "(bytes) int",
            "bytes.() int",
            "(list(A)) int",
            "list(A).() int",
            "(map(A, B)) int",
            "map(A, B).() int",
            "(string) int",
            "string.() int",
        ],
    ),
    ("cel.@mapInsert", map_insert, &["(map(K, V), K, V) map(K, V)", "(map(K, V), map(K, V)) map(K, V)"]),
    ("includes", includes, &["dyn.(dyn) bool"]),
];

/// Placeholder for the operators that the evaluator implements.
fn lazy(_: &[Value]) -> EvalResult {
    no_overload()
}

fn not(args: &[Value]) -> EvalResult {
    match args {
        [Value::Bool(value)] => Ok(Value::Bool(!value)),
        _ => no_overload(),
    }
}

fn negate(args: &[Value]) -> EvalResult {
    match args {
        [Value::Int(value)] => int(value.checked_neg()),
        [Value::Double(value)] => Ok(Value::Double(-value)),
        _ => no_overload(),
    }
}

fn compare(args: &[Value], accepts: fn(Ordering) -> bool) -> EvalResult {
    let [one, other] = args else { return no_overload() };
    one.compare(other)?.map_or_else(|| fail("NaN values cannot be ordered"), |order| Ok(Value::Bool(accepts(order))))
}

fn int(value: Option<i64>) -> EvalResult {
    value.map(Value::Int).ok_or_else(|| EvalError::other("integer overflow"))
}

fn uint(value: Option<u64>) -> EvalResult {
    value.map(Value::Uint).ok_or_else(|| EvalError::other("unsigned integer overflow"))
}

fn duration(value: Option<i64>) -> EvalResult {
    value.map(Value::Duration).ok_or_else(|| EvalError::other("integer overflow"))
}

fn add_duration(timestamp: Timestamp, nanos: i128) -> EvalResult {
    timestamp.checked_add(nanos).map_or_else(|| fail("timestamp overflow"), |sum| Ok(Value::Timestamp(sum)))
}

fn add(args: &[Value]) -> EvalResult {
    match args {
        [Value::Int(one), Value::Int(other)] => int(one.checked_add(*other)),
        [Value::Uint(one), Value::Uint(other)] => uint(one.checked_add(*other)),
        [Value::Double(one), Value::Double(other)] => Ok(Value::Double(one + other)),
        [Value::String(one), Value::String(other)] => Ok(Value::string(&format!("{one}{other}"))),
        [Value::Bytes(one), Value::Bytes(other)] => Ok(Value::Bytes([&**one, &**other].concat().into())),
        [Value::List(one), Value::List(other)] => Ok(Value::List(Arc::new(one.concat(other)))),
        [Value::Duration(one), Value::Duration(other)] => duration(one.checked_add(*other)),
        [Value::Duration(nanos), Value::Timestamp(timestamp)]
        | [Value::Timestamp(timestamp), Value::Duration(nanos)] => add_duration(*timestamp, (*nanos).into()),
        _ => no_overload(),
    }
}

fn subtract(args: &[Value]) -> EvalResult {
    match args {
        [Value::Int(one), Value::Int(other)] => int(one.checked_sub(*other)),
        [Value::Uint(one), Value::Uint(other)] => uint(one.checked_sub(*other)),
        [Value::Double(one), Value::Double(other)] => Ok(Value::Double(one - other)),
        [Value::Duration(one), Value::Duration(other)] => duration(one.checked_sub(*other)),
        [Value::Timestamp(timestamp), Value::Duration(nanos)] => add_duration(*timestamp, -i128::from(*nanos)),
        [Value::Timestamp(one), Value::Timestamp(other)] => {
            duration(i64::try_from(one.nanoseconds() - other.nanoseconds()).ok())
        }
        _ => no_overload(),
    }
}

fn multiply(args: &[Value]) -> EvalResult {
    match args {
        [Value::Int(one), Value::Int(other)] => int(one.checked_mul(*other)),
        [Value::Uint(one), Value::Uint(other)] => uint(one.checked_mul(*other)),
        [Value::Double(one), Value::Double(other)] => Ok(Value::Double(one * other)),
        _ => no_overload(),
    }
}

fn divide(args: &[Value]) -> EvalResult {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => fail("division by zero"),
        [Value::Int(one), Value::Int(other)] => int(one.checked_div(*other)),
        [Value::Uint(one), Value::Uint(other)] => uint(one.checked_div(*other)),
        [Value::Double(one), Value::Double(other)] => Ok(Value::Double(one / other)),
        _ => no_overload(),
    }
}

fn modulo(args: &[Value]) -> EvalResult {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => fail("modulus by zero"),
        [Value::Int(one), Value::Int(other)] => int(one.checked_rem(*other)),
        [Value::Uint(one), Value::Uint(other)] => uint(one.checked_rem(*other)),
        _ => no_overload(),
    }
}

fn contains(args: &[Value]) -> EvalResult {
    match args {
        [value, Value::List(list)] => Ok(Value::Bool(list.items.contains(value))),
        [key, Value::Map(map)] => Ok(Value::Bool(Key::from_value(key).is_some_and(|key| map.get(&key).is_some()))),
        _ => no_overload(),
    }
}

/// Converts a value to a list index, if it is a whole number.
fn list_index(index: &Value) -> Option<i64> {
    match Key::from_value(index)? {
        Key::Int(index) => Some(index),
        Key::Uint(index) => i64::try_from(index).ok(),
        _ => None,
    }
}

/// Returns the element at an index or key, or `None` if there is none.
fn element_at(container: &Value, index: &Value) -> Result<Option<Value>, EvalError> {
    match container {
        Value::List(list) => {
            let position = list_index(index).ok_or_else(|| match index {
                Value::Double(number) => EvalError::other(format!("unsupported index value {number} in list")),
                _ => EvalError::other(format!("unsupported index type '{}' in list", index.type_of().name())),
            })?;
            Ok(usize::try_from(position).ok().and_then(|position| list.items.get(position).cloned()))
        }
        Value::Map(map) => Ok(Key::from_value(index).and_then(|key| map.get(&key).or(map.missing.as_ref()).cloned())),
        _ => Ok(None),
    }
}

pub(crate) fn index(args: &[Value]) -> EvalResult {
    let [container, index] = args else { return no_overload() };
    if let Value::Optional(optional) = container {
        return match optional {
            Some(inner) => Ok(element_at(inner, index)?.map_or(Value::Optional(None), Value::some)),
            None => Ok(Value::Optional(None)),
        };
    }

    match element_at(container, index)? {
        Some(existing) => Ok(existing),
        None if matches!(container, Value::List(_)) => {
            fail(format!("index out of bounds: {}", list_index(index).unwrap_or_default()))
        }
        None => Err(EvalError::NoSuchKey(super::conversions::stringify(index).unwrap_or_default())),
    }
}

fn optional_index(args: &[Value]) -> EvalResult {
    let [container, index] = args else { return no_overload() };
    let container = match container {
        Value::Optional(None) => return Ok(Value::Optional(None)),
        Value::Optional(Some(inner)) => inner,
        other => other,
    };
    Ok(element_at(container, index)?.map_or(Value::Optional(None), Value::some))
}

fn size(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_)] => {
            Ok(Value::Int(i64::try_from(args[0].size()).unwrap_or(i64::MAX)))
        }
        _ => no_overload(),
    }
}

fn map_insert(args: &[Value]) -> EvalResult {
    let Some(Value::Map(map)) = args.first() else { return no_overload() };
    let mut map = (**map).clone();
    insert(&mut map, &args[1..])?;
    Ok(Value::Map(Arc::new(map)))
}

/// Inserts a key and value, or all entries of a map. Fails if a key already exists.
pub(crate) fn insert(map: &mut Map, operands: &[Value]) -> Result<(), EvalError> {
    let mut insert_one = |key: &Key, value: &Value| {
        if map.insert(key.clone(), value.clone()) {
            return map.extent.check();
        }
        let key = super::conversions::stringify(&key.value()).unwrap_or_default();
        Err(EvalError::other(format!("insert failed: key {key} already exists")))
    };

    match operands {
        [key, value] => {
            insert_one(&Key::from_value(key).ok_or_else(|| EvalError::other("unsupported key type"))?, value)
        }
        [Value::Map(other)] => other.entries.iter().try_for_each(|(key, value)| insert_one(key, value)),
        _ => Err(EvalError::NoSuchOverload),
    }
}

/// Whether a device attribute, which is a single value or a list, includes a value.
fn includes(args: &[Value]) -> EvalResult {
    let same = |one: &Value, other: &Value| match (one, other) {
        (Value::Opaque(one), Value::Opaque(other)) => match (&**one, &**other) {
            (Opaque::Semver(one), Opaque::Semver(other)) => one == other,
            _ => one == other,
        },
        _ => one == other,
    };

    match args {
        [Value::List(list), needle] => Ok(Value::Bool(list.items.iter().any(|item| same(item, needle)))),
        [value, needle] => Ok(Value::Bool(same(value, needle))),
        _ => no_overload(),
    }
}
