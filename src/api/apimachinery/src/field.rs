//! Field paths and validation errors (upstream: `field.Path`, `field.Error` and `field.ErrorList`).

use std::{collections::HashSet, fmt};

use serde_json::Value;

use crate::{
    budget::{MESSAGES_MAX, Size, abbreviate},
    gotext,
};

/// Maximum length of a name or key in a path.
const SEGMENT_BYTES_MAX: usize = 512;
/// Maximum length of the value and of the detail in an error.
const QUOTED_BYTES_MAX: usize = 16 << 10;

/// The path to a field, such as `spec.containers[0].ports[http]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Path(String);

impl Path {
    /// Creates a path from the root of an object. `name` is used verbatim, including any dots.
    pub fn new(name: impl Into<String>) -> Self {
        Self(name.into())
    }

    /// Returns the empty path, whose children have no prefix.
    pub fn root() -> Self {
        Self(String::new())
    }

    /// Appends `.name`.
    #[must_use]
    pub fn child(&self, name: &str) -> Self {
        let name = abbreviate(name, SEGMENT_BYTES_MAX);
        if self.0.is_empty() { Self(name.into_owned()) } else { Self([&self.0, ".", &name].concat()) }
    }

    /// Appends the list index `[index]`.
    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        self.key(&index.to_string())
    }

    /// Appends the map key `[key]`.
    #[must_use]
    pub fn key(&self, key: &str) -> Self {
        Self([&self.0, "[", &abbreviate(key, SEGMENT_BYTES_MAX), "]"].concat())
    }

    /// Returns the path as a string. Unlike with `Display`, the root is empty.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Path {
    /// The root prints as `<nil>`, as in Go.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "<nil>" } else { &self.0 })
    }
}

impl From<&str> for Path {
    fn from(path: &str) -> Self {
        Self::new(path)
    }
}

/// The category of a validation error (upstream: `field.ErrorType`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The value refers to something that does not exist.
    NotFound,
    /// The field must be set.
    Required,
    /// The value must be unique.
    Duplicate,
    /// The value is malformed or out of range.
    Invalid,
    /// The value is not one of the enum's values.
    NotSupported,
    /// The field or value is not allowed in this context.
    Forbidden,
    /// A string is too long.
    TooLong,
    /// A list has too many items.
    TooMany,
    /// Validation itself failed.
    Internal,
    /// The value has the wrong type.
    TypeInvalid,
}

impl ErrorKind {
    /// Returns the `reason` of the corresponding `StatusCause`.
    pub fn reason(self) -> &'static str {
        match self {
            Self::NotFound => "FieldValueNotFound",
            Self::Required => "FieldValueRequired",
            Self::Duplicate => "FieldValueDuplicate",
            Self::Invalid => "FieldValueInvalid",
            Self::NotSupported => "FieldValueNotSupported",
            Self::Forbidden => "FieldValueForbidden",
            Self::TooLong => "FieldValueTooLong",
            Self::TooMany => "FieldValueTooMany",
            Self::Internal => "InternalError",
            Self::TypeInvalid => "FieldValueTypeInvalid",
        }
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotFound => "Not found",
            Self::Required => "Required value",
            Self::Duplicate => "Duplicate value",
            Self::Invalid | Self::TypeInvalid => "Invalid value",
            Self::NotSupported => "Unsupported value",
            Self::Forbidden => "Forbidden",
            Self::TooLong => "Too long",
            Self::TooMany => "Too many",
            Self::Internal => "Internal error",
        })
    }
}

/// A validation error for one field.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct FieldError {
    /// The category, which determines the start of the message.
    pub kind: ErrorKind,
    /// The rendered path of the field.
    pub field: String,
    /// The offending value. `None` omits it from the message.
    pub value: Option<Value>,
    /// An explanation appended to the message. May be empty.
    pub detail: String,
}

impl FieldError {
    /// Creates an error of any kind. Prefer the specific constructors.
    ///
    /// A long string is abbreviated, and a large list or object is omitted.
    pub fn new(kind: ErrorKind, path: &Path, value: Option<Value>, detail: impl Into<String>) -> Self {
        let value = value.and_then(|value| match value {
            Value::String(text) => Some(abbreviate(&text, QUOTED_BYTES_MAX).into()),
            value => {
                let size = Size::of(&value);
                (size.values + size.text_bytes <= QUOTED_BYTES_MAX).then_some(value)
            }
        });
        let detail = abbreviate(&detail.into(), QUOTED_BYTES_MAX).into_owned();
        Self { kind, field: path.to_string(), value, detail }
    }

