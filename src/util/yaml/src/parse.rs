//! Entry points of the parser. They skip a byte order mark (BOM) and limit the expansion of aliases.

use serde::{Deserialize, de};

use crate::{Deserializer, Error, check_aliases};

/// The size to which aliases may expand a document, or twice its own size if that is more.
const EXPANDED_BYTES_MAX: usize = 6 << 20;

/// Parses a single document.
///
/// # Errors
/// Fails if the document is malformed, does not match `T`, or has aliases that expand beyond the limit.
pub fn from_str<'de, T: Deserialize<'de>>(text: &'de str) -> Result<T, Error> {
    T::deserialize(deserializer(text)?)
}

/// Parses a single document in UTF-8.
///
/// # Errors
/// Fails like [`from_str`], or if the encoding is invalid.
pub fn from_slice<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, Error> {
    from_str(std::str::from_utf8(bytes).map_err(<Error as de::Error>::custom)?)
}

/// Returns a deserializer for use with a `DeserializeSeed`. It also iterates over the documents.
///
/// # Errors
/// Fails if the first document has aliases, and is malformed or expands beyond the limit.
pub fn deserializer(text: &str) -> Result<Deserializer<'_>, Error> {
    // The parser counts a BOM as a column, which indents the first line.
    let text = text.trim_start_matches('\u{feff}');
    check_aliases(text, EXPANDED_BYTES_MAX.max(2 * text.len()))?;
    Ok(Deserializer::from_str(text))
}
