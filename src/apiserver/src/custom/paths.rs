//! The JSONPath subset used in CRDs: fields, indexes, wildcards and equality filters.

use serde_json::Value;

/// One step of a path.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Field(String),
    Index(i64),
    All,
    /// Selects the array items whose field at the path equals the value.
    Filter(Vec<String>, Value),
}

/// A parsed JSONPath expression.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct JsonPath {
    text: String,
    steps: Vec<Step>,
}

impl JsonPath {
    /// Parses a path such as `.a.b[0]['c'][?(@.type=="Ready")].d`; `None` if it is invalid or unsupported.
    pub fn parse(text: &str) -> Option<Self> {
        let mut steps = Vec::new();
        let mut rest = text.trim().trim_start_matches('$');
        while !rest.is_empty() {
            if let Some(inner) = rest.strip_prefix('[') {
                let end = closing_bracket(inner)?;
                steps.push(parse_bracket(inner[..end].trim())?);
                rest = &inner[end + 1..];
                continue;
            }

            let inner = rest.strip_prefix('.')?;
            // A backslash escapes a dot in a field name.
            let mut name = String::new();
            let mut at = 0;
            while let Some(character) = inner[at..].chars().next() {
                match character {
                    '\\' => {
                        let escaped = inner[at + 1..].chars().next()?;
                        name.push(escaped);
                        at += 1 + escaped.len_utf8();
                    }
                    '.' | '[' => break,
                    other => {
                        name.push(other);
                        at += other.len_utf8();
                    }
                }
            }

            rest = &inner[at..];
            match name.as_str() {
                "" if rest.is_empty() || rest.starts_with('[') => {}
                "" => return None,
                "*" => steps.push(Step::All),
                _ => steps.push(Step::Field(name)),
            }
        }

        Some(Self { text: text.to_owned(), steps })
    }

    /// Returns the source text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns all matching values.
    pub fn find<'v>(&self, object: &'v Value) -> Vec<&'v Value> {
        let mut matches = vec![object];
        for step in &self.steps {
            matches = matches.into_iter().flat_map(|value| step.select(value)).collect();
        }
        matches
    }

    /// Returns the first matching value.
    pub fn first<'v>(&self, object: &'v Value) -> Option<&'v Value> {
        self.find(object).into_iter().next()
    }

    /// Sets the value at the path, creating parent objects. Only paths made of field names are supported.
    pub fn set(&self, object: &mut Value, value: Value) {
        let mut current = object;
        for step in &self.steps {
            let Step::Field(name) = step else { return };
            if !current.is_object() {
                *current = Value::Object(serde_json::Map::new());
            }
            current = &mut current[name.as_str()];
        }
        *current = value;
    }
}

impl Step {
    fn select<'v>(&self, value: &'v Value) -> Vec<&'v Value> {
        match (self, value) {
            (Self::Field(name), Value::Object(fields)) => fields.get(name).into_iter().collect(),
            (Self::Index(index), Value::Array(items)) => {
                let length = i64::try_from(items.len()).unwrap_or(i64::MAX);
                let at = if *index < 0 { length + index } else { *index };
                usize::try_from(at).ok().and_then(|at| items.get(at)).into_iter().collect()
            }
            (Self::All, Value::Array(items)) => items.iter().collect(),
            (Self::All, Value::Object(fields)) => fields.values().collect(),
            (Self::Filter(path, expected), Value::Array(items)) => {
                let field = |item: &'v Value| path.iter().try_fold(item, |value, name| value.get(name));
                items.iter().filter(|item| field(item) == Some(expected)).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Finds the matching `]`, skipping quoted strings.
fn closing_bracket(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut depth = 0;
    for (at, character) in text.char_indices() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(character),
            (None, '[') => depth += 1,
            (None, ']') if depth == 0 => return Some(at),
            (None, ']') => depth -= 1,
            _ => {}
        }
    }

    None
}

fn unquoted(text: &str) -> Option<&str> {
    ['\'', '"'].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote))
}

fn parse_bracket(text: &str) -> Option<Step> {
    if text == "*" {
        return Some(Step::All);
    }
    if let Some(name) = unquoted(text) {
        return Some(Step::Field(name.to_owned()));
    }
    if let Ok(index) = text.parse() {
        return Some(Step::Index(index));
    }

    let (path, expected) = text.strip_prefix("?(")?.strip_suffix(')')?.split_once("==")?;
    let path = path.trim().strip_prefix("@.")?.split('.').map(str::to_owned).collect();
    let expected = expected.trim();
    let expected = match unquoted(expected) {
        Some(text) => Value::from(text),
        None => serde_json::from_str(expected).ok()?,
    };
    Some(Step::Filter(path, expected))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_and_evaluates_paths() {
        let object = json!({"spec": {"size": 2, "a.b": "dotted", "list": [{"n": 1}, {"n": 2}]},
            "status": {"conditions": [{"type": "Other", "status": "False"}, {"type": "Ready", "status": "True"}]}});
        for (path, want) in [
            (".spec.size", json!([2])),
            (".spec['a.b']", json!(["dotted"])),
            (".spec.a\\.b", json!(["dotted"])),
            (".spec.list[1].n", json!([2])),
            (".spec.list[-1].n", json!([2])),
            (".spec.list[*].n", json!([1, 2])),
            (".status.conditions[?(@.type==\"Ready\")].status", json!(["True"])),
            (".status.conditions[?(@.type=='Ready')].status", json!(["True"])),
            (".none.at.all", json!([])),
        ] {
            let parsed = JsonPath::parse(path).unwrap_or_else(|| panic!("{path} is a path"));
            assert_eq!(json!(parsed.find(&object)), want, "{path}");
        }

        for path in ["spec", ".a[", ".a..b", ".a[?(x)]"] {
            assert_eq!(JsonPath::parse(path), None, "{path}");
        }
    }
}
