//! The Kubernetes quantity library.

use std::cmp::Ordering;

use apimachinery::quantity::{Format, Quantity};

use super::{EvalResult, fail, no_overload};
use crate::{
    functions::Declaration,
    value::{Opaque, Value},
};

pub(super) const FUNCTIONS: &[Declaration] = &[
    ("quantity", new_quantity, &["(string) kubernetes.Quantity"]),
    ("isQuantity", is_quantity, &["(string) bool"]),
    (
        "sign",
        |args| map_quantity(args, |quantity| Value::Int(quantity.sign().into())),
        &["kubernetes.Quantity.() int", "(kubernetes.Quantity) int"],
    ),
    (
        "isInteger",
        |args| map_quantity(args, |quantity| Value::Bool(quantity.as_i64().is_some())),
        &["kubernetes.Quantity.() bool"],
    ),
    ("asInteger", as_integer, &["kubernetes.Quantity.() int"]),
    (
        "asApproximateFloat",
        |args| map_quantity(args, |quantity| Value::Double(quantity.as_f64())),
        &["kubernetes.Quantity.() double"],
    ),
    (
        "add",
        |args| arithmetic(args, Quantity::add),
        &[
            "kubernetes.Quantity.(kubernetes.Quantity) kubernetes.Quantity",
            "kubernetes.Quantity.(int) kubernetes.Quantity",
        ],
    ),
    (
        "sub",
        |args| arithmetic(args, Quantity::sub),
        &[
            "kubernetes.Quantity.(kubernetes.Quantity) kubernetes.Quantity",
            "kubernetes.Quantity.(int) kubernetes.Quantity",
        ],
    ),
    (
        "isGreaterThan",
        |args| test_order(args, Ordering::is_gt),
        &["kubernetes.Quantity.(kubernetes.Quantity) bool", "kubernetes.Semver.(kubernetes.Semver) bool"],
    ),
    (
        "isLessThan",
        |args| test_order(args, Ordering::is_lt),
        &["kubernetes.Quantity.(kubernetes.Quantity) bool", "kubernetes.Semver.(kubernetes.Semver) bool"],
    ),
    (
        "compareTo",
        compare_to,
        &["kubernetes.Quantity.(kubernetes.Quantity) int", "kubernetes.Semver.(kubernetes.Semver) int"],
    ),
];

fn new_quantity(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text)] => match text.parse::<Quantity>() {
            Ok(quantity) => Ok(Opaque::Quantity(quantity).into()),
            Err(error) => fail(error.to_string()),
        },
        _ => no_overload(),
    }
}

fn is_quantity(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text)] => Ok(Value::Bool(text.parse::<Quantity>().is_ok())),
        _ => no_overload(),
    }
}

fn quantity(value: Option<&Value>) -> Option<&Quantity> {
    match value {
        Some(Value::Opaque(opaque)) => match &**opaque {
            Opaque::Quantity(quantity) => Some(quantity),
            _ => None,
        },
        _ => None,
    }
}

fn map_quantity(args: &[Value], getter: fn(&Quantity) -> Value) -> EvalResult {
    quantity(args.first()).map_or_else(no_overload, |quantity| Ok(getter(quantity)))
}

fn as_integer(args: &[Value]) -> EvalResult {
    match quantity(args.first()).map(Quantity::as_i64) {
        Some(Some(value)) => Ok(Value::Int(value)),
        Some(None) => fail("cannot convert value to integer"),
        None => no_overload(),
    }
}

fn arithmetic(args: &[Value], operation: fn(&mut Quantity, &Quantity)) -> EvalResult {
    let Some(mut result) = quantity(args.first()).cloned() else { return no_overload() };
    match args.get(1) {
        Some(Value::Int(number)) => operation(&mut result, &Quantity::from_i64(*number, Format::DecimalExponent)),
        other => match quantity(other) {
            Some(other) => operation(&mut result, other),
            None => return no_overload(),
        },
    }
    Ok(Opaque::Quantity(result).into())
}

/// Compares two quantities or two semantic versions.
fn order(args: &[Value]) -> Option<Ordering> {
    let [Value::Opaque(one), Value::Opaque(other)] = args else { return None };
    match (&**one, &**other) {
        (Opaque::Quantity(one), Opaque::Quantity(other)) => Some(one.cmp(other)),
        (Opaque::Semver(one), Opaque::Semver(other)) => Some(one.cmp_precedence(other)),
        _ => None,
    }
}

fn test_order(args: &[Value], predicate: fn(Ordering) -> bool) -> EvalResult {
    order(args).map_or_else(no_overload, |order| Ok(Value::Bool(predicate(order))))
}

fn compare_to(args: &[Value]) -> EvalResult {
    order(args).map_or_else(no_overload, |order| Ok(Value::Int(order as i64)))
}