    /// `Required value: …`
    pub fn required(path: &Path, detail: impl Into<String>) -> Self {
        Self::new(ErrorKind::Required, path, None, detail)
    }

    /// `Invalid value: "…": …`
    pub fn invalid(path: &Path, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, path, Some(value.into()), detail)
    }

    /// `Invalid value: "…": …` for a value of the wrong type.
    pub fn type_invalid(path: &Path, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::new(ErrorKind::TypeInvalid, path, Some(value.into()), detail)
    }

    /// `Unsupported value: "…": supported values: "…", "…"`, listing `supported` in the given order.
    pub fn not_supported<T: AsRef<str>>(path: &Path, value: impl Into<Value>, supported: &[T]) -> Self {
        let quoted: Vec<_> = supported.iter().map(|value| gotext::quote(value.as_ref())).collect();
        let detail = if quoted.is_empty() { String::new() } else { format!("supported values: {}", quoted.join(", ")) };
        Self::new(ErrorKind::NotSupported, path, Some(value.into()), detail)
    }

    /// `Duplicate value: "…"`
    pub fn duplicate(path: &Path, value: impl Into<Value>) -> Self {
        Self::new(ErrorKind::Duplicate, path, Some(value.into()), "")
    }

    /// `Not found: "…"`
    pub fn not_found(path: &Path, value: impl Into<Value>) -> Self {
        Self::new(ErrorKind::NotFound, path, Some(value.into()), "")
    }

    /// `Forbidden: …`
    pub fn forbidden(path: &Path, detail: impl Into<String>) -> Self {
        Self::new(ErrorKind::Forbidden, path, None, detail)
    }

    /// `Too long: may not be more than 63 bytes`
    pub fn too_long(path: &Path, max: usize) -> Self {
        let unit = if max == 1 { "byte" } else { "bytes" };
        Self::new(ErrorKind::TooLong, path, None, format!("may not be more than {max} {unit}"))
    }

    /// `Too many: 5: must have at most 3 items`
    pub fn too_many(path: &Path, actual: usize, max: usize) -> Self {
        let unit = if max == 1 { "item" } else { "items" };
        Self::new(ErrorKind::TooMany, path, Some(actual.into()), format!("must have at most {max} {unit}"))
    }

    /// `Internal error: …`
    pub fn internal(path: &Path, detail: impl Into<String>) -> Self {
        Self::new(ErrorKind::Internal, path, None, detail)
    }

    /// Returns the message without the field path (upstream: `ErrorBody`).
    pub fn body(&self) -> String {
        let mut body = match &self.value {
            None => self.kind.to_string(),
            Some(Value::String(text)) => format!("{}: {}", self.kind, gotext::quote(text)),
            Some(Value::Number(number)) if number.is_f64() => {
                format!("{}: {}", self.kind, gotext::float(number.as_f64().unwrap_or_default()))
            }
            Some(value) => format!("{}: {}", self.kind, gotext::json(value)),
        };
        if !self.detail.is_empty() {
            body.push_str(": ");
            body.push_str(&self.detail);
        }
        body
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.body())
    }
}

impl std::error::Error for FieldError {}

/// Validation errors, in the order in which they were found. Those after the first [`MESSAGES_MAX`] are only counted.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ErrorList {
    kept: Vec<FieldError>,
    omitted: usize,
}

impl ErrorList {
    /// Creates an empty list.
    pub const fn new() -> Self {
        Self { kept: Vec::new(), omitted: 0 }
    }

    /// Appends an error, without deduplicating.
    pub fn push(&mut self, error: FieldError) {
        self.push_with(|| error);
    }

    /// Like [`Self::push`], for an error that is costly to build and may be omitted.
    pub fn push_with(&mut self, error: impl FnOnce() -> FieldError) {
        if self.kept.len() < MESSAGES_MAX {
            self.kept.push(error());
        } else {
            self.omitted += 1;
        }
    }

    /// Appends several errors, without deduplicating.
    pub fn extend(&mut self, errors: impl IntoIterator<Item = FieldError>) {
        errors.into_iter().for_each(|error| self.push(error));
    }

    /// Returns whether validation passed.
    pub fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// Returns the number of errors, including duplicates and omitted ones.
    pub fn len(&self) -> usize {
        self.kept.len() + self.omitted
    }

    /// Iterates over the errors in insertion order.
    pub fn iter(&self) -> std::slice::Iter<'_, FieldError> {
        self.kept.iter()
    }

    /// Deduplicates the messages and joins them with [`aggregate`].
    pub fn aggregate(&self) -> Option<String> {
        let mut seen = HashSet::new();
        let messages: Vec<String> =
            self.kept.iter().map(ToString::to_string).filter(|text| seen.insert(text.clone())).collect();
        aggregate(&messages)
    }
}

