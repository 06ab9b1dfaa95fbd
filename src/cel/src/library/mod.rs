//! The CEL standard library, the cel-go extensions and the Kubernetes libraries, one module each.

pub(crate) mod authorizer;
pub(crate) mod conversions;
pub(crate) mod format;
pub(crate) mod ip;
pub(crate) mod lists;
pub(crate) mod operators;
mod optional;
mod quantity;
pub(crate) mod regex;
mod semver;
mod string_format;
mod strings;
mod time;
pub(crate) mod url;

use crate::{error::EvalError, functions::Declaration, value::Value};

pub(crate) use operators::insert;

type EvalResult = Result<Value, EvalError>;

/// Iterates over the declarations of all libraries.
pub(crate) fn declarations() -> impl Iterator<Item = &'static Declaration> {
    [
        operators::FUNCTIONS,
        conversions::FUNCTIONS,
        time::FUNCTIONS,
        strings::FUNCTIONS,
        string_format::FUNCTIONS,
        lists::FUNCTIONS,
        optional::FUNCTIONS,
        regex::FUNCTIONS,
        url::FUNCTIONS,
        quantity::FUNCTIONS,
        ip::FUNCTIONS,
        semver::FUNCTIONS,
        format::FUNCTIONS,
        authorizer::FUNCTIONS,
    ]
    .into_iter()
    .flatten()
}

fn no_overload() -> EvalResult {
    Err(EvalError::NoSuchOverload)
}

fn fail(message: impl Into<String>) -> EvalResult {
    Err(EvalError::other(message))
}
