//! Bounds on the memory, stack and time of an evaluation.
//!
//! Kubernetes' cost model does not provide them. It charges 1 for joining two lists and only the top level of a
//! comparison, so a short expression can double a value a hundred times. These limits are far above what a rule needs
//! for the largest request, and are reported like the cost limit.

use std::sync::Arc;

use crate::{
    error::EvalError,
    value::{Key, Value},
};

/// The weight of a value that is not a string. A string weighs one more per byte.
const NODE_WEIGHT: u64 = 16;
/// Maximum weight of a value. A request of 3 MiB weighs at most 24 Mi.
const WEIGHT_MAX: u64 = 64 << 20;
/// Maximum nesting of a value. Comparing, converting and dropping it are recursive.
const DEPTH_MAX: u32 = 300;
/// Maximum total size of the strings and lists that functions return.
const ALLOCATED_BYTES_MAX: usize = 64 << 20;
/// Maximum length of a list that a function builds from a number or a string.
pub(crate) const ELEMENTS_MAX: usize = 1_000_000;
/// Maximum total weight that functions traverse, which takes a few seconds.
const TRAVERSED_MAX: u64 = 1 << 32;

/// The size of a value as a tree: a part that is shared counts each time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Extent {
    weight: u64,
    depth: u32,
}

impl Extent {
    /// Returns the extent of the contents of a container.
    pub(crate) fn of<'v>(values: impl IntoIterator<Item = &'v Value>) -> Self {
        let mut extent = Self::default();
        values.into_iter().for_each(|value| extent.add(value));
        extent
    }

    pub(crate) fn add(&mut self, value: &Value) {
        let extent = Self::of_value(value);
        self.weight = self.weight.saturating_add(extent.weight);
        self.depth = self.depth.max(extent.depth);
    }

    fn of_value(value: &Value) -> Self {
        let contents = match value {
            Value::String(text) => Self { weight: text.len() as u64, depth: 0 },
            Value::Bytes(bytes) => Self { weight: bytes.len() as u64, depth: 0 },
            Value::List(list) => list.extent,
            Value::Map(map) => map.extent,
            Value::Optional(Some(inner)) => Self::of_value(inner),
            _ => Self::default(),
        };
        Self { weight: contents.weight.saturating_add(NODE_WEIGHT), depth: contents.depth + 1 }
    }

    pub(crate) fn check(self) -> Result<(), EvalError> {
        ensure(self.weight <= WEIGHT_MAX && self.depth <= DEPTH_MAX)
    }
}

fn ensure(is_within_limit: bool) -> Result<(), EvalError> {
    if is_within_limit { Ok(()) } else { Err(EvalError::CostExceeded) }
}

/// Checks the length of a string before it is built.
pub(crate) fn check_length(bytes: usize) -> Result<(), EvalError> {
    ensure(bytes <= ALLOCATED_BYTES_MAX)
}

/// Builds a list of at most [`ELEMENTS_MAX`] strings.
pub(crate) fn string_list<'t>(parts: impl Iterator<Item = &'t str>) -> Result<Value, EvalError> {
    let parts: Vec<&str> = parts.take(ELEMENTS_MAX + 1).collect();
    ensure(parts.len() <= ELEMENTS_MAX)?;
    Ok(Value::list(parts.into_iter().map(Value::string).collect()))
}

/// The resources that the function calls of one evaluation have used.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    allocated_bytes: usize,
    traversed: u64,
}

impl Usage {
    /// Accounts for the work that a call is about to do.
    pub(crate) fn before_call(&mut self, name: &str, args: &[Value]) -> Result<(), EvalError> {
        let weight = |value: &Value| Extent::of_value(value).weight;
        let traversed = match (name, args) {
            ("_[_]" | "_[?_]" | "_?._" | "startsWith" | "endsWith", [_, other]) | ("@in", [other, Value::Map(_)]) => {
                weight(other)
            }
            ("size", [Value::List(_) | Value::Map(_)])
            | ("dyn" | "type" | "first" | "last" | "optional.of" | "value" | "hasValue" | "or" | "orValue", _) => 0,
            ("_==_" | "_!=_", [one, other]) => weight(one).min(weight(other)),
            ("distinct" | "sets.contains" | "sets.equivalent" | "sets.intersects", [first, ..]) => {
                args.last().map_or(0, weight).saturating_mul(first.size())
            }
            _ => Extent::of(args).weight,
        };
        self.traversed = self.traversed.saturating_add(traversed);
        ensure(self.traversed <= TRAVERSED_MAX)
    }

    /// Accounts for the entries that a comprehension is about to copy from a map into its result.
    pub(crate) fn before_insert(&mut self, operands: &[Value]) -> Result<(), EvalError> {
        if let [Value::Map(map)] = operands {
            self.allocated_bytes += map.entries.len() * size_of::<(Key, Value)>();
        }
        check_length(self.allocated_bytes)
    }

    /// Accounts for the result of a call, unless it is a part of an argument.
    pub(crate) fn after_call(&mut self, result: &Value) -> Result<(), EvalError> {
        self.allocated_bytes += match result {
            Value::String(text) if Arc::strong_count(text) == 1 => text.len(),
            Value::Bytes(bytes) if Arc::strong_count(bytes) == 1 => bytes.len(),
            Value::List(list) if Arc::strong_count(list) == 1 => size_of_val(list.items.as_slice()),
            _ => 0,
        };
        check_length(self.allocated_bytes)?;
        Extent::of_value(result).check()
    }
}
