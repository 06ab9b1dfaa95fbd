//! Regular expression functions, with RE2 syntax.

use regex::Regex;

use super::{EvalResult, no_overload};
use crate::{error::EvalError, functions::Declaration, value::Value};

pub(super) const FUNCTIONS: &[Declaration] = &[
    ("matches", matches, &["string.(string) bool", "(string, string) bool"]),
    ("find", find, &["string.(string) string"]),
    ("findAll", find_all, &["string.(string) list(string)", "string.(string, int) list(string)"]),
];

/// Compiles a pattern.
pub(crate) fn compile(pattern: &str) -> Result<Regex, EvalError> {
    apimachinery::re2::compile(pattern).map_err(|_| EvalError::other(format!("error parsing regexp: `{pattern}`")))
}

fn matches(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text), Value::String(pattern)] => Ok(Value::Bool(compile(pattern)?.is_match(text))),
        _ => no_overload(),
    }
}

fn find(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text), Value::String(pattern)] => {
            Ok(Value::string(compile(pattern)?.find(text).map_or("", |found| found.as_str())))
        }
        _ => no_overload(),
    }
}

fn find_all(args: &[Value]) -> EvalResult {
    let (text, pattern, limit) = match args {
        [Value::String(text), Value::String(pattern)] => (text, pattern, usize::MAX),
        [Value::String(text), Value::String(pattern), Value::Int(limit)] => {
            (text, pattern, usize::try_from(*limit).unwrap_or(usize::MAX))
        }
        _ => return no_overload(),
    };
    let regex = compile(pattern)?;
    Ok(Value::list(regex.find_iter(text).take(limit).map(|found| Value::string(found.as_str())).collect()))
}
