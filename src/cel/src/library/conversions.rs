//! Type conversion functions.

use super::{EvalResult, fail, no_overload};
use crate::{error::EvalError, functions::Declaration, timestamp::Timestamp, value::Value};

pub(super) const FUNCTIONS: &[Declaration] = &[
    ("type", |args| Ok(Value::Type(args[0].type_of())), &["(A) type(A)"]),
    ("dyn", |args| Ok(args[0].clone()), &["(A) dyn"]),
    ("bool", to_bool, &["(bool) bool", "(string) bool"]),
    ("bytes", to_bytes, &["(bytes) bytes", "(string) bytes"]),
    ("double", to_double, &["(double) double", "(int) double", "(string) double", "(uint) double"]),
    ("duration", to_duration, &["(duration) duration", "(int) duration", "(string) duration"]),
    ("int", to_int, &["(int) int", "(double) int", "(duration) int", "(string) int", "(timestamp) int", "(uint) int"]),
    (
        "string",
        |args| Ok(Value::string(&stringify(&args[0])?)),
        &[
            "(string) string",
            "(bool) string",
            "(bytes) string",
            "(double) string",
            "(duration) string",
            "(int) string",
            "(timestamp) string",
            "(uint) string",
            "(net.IP) string",
            "(net.CIDR) string",
        ],
    ),
    ("timestamp", to_timestamp, &["(timestamp) timestamp", "(int) timestamp", "(string) timestamp"]),
    ("uint", to_uint, &["(uint) uint", "(double) uint", "(int) uint", "(string) uint"]),
];

fn conversion_error(from: &str, to: &str) -> EvalResult {
    fail(format!("type conversion error from '{from}' to '{to}'"))
}

fn to_bool(args: &[Value]) -> EvalResult {
    match args {
        [Value::Bool(_)] => Ok(args[0].clone()),
        [Value::String(text)] => match &**text {
            "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(Value::Bool(true)),
            "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(Value::Bool(false)),
            _ => conversion_error("string", "bool"),
        },
        _ => no_overload(),
    }
}

fn to_bytes(args: &[Value]) -> EvalResult {
    match args {
        [Value::Bytes(_)] => Ok(args[0].clone()),
        [Value::String(text)] => Ok(Value::Bytes(text.as_bytes().into())),
        _ => no_overload(),
    }
}

#[allow(clippy::cast_precision_loss, reason = "CEL specifies a lossy conversion")]
fn to_double(args: &[Value]) -> EvalResult {
    match args {
        [Value::Double(_)] => Ok(args[0].clone()),
        [Value::Int(value)] => Ok(Value::Double(*value as f64)),
        [Value::Uint(value)] => Ok(Value::Double(*value as f64)),
        [Value::String(text)] => match text.parse::<f64>() {
            // A number that is too large does not become infinity.
            Ok(value) if value.is_finite() || !text.contains(|c: char| c.is_ascii_digit()) => Ok(Value::Double(value)),
            _ => conversion_error("string", "double"),
        },
        _ => no_overload(),
    }
}

