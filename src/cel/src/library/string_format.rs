//! `string.format`: `%s`, `%d`, `%f`, `%e`, `%b`, `%o`, `%x` and `%X`.

use apimachinery::gotext;

use super::{EvalResult, fail, no_overload};
use crate::{
    error::EvalError,
    functions::Declaration,
    limits,
    value::{Key, Value},
};

pub(super) const FUNCTIONS: &[Declaration] = &[("format", format, &["string.(list(dyn)) string"])];

const PRECISION: usize = 6;
const PRECISION_MAX: usize = 1000;

fn format_error(message: impl Into<String>) -> EvalError {
    EvalError::other(message)
}

fn format(args: &[Value]) -> EvalResult {
    let [Value::String(pattern), Value::List(operands)] = args else { return no_overload() };
    let mut operands = operands.items.iter().enumerate();
    let mut count = 0;
    let mut out = String::new();
    let mut rest = &**pattern;
    while let Some(index) = rest.find('%') {
        limits::check_length(out.len())?;
        out.push_str(&rest[..index]);
        rest = &rest[index + 1..];
        if let Some(after) = rest.strip_prefix('%') {
            out.push('%');
            rest = after;
            continue;
        }

        if rest.is_empty() {
            return fail("unexpected end of string");
        }

        let operand = operands.next();
        count += 1;

        let Some((_, operand)) = operand else { return fail(format!("index {} out of range", count - 1)) };
        let mut precision = None;
        if let Some(after) = rest.strip_prefix('.') {
            let digits = after.find(|c: char| !c.is_ascii_digit());
            let Some(digits) = digits else {
                return fail("error while parsing precision: could not find end of precision specifier");
            };
            let requested: usize = after[..digits].parse().map_err(|error| {
                format_error(format!(
                    "error while parsing precision: error while converting precision to integer: {error}"
                ))
            })?;
            if requested > PRECISION_MAX {
                let message = format!("precision {requested} exceeds maximum allowed precision {PRECISION_MAX}");
                return fail(format!("error while parsing precision: {message}"));
            }

            precision = Some(requested);
            rest = &after[digits..];
        }

        let Some(clause) = rest.chars().next() else { return fail("unexpected end of string") };
        rest = &rest[clause.len_utf8()..];

        match clause {
            's' => out.push_str(&format_string(operand)?),
            'd' => out.push_str(&decimal(operand)?),
            'f' => out.push_str(&fixed(operand, precision.unwrap_or(PRECISION))?),
            'e' => out.push_str(&scientific(operand, precision.unwrap_or(PRECISION))?),
            'b' => out.push_str(&binary(operand)?),
            'o' => out.push_str(&octal(operand)?),
            'x' | 'X' => out.push_str(&hexadecimal(operand, clause == 'X')?),
            other => {
                let message = format!("could not parse formatting clause: unrecognized formatting clause \"{other}\"");
                return fail(message);
            }
        }
    }

    out.push_str(rest);
    Ok(Value::string(&out))
}

fn unsupported_operand(clause: &str, supported: &str, value: &Value) -> EvalError {
    let ty = value.type_of();
    format_error(format!(
        "error during formatting: {clause} clause can only be used on {supported}, was given {}",
        ty.name()
    ))
}

fn unsupported_base(base: &str, supported: &str, value: &Value) -> EvalError {
    let ty = value.type_of();
    format_error(format!(
        "error during formatting: only {supported} can be formatted as {base}, was given {}",
        ty.name()
    ))
}

fn format_string(value: &Value) -> Result<String, EvalError> {
    match value {
        Value::Null => Ok("null".into()),
        Value::List(list) => {
            let parts: Vec<String> = list.items.iter().map(format_element).collect::<Result<_, _>>()?;
            Ok(format!("[{}]", parts.join(", ")))
        }
        Value::Map(map) => {
            let mut parts = Vec::new();
            for (key, value) in &map.entries {
                let key = match key {
                    Key::String(text) => gotext::quote(text),
                    other => super::conversions::stringify(&other.value())?,
                };
                parts.push(format!("{key}:{}", format_element(value)?));
            }
            parts.sort();
            Ok(format!("{{{}}}", parts.join(", ")))
        }
        Value::Optional(_) | Value::Opaque(_) => {
            let supported = "strings, bools, bytes, ints, doubles, maps, lists, types, durations, and timestamps";
            Err(unsupported_operand("string", supported, value))
        }
        other => super::conversions::stringify(other),
    }
}

