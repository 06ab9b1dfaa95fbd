//! The function registry, and the parser for the signatures that libraries declare.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, LazyLock},
};

use crate::{error::EvalError, library, types::Type, value::Value};

/// A function implementation. For a method, the receiver is the first argument.
pub(crate) type Implementation = fn(&[Value]) -> Result<Value, EvalError>;

/// A library's declaration of a function: name, implementation, and signatures of the form `receiver.(arguments)
/// result`.
pub(crate) type Declaration = (&'static str, Implementation, &'static [&'static str]);

/// A function with all its overloads.
pub(crate) struct Function {
    pub(crate) name: &'static str,
    pub(crate) run: Implementation,
    pub(crate) overloads: Vec<Overload>,
}

impl fmt::Debug for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// One signature of a function.
#[derive(Debug)]
pub(crate) struct Overload {
    pub(crate) is_method: bool,
    /// Parameter types. For a method, the receiver is the first.
    pub(crate) params: Vec<Type>,
    pub(crate) result: Type,
    /// Number of type parameters.
    pub(crate) type_param_count: usize,
}

/// Looks up a function by name.
pub(crate) fn find(name: &str) -> Option<&'static Function> {
    static ALL: LazyLock<HashMap<&'static str, Function>> = LazyLock::new(|| {
        let mut all: HashMap<&'static str, Function> = HashMap::new();
        for (name, run, signatures) in library::declarations() {
            let overloads = signatures.iter().map(|signature| parse_signature(signature));
            all.entry(name).or_insert(Function { name, run: *run, overloads: Vec::new() }).overloads.extend(overloads);
        }
        all
    });
    ALL.get(name)
}

/// The single-letter type parameters seen in a signature, in order.
#[derive(Default)]
struct TypeParams(Vec<char>);

/// Parses a signature. All signatures are constants in this crate, and a test parses each.
fn parse_signature(signature: &str) -> Overload {
    let mut type_params = TypeParams::default();
    let (receiver, rest) = signature.split_once('(').unwrap_or(("", signature));

    // The argument list ends at the matching parenthesis.
    let mut depth = 1;
    let end = rest.find(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        depth == 0
    });

    // The receiver's type may have parentheses itself: `list(T).(…)`.
    let (receiver, operands, result) = match (receiver.ends_with('.') || receiver.is_empty(), end) {
        (true, Some(end)) => (receiver, &rest[..end], &rest[end + 1..]),
        _ => {
            let offset = signature.find(").(").unwrap_or_default();
            let after = &signature[offset + 3..];
            let mut depth = 1;
            let end = after
                .find(|c| {
                    depth += i32::from(c == '(') - i32::from(c == ')');
                    depth == 0
                })
                .unwrap_or(after.len());
            (&signature[..=offset + 1], &after[..end], &after[end + 1..])
        }
    };

    let mut params = Vec::new();
    let receiver = receiver.trim_end_matches('.');
    if !receiver.is_empty() {
        params.push(type_params.parse_type(receiver));
    }

    params.extend(split_top_level(operands).into_iter().map(|operand| type_params.parse_type(operand)));
    let result = type_params.parse_type(result.trim());
    Overload { is_method: !receiver.is_empty(), params, result, type_param_count: type_params.0.len() }
}

/// Splits at commas outside parentheses.
fn split_top_level(text: &str) -> Vec<&str> {
    let (mut parts, mut depth, mut start) = (Vec::new(), 0, 0);
    for (offset, c) in text.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(text[start..offset].trim());
                start = offset + 1;
            }
            _ => {}
        }
    }

    if !text[start..].trim().is_empty() {
        parts.push(text[start..].trim());
    }
    parts
}

impl TypeParams {
    fn parse_type(&mut self, text: &str) -> Type {
        if let Some((name, inner)) = text.split_once('(') {
            let inner = inner.strip_suffix(')').unwrap_or(inner);
            let mut params: Vec<Type> = split_top_level(inner).into_iter().map(|part| self.parse_type(part)).collect();
            let last = params.pop().unwrap_or(Type::Dyn);
            return match name {
                "list" => Type::list(last),
                "map" => Type::map(params.pop().unwrap_or(Type::Dyn), last),
                "type" => Type::Type(Arc::new(last)),
                _ => Type::optional(last),
            };
        }

        match text {
            "bool" => Type::Bool,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "double" => Type::Double,
            "string" => Type::String,
            "bytes" => Type::Bytes,
            "null" => Type::Null,
            "duration" => Type::Duration,
            "timestamp" => Type::Timestamp,
            "dyn" => Type::Dyn,
            _ if text.len() == 1 => {
                let letter = text.chars().next().unwrap_or('A');
                let number = self.0.iter().position(|seen| *seen == letter).unwrap_or_else(|| {
                    self.0.push(letter);
                    self.0.len() - 1
                });
                Type::Param(u32::try_from(number).unwrap_or_default())
            }
            name => Type::opaque(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_signature_round_trips() {
        for (name, _, signatures) in library::declarations() {
            for signature in *signatures {
                let overload = parse_signature(signature);
                let (receiver, operands) = overload.params.split_at(usize::from(overload.is_method));
                let join = |types: &[Type]| types.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                let dot = if overload.is_method { "." } else { "" };
                let mut text = format!("{}{dot}({}) {}", join(receiver), join(operands), overload.result);
                let mut type_params: Vec<char> = Vec::new();
                for c in signature.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| word.len() == 1) {
                    let letter = c.chars().next().unwrap();
                    if !type_params.contains(&letter) {
                        type_params.push(letter);
                    }
                }

                for (number, letter) in type_params.iter().enumerate() {
                    text = text.replace(&format!("_var{number}"), &letter.to_string());
                }
                assert_eq!(text.replace("optional_type", "optional"), *signature, "{name}");
            }
        }
    }
}