fn to_duration(args: &[Value]) -> EvalResult {
    match args {
        [Value::Duration(_)] => Ok(args[0].clone()),
        [Value::Int(value)] => Ok(Value::Duration(*value)),
        [Value::String(text)] => match apimachinery::duration::parse_go(text) {
            Some(nanos) => Ok(Value::Duration(nanos)),
            None => conversion_error("string", "google.protobuf.Duration"),
        },
        _ => no_overload(),
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_precision_loss, reason = "the range is checked first")]
fn to_int(args: &[Value]) -> EvalResult {
    match args {
        [Value::Int(_)] => Ok(args[0].clone()),
        [Value::Double(value)] if *value > i64::MIN as f64 && *value < i64::MAX as f64 => Ok(Value::Int(*value as i64)),
        [Value::Double(_)] => fail("integer overflow"),
        [Value::Duration(nanos)] => Ok(Value::Int(*nanos)),
        [Value::Timestamp(timestamp)] => Ok(Value::Int(timestamp.seconds())),
        [Value::Uint(value)] => match i64::try_from(*value) {
            Ok(value) => Ok(Value::Int(value)),
            Err(_) => fail("integer overflow"),
        },
        [Value::String(text)] => match text.parse() {
            Ok(value) => Ok(Value::Int(value)),
            Err(_) => conversion_error("string", "int"),
        },
        _ => no_overload(),
    }
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "the range is checked first"
)]
fn to_uint(args: &[Value]) -> EvalResult {
    match args {
        [Value::Uint(_)] => Ok(args[0].clone()),
        [Value::Int(value)] => match u64::try_from(*value) {
            Ok(value) => Ok(Value::Uint(value)),
            Err(_) => fail("unsigned integer overflow"),
        },
        [Value::Double(value)] if *value >= 0.0 && *value < u64::MAX as f64 => Ok(Value::Uint(*value as u64)),
        [Value::Double(_)] => fail("unsigned integer overflow"),
        [Value::String(text)] => match text.parse() {
            Ok(value) if !text.starts_with('+') => Ok(Value::Uint(value)),
            _ => conversion_error("string", "uint"),
        },
        _ => no_overload(),
    }
}

fn to_timestamp(args: &[Value]) -> EvalResult {
    let parsed = match args {
        [Value::Timestamp(_)] => return Ok(args[0].clone()),
        [Value::Int(seconds)] => Timestamp::from_seconds(*seconds),
        [Value::String(text)] => match Timestamp::parse(text) {
            Some(timestamp) => Some(timestamp),
            None => return conversion_error("string", "google.protobuf.Timestamp"),
        },
        _ => return no_overload(),
    };
    match parsed.filter(|timestamp| timestamp.is_in_range()) {
        Some(timestamp) => Ok(Value::Timestamp(timestamp)),
        None => fail("timestamp overflow"),
    }
}

/// Converts a value to a string, as `string()` does.
pub(crate) fn stringify(value: &Value) -> Result<String, EvalError> {
    Ok(match value {
        Value::String(text) => text.to_string(),
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Uint(value) => value.to_string(),
        Value::Double(value) => format_double(*value),
        Value::Bytes(bytes) => std::str::from_utf8(bytes)
            .map_err(|_| EvalError::other("invalid UTF-8 in bytes, cannot convert to string"))?
            .to_owned(),
        Value::Duration(nanos) => format_duration(*nanos),
        Value::Timestamp(timestamp) => timestamp.to_string(),
        Value::Type(ty) => ty.name().to_owned(),
        Value::Opaque(opaque) => match &**opaque {
            crate::value::Opaque::Ip(ip) => ip.to_string(),
            crate::value::Opaque::Cidr(cidr) => cidr.to_string(),
            _ => return Err(EvalError::NoSuchOverload),
        },
        _ => return Err(EvalError::NoSuchOverload),
    })
}

/// Formats a double like Go's `%g`.
fn format_double(value: f64) -> String {
    let scientific = format!("{value:e}");
    match scientific.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>().unwrap_or_default())) {
        Some((_, -4..6)) => value.to_string(),
        Some((digits, exponent)) => format!("{digits}e{exponent:+03}"),
        None if value.is_nan() => "NaN".into(),
        None => if value > 0.0 { "+Inf" } else { "-Inf" }.into(),
    }
}

/// Formats a duration in seconds, such as `1.5s`.
fn format_duration(nanos: i64) -> String {
    let (whole, rest) = (nanos / 1_000_000_000, (nanos % 1_000_000_000).unsigned_abs());
    let sign = if nanos < 0 && whole == 0 { "-" } else { "" };
    let fraction = format!("{rest:09}");
    match fraction.trim_end_matches('0') {
        "" => format!("{sign}{whole}s"),
        digits => format!("{sign}{whole}.{digits}s"),
    }
}