/// Formats an element of a list or map, which is written as a CEL literal.
fn format_element(value: &Value) -> Result<String, EvalError> {
    Ok(match value {
        Value::String(text) => gotext::quote(text),
        Value::Bytes(bytes) => format!("b{}", gotext::quote(&String::from_utf8_lossy(bytes))),
        Value::Double(number) if !number.is_finite() => gotext::quote(&super::conversions::stringify(value)?),
        Value::Double(number) => format!("{number:.PRECISION$}"),
        Value::Timestamp(_) => format!("timestamp({})", gotext::quote(&super::conversions::stringify(value)?)),
        Value::Duration(_) => format!("duration({})", gotext::quote(&super::conversions::stringify(value)?)),
        other => format_string(other)?,
    })
}

fn decimal(value: &Value) -> Result<String, EvalError> {
    match value {
        Value::Int(number) => Ok(number.to_string()),
        Value::Uint(number) => Ok(number.to_string()),
        _ => Err(unsupported_operand("decimal", "integers", value)),
    }
}

fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Double(number) => Some(*number),
        Value::String(text) => match &**text {
            "NaN" => Some(f64::NAN),
            "Infinity" => Some(f64::INFINITY),
            "-Infinity" => Some(f64::NEG_INFINITY),
            _ => None,
        },
        _ => None,
    }
}

/// Formats NaN and the infinities.
fn format_non_finite(number: f64) -> Option<String> {
    if number.is_nan() {
        return Some("NaN".into());
    }
    number.is_infinite().then(|| if number > 0.0 { "∞".into() } else { "-∞".into() })
}

/// Formats a number for the `en-US` locale, as Kubernetes does: `1,234.50`.
fn fixed(value: &Value, precision: usize) -> Result<String, EvalError> {
    let number = number(value).ok_or_else(|| unsupported_operand("fixed-point", "doubles", value))?;
    Ok(format_non_finite(number).unwrap_or_else(|| {
        let mut text = format!("{number:.precision$}");
        let (start, end) = (usize::from(text.starts_with('-')), text.find('.').unwrap_or(text.len()));
        (start + 1..end).rev().skip(2).step_by(3).for_each(|position| text.insert(position, ','));
        text
    }))
}

/// Formats a number like `1.234500×10⁰³`. Kubernetes uses the clause's precision as the minimum width.
fn scientific(value: &Value, width: usize) -> Result<String, EvalError> {
    const SUPERSCRIPTS: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];

    let number = number(value).ok_or_else(|| unsupported_operand("scientific", "doubles", value))?;
    let text = format_non_finite(number).unwrap_or_else(|| {
        let text = format!("{number:.PRECISION$e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        let (sign, exponent) = exponent.strip_prefix('-').map_or(("", exponent), |exponent| ("⁻", exponent));
        let exponent: String =
            format!("{exponent:0>2}").bytes().map(|digit| SUPERSCRIPTS[usize::from(digit - b'0')]).collect();
        format!("{digits}×10{sign}{exponent}")
    });
    Ok(format!("{text:>width$}"))
}

fn signed(number: i64, digits: &str) -> String {
    if number < 0 { format!("-{digits}") } else { digits.to_owned() }
}

fn binary(value: &Value) -> Result<String, EvalError> {
    match value {
        Value::Int(number) => Ok(signed(*number, &format!("{:b}", number.unsigned_abs()))),
        Value::Uint(number) => Ok(format!("{number:b}")),
        Value::Bool(value) => Ok(u8::from(*value).to_string()),
        _ => Err(unsupported_base("binary", "integers and bools", value)),
    }
}

fn octal(value: &Value) -> Result<String, EvalError> {
    match value {
        Value::Int(number) => Ok(signed(*number, &format!("{:o}", number.unsigned_abs()))),
        Value::Uint(number) => Ok(format!("{number:o}")),
        _ => Err(unsupported_operand("octal", "integers", value)),
    }
}

fn hexadecimal(value: &Value, upper: bool) -> Result<String, EvalError> {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let text = match value {
        Value::Int(number) => signed(*number, &format!("{:x}", number.unsigned_abs())),
        Value::Uint(number) => format!("{number:x}"),
        Value::String(text) => hex(text.as_bytes()),
        Value::Bytes(bytes) => hex(bytes),
        _ => return Err(unsupported_base("hex", "integers, byte buffers, and strings", value)),
    };
    Ok(if upper { text.to_uppercase() } else { text })
}
