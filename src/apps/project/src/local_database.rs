//! Recognises the address of a database server on localhost. It works on the developer's host, and not in a Pod.

use std::sync::LazyLock;

use regex::Regex;

/// Follows the subject of a warning.
pub const WARNING: &str = "has a database on localhost, which in a Pod is the Pod itself";

static ADDRESS: LazyLock<Regex> = LazyLock::new(|| {
    let url = r"(?:postgres|mysql|mariadb|mongodb|redis|valkey)[\w+]*://(?:[^\s/]*@)?";
    let setting = r#"(?:db|database|pg|postgres|mysql|mongo|redis)\w*host\w*["']?\s*[:=]+\s*["']?"#;
    Regex::new(&format!(r"(?i)(?:{url}|{setting})(?:localhost|127\.0\.0\.1)(?:[^\w.-]|$)")).expect("a valid pattern")
});

/// Whether a line of code, or `NAME=VALUE`, has such a URL or host.
pub fn is_in(line: &str) -> bool {
    ADDRESS.is_match(line)
}

/// Whether a line of code has one that is not merely the default of a variable.
pub fn is_hard_coded(line: &str) -> bool {
    let has_fallback =
        |line: String| ["env", "default", "||", "??", "unwrap_or"].iter().any(|word| line.contains(word));
    is_in(line) && !has_fallback(line.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_and_hosts_of_databases_are_recognised() {
        for line in ["DB_HOST=127.0.0.1", "Db_host = \"localhost\"", "URL=postgresql+asyncpg://a:b@localhost:5432/c"] {
            assert!(is_in(line), "{line}");
        }
        for line in ["HOST=localhost", "APP_URL=http://localhost", "DB_HOST=localhost.example", "redis://cache"] {
            assert!(!is_in(line), "{line}");
        }
    }

    #[test]
    fn default_of_a_variable_is_not_hard_coded() {
        assert!(is_hard_coded("connect('mongodb://localhost/shop')"));
        assert!(!is_hard_coded("connect(process.env.URL || 'mongodb://localhost/shop')"));
    }
}
