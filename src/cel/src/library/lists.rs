//! The list and set libraries.

use std::cmp::Ordering;

use super::{EvalResult, fail, no_overload};
use crate::{error::EvalError, functions::Declaration, limits::ELEMENTS_MAX, types::Type, value::Value};

pub(super) const FUNCTIONS: &[Declaration] = &[
    (
        "isSorted",
        is_sorted,
        &[
            "list(int).() bool",
            "list(uint).() bool",
            "list(double).() bool",
            "list(bool).() bool",
            "list(duration).() bool",
            "list(timestamp).() bool",
            "list(string).() bool",
            "list(bytes).() bool",
        ],
    ),
    ("sum", sum, &["list(int).() int", "list(uint).() uint", "list(double).() double", "list(duration).() duration"]),
    ("max", |args| extreme(args, Ordering::Greater, "max"), EXTREMES),
    ("min", |args| extreme(args, Ordering::Less, "min"), EXTREMES),
    ("indexOf", index_of, &["list(A).(A) int"]),
    ("lastIndexOf", last_index_of, &["list(A).(A) int"]),
    ("slice", slice, &["list(T).(int, int) list(T)"]),
    ("flatten", flatten, &["list(list(T)).() list(T)", "list(dyn).(int) list(dyn)"]),
    (
        "sort",
        sort,
        &[
            "list(int).() list(int)",
            "list(uint).() list(uint)",
            "list(double).() list(double)",
            "list(bool).() list(bool)",
            "list(duration).() list(duration)",
            "list(timestamp).() list(timestamp)",
            "list(string).() list(string)",
            "list(bytes).() list(bytes)",
        ],
    ),
    (
        "@sortByAssociatedKeys",
        sort_by_keys,
        &[
            "list(T).(list(int)) list(T)",
            "list(T).(list(uint)) list(T)",
            "list(T).(list(double)) list(T)",
            "list(T).(list(bool)) list(T)",
            "list(T).(list(duration)) list(T)",
            "list(T).(list(timestamp)) list(T)",
            "list(T).(list(string)) list(T)",
            "list(T).(list(bytes)) list(T)",
        ],
    ),
    ("lists.range", range, &["(int) list(int)"]),
    ("reverse", reverse, &["list(T).() list(T)"]),
    ("distinct", distinct, &["list(T).() list(T)"]),
    ("sets.contains", |args| sets(args, contains_all), &["(list(T), list(T)) bool"]),
    (
        "sets.equivalent",
        |args| sets(args, |a, b| contains_all(a, b) && contains_all(b, a)),
        &["(list(T), list(T)) bool"],
    ),
    ("sets.intersects", |args| sets(args, |a, b| b.iter().any(|item| a.contains(item))), &["(list(T), list(T)) bool"]),
];

const EXTREMES: &[&str] = &[
    "list(int).() int",
    "list(uint).() uint",
    "list(double).() double",
    "list(bool).() bool",
    "list(duration).() duration",
    "list(timestamp).() timestamp",
    "list(string).() string",
    "list(bytes).() bytes",
];

fn items(value: Option<&Value>) -> Result<&[Value], EvalError> {
    match value {
        Some(Value::List(list)) => Ok(&list.items),
        _ => Err(EvalError::NoSuchOverload),
    }
}

fn is_sorted(args: &[Value]) -> EvalResult {
    for pair in items(args.first())?.windows(2) {
        if pair[0].compare(&pair[1])? == Some(Ordering::Greater) {
            return Ok(Value::Bool(false));
        }
    }
    Ok(Value::Bool(true))
}

/// Returns the sum of an empty list whose elements have the type `ty`.
pub(crate) fn zero(ty: &Type) -> Value {
    match ty {
        Type::Uint => Value::Uint(0),
        Type::Double => Value::Double(0.0),
        Type::Duration => Value::Duration(0),
        _ => Value::Int(0),
    }
}

/// The type checker adds the result of [`zero`] as a second argument.
fn sum(args: &[Value]) -> EvalResult {
    let add = crate::functions::find("_+_").map(|function| function.run).ok_or(EvalError::NoSuchOverload)?;
    let [Value::List(list), zero] = args else { return no_overload() };
    let mut rest = list.items.iter().cloned();
    match rest.next() {
        None => Ok(zero.clone()),
        Some(first @ (Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::Duration(_))) => {
            rest.try_fold(first, |total, item| add(&[total, item]))
        }
        Some(_) => no_overload(),
    }
}

fn extreme(args: &[Value], ordering: Ordering, name: &str) -> EvalResult {
    let mut rest = items(args.first())?.iter();
    let Some(mut best) = rest.next() else { return fail(format!("{name} called on empty list")) };
    for item in rest {
        if item.compare(best)? == Some(ordering) {
            best = item;
        }
    }
    Ok(best.clone())
}

