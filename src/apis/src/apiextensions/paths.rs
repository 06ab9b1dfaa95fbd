//! Resolves simple JSON paths such as `.spec.size` and `.labels['a.b']` against a CRD schema.

use serde_json::Value;

use crate::json::{entries, field, non_null};

/// The field that a path refers to.
pub(super) struct FieldRef<'s> {
    /// The path in field error notation: `spec.size`, `labels[a.b]`.
    pub(super) path: String,
    /// The first segment of the path.
    pub(super) root: String,
    /// The schema of the field.
    pub(super) schema: &'s Value,
}

/// Converts a rule's `fieldPath` to field error notation. Returns `None` if it does not refer to a field of `schema`.
pub fn field_path(path: &str, schema: &Value) -> Option<String> {
    find(path, schema, true).ok().map(|target| target.path)
}

/// Resolves `path`. `allow_brackets` permits the `['name']` notation.
pub(super) fn find<'s>(path: &str, schema: &'s Value, allow_brackets: bool) -> Result<FieldRef<'s>, String> {
    let mut target = FieldRef { path: String::new(), root: String::new(), schema };
    let mut parts = tokenize(path).into_iter();
    let end = || "unexpected end of JSON path".to_owned();
    while let Some(part) = parts.next() {
        match part {
            "." => target.descend(parts.next().ok_or_else(end)?)?,
            "[" if !allow_brackets => return Err("array notation is not allowed".into()),
            "[" => {
                let quoted = parts.next().ok_or_else(end)?;
                let name = quoted.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
                target.descend(&unescape(
                    name.ok_or_else(|| format!("expected single quoted string but got {quoted}"))?,
                )?)?;
                match parts.next().ok_or_else(end)? {
                    "]" => {}
                    other => return Err(format!("expected ] but got {other}")),
                }
            }
            other => return Err(format!("expected [ or . but got: {other}")),
        }
    }

    Ok(target)
}

impl FieldRef<'_> {
    fn descend(&mut self, name: &str) -> Result<(), String> {
        let missing = || "does not refer to a valid field".to_owned();
        let segment = if entries(self.schema, "properties").next().is_some() {
            self.schema = non_null(field(self.schema, "properties"), name).ok_or_else(missing)?;
            if self.path.is_empty() { name.to_owned() } else { format!(".{name}") }
        } else {
            self.schema = non_null(self.schema, "additionalProperties").ok_or_else(missing)?;
            format!("[{name}]")
        };
        if self.path.is_empty() {
            self.root.clone_from(&segment);
        }

        self.path.push_str(&segment);
        Ok(())
    }
}

/// Splits a path into delimiters and names. Delimiters inside single quotes belong to the name.
fn tokenize(path: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut rest = path;
    while !rest.is_empty() {
        let end = if rest.starts_with('\'') {
            let closing = rest
                .char_indices()
                .skip(1)
                .find(|(index, character)| *character == '\'' && !rest[..*index].ends_with('\\'));
            closing.map_or(rest.len(), |(index, _)| index + 1)
        } else {
            rest.find(['.', '[', ']']).map_or(rest.len(), |index| index.max(1))
        };
        let (part, after) = rest.split_at(end);
        parts.push(part);
        rest = after;
    }

    parts
}

fn unescape(text: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            out.push(character);
            continue;
        }

        out.push(match characters.next() {
            Some('a') => '\x07',
            Some('b') => '\x08',
            Some('f') => '\x0c',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('v') => '\x0b',
            Some(same @ ('\'' | '\\')) => same,
            other => {
                let escape = other.map(String::from).unwrap_or_default();
                return Err(format!("invalid string literal: invalid escape char \\{escape}"));
            }
        });
    }

    Ok(out)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn path_resolves_to_field_or_reports_error() {
        let schema = json!({"properties": {"a": {"properties": {"b.c": {"type": "string"}}}, "m": {"additionalProperties": {"type": "integer"}}}});
        let resolve_or_error = |path: &str, allow_brackets| {
            find(path, &schema, allow_brackets).map_or_else(|detail| detail, |target| target.path)
        };
        for (path, allow_brackets, expected) in [
            (".a", false, "a"),
            (".a['b.c']", true, "a.b.c"),
            (".m['x']", true, "m[x]"),
            (".a['b.c']", false, "array notation is not allowed"),
            (".b", false, "does not refer to a valid field"),
            (".a['b.c'].d", true, "does not refer to a valid field"),
            ("a", false, "expected [ or . but got: a"),
            (".a.", false, "unexpected end of JSON path"),
            (".a[b]", true, "expected single quoted string but got b"),
        ] {
            assert_eq!(resolve_or_error(path, allow_brackets), expected, "{path}");
        }
    }
}