/// Joins messages as Go's `errors.Aggregate` does: one message verbatim, several in brackets. Returns `None` if there
/// are none.
pub fn aggregate(messages: &[String]) -> Option<String> {
    match messages {
        [] => None,
        [one] => Some(one.clone()),
        many => Some(format!("[{}]", many.join(", "))),
    }
}

impl From<Vec<FieldError>> for ErrorList {
    fn from(errors: Vec<FieldError>) -> Self {
        errors.into_iter().collect()
    }
}

impl From<FieldError> for ErrorList {
    fn from(error: FieldError) -> Self {
        Self { kept: vec![error], omitted: 0 }
    }
}

impl FromIterator<FieldError> for ErrorList {
    fn from_iter<I: IntoIterator<Item = FieldError>>(errors: I) -> Self {
        let mut list = Self::new();
        list.extend(errors);
        list
    }
}

impl Extend<FieldError> for ErrorList {
    fn extend<I: IntoIterator<Item = FieldError>>(&mut self, errors: I) {
        Self::extend(self, errors);
    }
}

impl IntoIterator for ErrorList {
    type Item = FieldError;
    type IntoIter = std::vec::IntoIter<FieldError>;

    fn into_iter(self) -> Self::IntoIter {
        self.kept.into_iter()
    }
}

impl<'a> IntoIterator for &'a ErrorList {
    type Item = &'a FieldError;
    type IntoIter = std::slice::Iter<'a, FieldError>;

    fn into_iter(self) -> Self::IntoIter {
        self.kept.iter()
    }
}

impl fmt::Display for ErrorList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.aggregate().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn message(error: &FieldError) -> String {
        error.to_string()
    }

    #[test]
    fn path_formats_as_in_kubernetes() {
        let path = Path::new("spec").child("containers").index(0).child("env").key("A").child("name");
        assert_eq!(path.to_string(), "spec.containers[0].env[A].name");
        assert_eq!(Path::root().to_string(), "<nil>");
        assert_eq!(Path::root().child("key").to_string(), "key");
    }

    #[test]
    fn each_error_kind_has_upstream_message() {
        let path = Path::new("f");
        assert_eq!(message(&FieldError::required(&path, "")), "f: Required value");
        assert_eq!(message(&FieldError::required(&path, "is missing")), "f: Required value: is missing");
        assert_eq!(message(&FieldError::invalid(&path, "a\"b", "no")), "f: Invalid value: \"a\\\"b\": no");
        assert_eq!(message(&FieldError::invalid(&path, 5, "no")), "f: Invalid value: 5: no");
        assert_eq!(message(&FieldError::invalid(&path, Value::Null, "no")), "f: Invalid value: null: no");

        let supported = FieldError::not_supported(&path, json!(["Some"]), &["All"]);
        assert_eq!(message(&supported), "f: Unsupported value: [\"Some\"]: supported values: \"All\"");
        assert_eq!(message(&FieldError::duplicate(&path, json!({"Name": ""}))), "f: Duplicate value: {\"Name\":\"\"}");
        assert_eq!(message(&FieldError::too_long(&path, 63)), "f: Too long: may not be more than 63 bytes");
        assert_eq!(message(&FieldError::too_many(&path, 5, 1)), "f: Too many: 5: must have at most 1 item");
        assert_eq!(message(&FieldError::forbidden(&path, "not now")), "f: Forbidden: not now");
    }

    #[test]
    fn list_has_a_bounded_size_whatever_is_reported() {
        let long = "x".repeat(1 << 20);
        let path = Path::new("f").key(&long).child(&long);
        let errors: ErrorList = (0..150).map(|_| FieldError::invalid(&path, long.as_str(), &long)).collect();
        assert_eq!(errors.len(), 150);
        assert_eq!(errors.iter().count(), 100);
        assert!(errors.iter().all(|error| message(error).len() < 35_000));

        let large = FieldError::invalid(&Path::new("f"), vec![0; 20_000], "no");
        assert_eq!(message(&large), "f: Invalid value: no");
    }

    #[test]
    fn multiple_errors_are_bracketed() {
        let path = Path::new("f");
        let list = ErrorList::from(vec![FieldError::required(&path, ""), FieldError::forbidden(&path, "x")]);
        assert_eq!(list.aggregate().as_deref(), Some("[f: Required value, f: Forbidden: x]"));
        assert_eq!(ErrorList::new().aggregate(), None);
    }
}
