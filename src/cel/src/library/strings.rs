//! String functions.

use super::{EvalResult, fail, no_overload};
use crate::{error::EvalError, functions::Declaration, limits, value::Value};

pub(super) const FUNCTIONS: &[Declaration] = &[
    ("contains", |args| test(args, |text, part| text.contains(part)), &["string.(string) bool"]),
    ("startsWith", |args| test(args, |text, part| text.starts_with(part)), &["string.(string) bool"]),
    ("endsWith", |args| test(args, |text, part| text.ends_with(part)), &["string.(string) bool"]),
    ("charAt", char_at, &["string.(int) string"]),
    ("indexOf", index_of, &["string.(string) int", "string.(string, int) int"]),
    ("lastIndexOf", last_index_of, &["string.(string) int", "string.(string, int) int"]),
    ("lowerAscii", |args| map(args, str::to_ascii_lowercase), &["string.() string"]),
    ("upperAscii", |args| map(args, str::to_ascii_uppercase), &["string.() string"]),
    ("trim", |args| map(args, |text| text.trim().to_owned()), &["string.() string"]),
    ("replace", replace, &["string.(string, string) string", "string.(string, string, int) string"]),
    ("split", split, &["string.(string) list(string)", "string.(string, int) list(string)"]),
    ("substring", substring, &["string.(int) string", "string.(int, int) string"]),
    ("join", join, &["list(string).() string", "list(string).(string) string"]),
    ("strings.quote", |args| map(args, quote), &["(string) string"]),
    ("jsonpatch.escapeKey", |args| map(args, |text| text.replace('~', "~0").replace('/', "~1")), &["(string) string"]),
];

fn test(args: &[Value], predicate: fn(&str, &str) -> bool) -> EvalResult {
    match args {
        [Value::String(text), Value::String(part)] => Ok(Value::Bool(predicate(text, part))),
        _ => no_overload(),
    }
}

fn map(args: &[Value], change: fn(&str) -> String) -> EvalResult {
    match args {
        [Value::String(text)] => Ok(Value::string(&change(text))),
        _ => no_overload(),
    }
}

fn out_of_range(index: i64) -> EvalError {
    EvalError::other(format!("index out of range: {index}"))
}

/// Converts a character index to a byte offset. The index may equal the length.
fn offset(text: &str, index: i64) -> Result<usize, EvalError> {
    let char_index = usize::try_from(index).map_err(|_| out_of_range(index))?;
    let mut offsets = text.char_indices().map(|(position, _)| position).chain([text.len()]);
    offsets.nth(char_index).ok_or_else(|| out_of_range(index))
}

/// Converts a byte offset to a character index.
fn char_index_at(text: &str, offset: usize) -> Value {
    Value::Int(i64::try_from(text[..offset].chars().count()).unwrap_or(i64::MAX))
}

fn char_at(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text), Value::Int(index)] => {
            let position = offset(text, *index)?;
            Ok(Value::string(&text[position..].chars().next().map(String::from).unwrap_or_default()))
        }
        _ => no_overload(),
    }
}

fn index_of(args: &[Value]) -> EvalResult {
    let (text, part, from) = match args {
        [Value::String(text), Value::String(part)] => (text, part, 0),
        [Value::String(text), Value::String(part), Value::Int(from)] => {
            if part.is_empty() {
                return Ok(Value::Int(*from));
            }
            // An offset past the end finds nothing.
            match offset(text, *from) {
                Ok(from) => (text, part, from),
                Err(_) if *from >= 0 => return Ok(Value::Int(-1)),
                Err(error) => return Err(error),
            }
        }
        [Value::List(_), ..] => return super::lists::index_of(args),
        _ => return no_overload(),
    };
    Ok(text[from..].find(&**part).map_or(Value::Int(-1), |position| char_index_at(text, from + position)))
}

fn last_index_of(args: &[Value]) -> EvalResult {
    let (text, part, last) = match args {
        [Value::String(text), Value::String(part)] => (text, part, text.len()),
        [Value::String(text), Value::String(part), Value::Int(last)] => {
            if part.is_empty() {
                return Ok(Value::Int(*last));
            }
            match offset(text, *last) {
                Ok(last) => (text, part, last),
                Err(_) if *last >= 0 => return Ok(Value::Int(-1)),
                Err(error) => return Err(error),
            }
        }
        [Value::List(_), ..] => return super::lists::last_index_of(args),
        _ => return no_overload(),
    };

    // A match must start at or before `last`, but may extend past it.
    let found = text[..text.floor_char_boundary(last + part.len())].rfind(&**part);
    Ok(found.map_or(Value::Int(-1), |position| char_index_at(text, position)))
}

fn replace(args: &[Value]) -> EvalResult {
    let [Value::String(text), Value::String(from), Value::String(to), limit @ ..] = args else { return no_overload() };
    let limit = match limit {
        [] => usize::MAX,
        [Value::Int(limit)] => usize::try_from(*limit).unwrap_or(usize::MAX),
        _ => return no_overload(),
    };

    limits::check_length(text.matches(&**from).take(limit).count().saturating_mul(to.len()))?;
    Ok(Value::string(&text.replacen(&**from, to, limit)))
}

fn split(args: &[Value]) -> EvalResult {
    let (text, separator, limit) = match args {
        [Value::String(text), Value::String(separator)] => (text, separator, usize::MAX),
        [Value::String(text), Value::String(separator), Value::Int(limit)] => {
            (text, separator, usize::try_from(*limit).unwrap_or(usize::MAX))
        }
        _ => return no_overload(),
    };

    if !separator.is_empty() {
        return limits::string_list(text.splitn(limit, &**separator));
    }

    // Split into characters. At the limit, the last part holds the remainder.
    let characters = text.char_indices().take(limit).enumerate();
    limits::string_list(characters.map(|(index, (start, c))| {
        if index + 1 == limit { &text[start..] } else { &text[start..start + c.len_utf8()] }
    }))
}

fn substring(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text), Value::Int(start)] => Ok(Value::string(&text[offset(text, *start)?..])),
        [Value::String(text), Value::Int(start), Value::Int(end)] => {
            if start > end {
                return fail(format!("invalid substring range. start: {start}, end: {end}"));
            }
            let (start, end) = (offset(text, *start)?, offset(text, *end)?);
            Ok(Value::string(&text[start..end]))
        }
        _ => no_overload(),
    }
}

fn join(args: &[Value]) -> EvalResult {
    let (list, separator) = match args {
        [Value::List(list)] => (list, ""),
        [Value::List(list), Value::String(separator)] => (list, &**separator),
        _ => return no_overload(),
    };
    limits::check_length(list.items.len().saturating_mul(separator.len()))?;
    let parts: Option<Vec<&str>> = list.items.iter().map(Value::as_str).collect();
    match parts {
        Some(parts) => Ok(Value::string(&parts.join(separator))),
        None => fail("join: invalid input"),
    }
}

/// Quotes a string as a printable literal.
fn quote(text: &str) -> String {
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '\u{7}' => quoted.push_str("\\a"),
            '\u{8}' => quoted.push_str("\\b"),
            '\u{c}' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\u{b}' => quoted.push_str("\\v"),
            '\\' => quoted.push_str("\\\\"),
            '"' => quoted.push_str("\\\""),
            other => quoted.push(other),
        }
    }

    quoted.push('"');
    quoted
}
