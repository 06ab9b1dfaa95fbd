//! Regular expression functions, with RE2 syntax.

use apimachinery::re2;
use regex::{Regex, RegexBuilder};

use super::{EvalResult, no_overload};
use crate::{error::EvalError, functions::Declaration, limits, value::Value};

/// The evaluator calls [`call`] instead, with a compiled pattern.
pub(super) const FUNCTIONS: &[Declaration] = &[
    ("matches", |_| no_overload(), &["string.(string) bool", "(string, string) bool"]),
    ("find", |_| no_overload(), &["string.(string) string"]),
    ("findAll", |_| no_overload(), &["string.(string) list(string)", "string.(string, int) list(string)"]),
];

/// A pattern is large if it compiles to more than this.
const SMALL_BYTES: usize = 64 << 10;

/// Whether the function's second operand is a pattern.
pub(crate) fn takes_pattern(function: &str) -> bool {
    matches!(function, "matches" | "find" | "findAll")
}

/// Compiles a pattern, and also returns whether it is large.
pub(crate) fn compile(pattern: &str) -> Result<(Regex, bool), EvalError> {
    let translated = re2::translate(pattern);
    let compiled = match RegexBuilder::new(&translated).size_limit(SMALL_BYTES).build() {
        Err(regex::Error::CompiledTooBig(_)) => Regex::new(&translated).map(|regex| (regex, true)),
        small => small.map(|regex| (regex, false)),
    };
    compiled.map_err(|_| EvalError::other(format!("error parsing regexp: `{pattern}`")))
}

/// Runs one of the functions. `regex` is the compiled form of `args[1]`.
pub(crate) fn call(function: &str, regex: &Regex, args: &[Value]) -> EvalResult {
    let (text, limit) = match args {
        [Value::String(text), _] => (text, usize::MAX),
        [Value::String(text), _, Value::Int(limit)] => (text, usize::try_from(*limit).unwrap_or(usize::MAX)),
        _ => return no_overload(),
    };
    match function {
        "matches" => Ok(Value::Bool(regex.is_match(text))),
        "find" => Ok(Value::string(regex.find(text).map_or("", |found| found.as_str()))),
        _ => limits::string_list(regex.find_iter(text).take(limit).map(|found| found.as_str())),
    }
}