fn index_value(position: Option<usize>) -> Value {
    Value::Int(position.and_then(|index| i64::try_from(index).ok()).unwrap_or(-1))
}

pub(super) fn index_of(args: &[Value]) -> EvalResult {
    let [list, needle] = args else { return no_overload() };
    Ok(index_value(items(Some(list))?.iter().position(|item| item == needle)))
}

pub(super) fn last_index_of(args: &[Value]) -> EvalResult {
    let [list, needle] = args else { return no_overload() };
    Ok(index_value(items(Some(list))?.iter().rposition(|item| item == needle)))
}

fn slice(args: &[Value]) -> EvalResult {
    let [list, Value::Int(start), Value::Int(end)] = args else { return no_overload() };
    let items = items(Some(list))?;
    let (Ok(from), Ok(to)) = (usize::try_from(*start), usize::try_from(*end)) else {
        return fail(format!("cannot slice({start}, {end}), negative indexes not supported"));
    };
    if from > to {
        return fail(format!("cannot slice({start}, {end}), start index must be less than or equal to end index"));
    }

    match items.get(from..to) {
        Some(part) => Ok(Value::list(part.to_vec())),
        None => fail(format!("cannot slice({start}, {end}), list is length {}", items.len())),
    }
}

fn flatten(args: &[Value]) -> EvalResult {
    fn flat(items: &[Value], depth: i64, out: &mut Vec<Value>) {
        for item in items {
            match item {
                Value::List(list) if depth > 0 => flat(&list.items, depth - 1, out),
                other => out.push(other.clone()),
            }
        }
    }

    let depth = match args.get(1) {
        None => 1,
        Some(Value::Int(depth)) if *depth >= 0 => *depth,
        Some(Value::Int(_)) => return fail("level must be non-negative"),
        Some(_) => return no_overload(),
    };
    let mut out = Vec::new();
    flat(items(args.first())?, depth, &mut out);
    Ok(Value::list(out))
}

/// Returns the indexes of `keys` in sorted order.
fn sorted_indexes(keys: &[Value]) -> Result<Vec<usize>, EvalError> {
    for key in keys {
        if std::mem::discriminant(key) != std::mem::discriminant(&keys[0]) {
            return Err(EvalError::other("list elements must have the same type"));
        }
        let order = key.compare(key).map_err(|_| EvalError::other("list elements must be comparable"))?;
        order.ok_or_else(|| EvalError::other("NaN values cannot be ordered"))?;
    }

    let mut indexes: Vec<usize> = (0..keys.len()).collect();
    indexes.sort_by(|one, other| keys[*one].compare(&keys[*other]).ok().flatten().unwrap_or(Ordering::Equal));
    Ok(indexes)
}

fn sort(args: &[Value]) -> EvalResult {
    let items = items(args.first())?;
    Ok(Value::list(sorted_indexes(items)?.into_iter().map(|index| items[index].clone()).collect()))
}

fn sort_by_keys(args: &[Value]) -> EvalResult {
    let (list, keys) = (items(args.first())?, items(args.get(1))?);
    if list.len() != keys.len() {
        return fail(format!(
            "@sortByAssociatedKeys() expected a list of the same size as the associated keys list, but got {} and {} elements respectively",
            list.len(),
            keys.len()
        ));
    }
    Ok(Value::list(sorted_indexes(keys)?.into_iter().map(|index| list[index].clone()).collect()))
}

fn range(args: &[Value]) -> EvalResult {
    match args {
        // A longer list would exceed the cost limit anyway.
        [Value::Int(count)] if usize::try_from(*count).is_ok_and(|count| count > ELEMENTS_MAX) => {
            Err(EvalError::CostExceeded)
        }
        [Value::Int(count)] => Ok(Value::list((0..*count).map(Value::Int).collect())),
        _ => no_overload(),
    }
}

fn reverse(args: &[Value]) -> EvalResult {
    Ok(Value::list(items(args.first())?.iter().rev().cloned().collect()))
}

fn distinct(args: &[Value]) -> EvalResult {
    let mut out: Vec<Value> = Vec::new();
    for item in items(args.first())? {
        if !out.contains(item) {
            out.push(item.clone());
        }
    }
    Ok(Value::list(out))
}

fn contains_all(superset: &[Value], subset: &[Value]) -> bool {
    subset.iter().all(|item| superset.contains(item))
}

fn sets(args: &[Value], predicate: fn(&[Value], &[Value]) -> bool) -> EvalResult {
    Ok(Value::Bool(predicate(items(args.first())?, items(args.get(1))?)))
}
