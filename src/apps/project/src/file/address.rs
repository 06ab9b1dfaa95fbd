//! Recognises the settings that name a server or a bucket.
//!
//! Every URL counts, whatever its scheme, because HTTP also reaches databases. A false match costs only a repeated key.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

/// The scheme of a URL, or a part of a connection string of libpq, ADO.NET or Go's MySQL driver.
static ADDRESS: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?i)[\w+]+://|\b(?:host|server|data source)\s*=|@tcp\(").expect("a valid pattern"));
/// The end of a name whose value needs no scheme, such as `DB_HOST` or `KAFKA_BROKERS`.
static NAME: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?i)(?:host(?:name)?|addr(?:ess)?|servers?|brokers?|endpoint|dsn|bucket(?:_name)?)$")
        .expect("a valid pattern")
});
/// The starts of values that refer to the Pod itself: a file, or an address to listen on.
const LOCAL_PREFIXES: [&str; 6] = ["file:", "sqlite", "/", "0.0.0.0", "[::]", ":"];

/// Whether `text` contains a connection string, or a URL other than a file's.
pub(super) fn has_address(text: &str) -> bool {
    ADDRESS.find_iter(text).any(|found| !is_local(found.as_str()))
}

/// Whether a variable names a server or a bucket.
pub(super) fn is_location(name: &str, value: &str) -> bool {
    has_address(value) || (NAME.is_match(name) && !value.is_empty() && !is_local(value))
}

/// Whether any string in `value` [is a location](is_location), given the key above it.
pub(super) fn has_location(name: &str, value: &Value) -> bool {
    match value {
        Value::String(text) => is_location(name, text),
        Value::Array(items) => items.iter().any(|item| has_location(name, item)),
        Value::Object(entries) => entries.iter().any(|(name, entry)| has_location(name, entry)),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

fn is_local(text: &str) -> bool {
    LOCAL_PREFIXES.iter().any(|prefix| text.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_locations_and_files_are_not() {
        for (name, value, expected) in [
            ("A", "postgresql+asyncpg://db/shop", true),
            ("A", "jdbc:mysql://db/shop", true),
            ("A", "https://shop.turso.io", true),
            ("A", "host=db dbname=shop", true),
            ("A", "Server=db;Database=shop", true),
            ("A", "shop:secret@tcp(db:3306)/shop", true),
            ("A", "file:///a,redis://cache", true),
            ("PGHOST", "db", true),
            ("S3_BUCKET", "uploads", true),
            ("DATABASE_URL", "sqlite+aiosqlite:///data/app.db", false),
            ("DATABASE_URL", "file:./app.db", false),
            ("HOST", "0.0.0.0", false),
            ("LISTEN_ADDR", ":8080", false),
            ("DB_HOST", "", false),
            ("MODE", "live", false),
        ] {
            assert_eq!(is_location(name, value), expected, "{name}={value}");
        }
    }
}
