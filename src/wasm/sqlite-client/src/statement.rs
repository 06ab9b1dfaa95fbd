//! Classifies a statement by its first words, without a database to prepare it against.

use std::borrow::Cow;

use crate::splitter::tokens;

/// A `PRAGMA` statement, in lower case and without its schema name.
#[derive(Debug, PartialEq, Eq)]
pub struct Pragma {
    /// Such as `foreign_keys`.
    pub name: String,
    /// The first token of the argument. `None` for a query.
    pub value: Option<String>,
}

impl Pragma {
    /// Returns `None` for any other statement.
    pub fn parse(statement: &str) -> Option<Self> {
        if !starts_with(statement, &["PRAGMA"]) {
            return None;
        }

        // Any kind of quotes is allowed around the name and the value.
        let statement = statement.replace(['\'', '"', '`', '[', ']'], " ").to_ascii_lowercase();
        let mut words = tokens(&statement).skip(1).peekable();
        let mut name = words.next()?;
        if words.next_if_eq(&".").is_some() {
            name = words.next()?;
        }

        let has_value = matches!(words.next(), Some("=" | "("));
        let value = words.find(|word| *word != "+").filter(|_| has_value);
        Some(Self { name: name.to_owned(), value: value.map(str::to_owned) })
    }

    /// Whether it takes effect only before the first table is created, or at the next `VACUUM`.
    pub fn sets_format(&self) -> bool {
        matches!(self.name.as_str(), "auto_vacuum" | "encoding" | "page_size")
    }

    /// Whether it tunes a connection's I/O. Such a pragma cannot change the content, and a transaction would reject it.
    pub fn tunes_io(&self) -> bool {
        matches!(
            self.name.as_str(),
            "journal_mode" | "locking_mode" | "mmap_size" | "synchronous" | "temp_store" | "wal_checkpoint"
        )
    }

    /// Whether SQLite takes the value for true.
    pub fn is_on(&self) -> bool {
        let is_true = |value: &str| matches!(value, "on" | "yes" | "true") || value.parse().is_ok_and(|n: u8| n != 0);
        self.value.as_deref().is_some_and(is_true)
    }
}

/// Whether the first tokens of `statement` are `keywords`, in any case.
pub fn starts_with(statement: &str, keywords: &[&str]) -> bool {
    let mut words = tokens(statement);
    keywords.iter().all(|keyword| words.next().is_some_and(|word| word.eq_ignore_ascii_case(keyword)))
}

/// Whether the statement commits a transaction.
pub fn is_commit(statement: &str) -> bool {
    starts_with(statement, &["COMMIT"]) || starts_with(statement, &["END"])
}

/// Whether the statement rolls back a whole transaction, and not to a savepoint.
pub fn is_rollback(statement: &str) -> bool {
    starts_with(statement, &["ROLLBACK"]) && !tokens(statement).any(|word| word.eq_ignore_ascii_case("TO"))
}

/// Whether the statement is a `VACUUM` that writes no other file.
pub fn is_vacuum(statement: &str) -> bool {
    starts_with(statement, &["VACUUM"]) && !tokens(statement).any(|word| word.eq_ignore_ascii_case("INTO"))
}

/// Rewrites a query's outermost `LIMIT ?` to `LIMIT +?`. SQLite otherwise compiles the query again for each value.
pub fn with_opaque_limit(statement: &str) -> Cow<'_, str> {
    if !starts_with(statement, &["SELECT"]) && !starts_with(statement, &["WITH"]) {
        return statement.into();
    }

    let mut depth = 0_isize;
    let mut previous = "";
    let mut is_in_limit = false;
    let mut count = None;
    for token in tokens(statement).take_while(|token| *token != ";") {
        depth += isize::from(token == "(") - isize::from(token == ")");
        if depth == 0 {
            // In `LIMIT ?, ?`, the count is the second parameter.
            if is_in_limit && (previous == "," || previous.eq_ignore_ascii_case("LIMIT")) {
                count = token.starts_with(['?', ':', '@', '$']).then_some(token);
            }
            is_in_limit |= token.eq_ignore_ascii_case("LIMIT") && !matches!(previous, ":" | "@" | "$" | "#");
        }
        previous = token;
    }

    let Some(count) = count else { return statement.into() };
    let (before, after) = statement.split_at(count.as_ptr().addr() - statement.as_ptr().addr());
    format!("{before}+{after}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_outermost_limit_parameter_is_rewritten() {
        for expected in [
            "SELECT x FROM t LIMIT +?",
            "select x from t limit /* ? */ +?2 offset ?1; SELECT 1 LIMIT ?",
            "WITH n AS (SELECT 1 LIMIT ?) SELECT * FROM n LIMIT :skip, +:limit",
            "SELECT :limit, ?, 'LIMIT ?', (SELECT 1 LIMIT ?) LIMIT 5",
            "CREATE VIEW v AS SELECT 1 LIMIT ?",
        ] {
            assert_eq!(with_opaque_limit(&expected.replace('+', "")), expected);
        }
    }

    #[test]
    fn boolean_pragma_is_read_as_sqlite_reads_it() {
        crate::initialize();
        let connection = rusqlite::Connection::open_in_memory().unwrap();
        for name in ["foreign_keys", "main.Foreign_Keys", "\"main\" . [foreign_keys] /* it's */"] {
            for value in ["ON", "off", "'yes'", "\"no\"", "True", "false", "1", "0", "+1", "-1", "2", "other"] {
                for sql in [format!("PRAGMA {name}={value};"), format!("pragma {name} ( {value} )")] {
                    connection.execute_batch(&sql).unwrap();
                    let is_on: bool = connection.query_row("PRAGMA foreign_keys", [], |row| row.get(0)).unwrap();

                    let pragma = Pragma::parse(&sql).unwrap();
                    assert_eq!((pragma.name.as_str(), pragma.is_on()), ("foreign_keys", is_on), "{sql}");
                }
            }
        }
    }

    #[test]
    fn query_of_a_pragma_has_no_value() {
        assert_eq!(Pragma::parse("PRAGMA foreign_keys;").unwrap().value, None);
        assert_eq!(Pragma::parse("SELECT 'PRAGMA foreign_keys'"), None);
    }
}
