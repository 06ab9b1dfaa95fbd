//! Finds the statements that begin and end transactions, without a database to prepare them against.

use std::{iter, ops::Range};

/// Returns the statements of `sql`, except for `BEGIN`, `COMMIT`, `END` and `ROLLBACK`.
pub(super) fn without_transactions(sql: &str) -> String {
    let is_transaction = |statement: &str| {
        let keywords = ["BEGIN", "COMMIT", "END"];
        keywords.iter().any(|keyword| starts_with(statement, &[*keyword])) || is_rollback(statement)
    };
    statements(sql).filter(|statement| !is_transaction(statement)).collect()
}

/// Returns whether the statement rolls back a whole transaction, and not to a savepoint.
pub(super) fn is_rollback(statement: &str) -> bool {
    starts_with(statement, &["ROLLBACK"]) && !words(statement).any(|word| word.eq_ignore_ascii_case("TO"))
}

/// Splits `sql` by the rules of `sqlite3_complete`. Each statement extends from its first token to its semicolon.
fn statements(sql: &str) -> impl Iterator<Item = &str> {
    let mut tokens = tokens(sql);
    iter::from_fn(move || {
        let Range { start, mut end } = tokens.find(|token| &sql[token.clone()] != ";")?;
        let is_trigger =
            [&["CREATE", "TRIGGER"][..], &["CREATE", "TEMP", "TRIGGER"], &["CREATE", "TEMPORARY", "TRIGGER"]]
                .iter()
                .any(|keywords| starts_with(&sql[start..], keywords));

        // A trigger's body has statements of its own, so only `; END ;` ends it.
        let mut previous = ["", ""];
        for token in tokens.by_ref() {
            end = token.end;
            let word = &sql[token];
            if word == ";" && (!is_trigger || (previous[0] == ";" && previous[1].eq_ignore_ascii_case("END"))) {
                break;
            }
            previous = [previous[1], word];
        }
        Some(&sql[start..end])
    })
}

fn starts_with(sql: &str, keywords: &[&str]) -> bool {
    let mut words = words(sql);
    keywords.iter().all(|keyword| words.next().is_some_and(|word| word.eq_ignore_ascii_case(keyword)))
}

fn words(sql: &str) -> impl Iterator<Item = &str> {
    tokens(sql).map(|token| &sql[token])
}

/// Yields words, quoted strings and single punctuation characters. White space and comments are skipped.
fn tokens(sql: &str) -> impl Iterator<Item = Range<usize>> {
    let is_word = |c: char| !c.is_ascii() || c.is_ascii_alphanumeric() || matches!(c, '_' | '$');
    let mut end = 0;
    iter::from_fn(move || {
        loop {
            let rest = &sql[end..];
            // An unterminated string or comment extends to the end. A doubled quote yields two adjacent strings.
            let through =
                |skip: usize, close: &str| rest[skip..].find(close).map_or(rest.len(), |at| skip + at + close.len());
            let (length, is_token) = match rest.chars().next()? {
                '-' if rest.starts_with("--") => (through(2, "\n"), false),
                '/' if rest.starts_with("/*") => (through(2, "*/"), false),
                '\'' | '"' | '`' => (through(1, &rest[..1]), true),
                '[' => (through(1, "]"), true),
                c if c.is_ascii_whitespace() || c == '\u{feff}' => (c.len_utf8(), false),
                c if is_word(c) => (rest.find(|c| !is_word(c)).unwrap_or(rest.len()), true),
                _ => (1, true),
            };

            end += length;
            if is_token {
                return Some(end - length..end);
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;

    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    #[test]
    fn only_transaction_statements_are_removed() {
        let kept = "INSERT INTO t VALUES ('; COMMIT;');\
                    CREATE TRIGGER a AFTER INSERT ON t BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; END;\
                    ROLLBACK TO point;";
        let sql = format!("\u{feff}begin transaction; -- it's a dump\n{kept} /* ; */ COMMIT;; ROLLBACK; END");
        assert_eq!(without_transactions(&sql), kept);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn first_statement_ends_where_sqlite_says(words in vec(select(&[
            "CREATE TRIGGER ", "create temp trigger ", "; END", "END", ";", ";", " ", "\n", "x ", "é ", "'", "\"", "`", "[", "]",
            "--", "/*", "*/",
        ][..]), 0..12)) {
            let sql = words.concat();
            let Some(start) = tokens(&sql).find(|token| &sql[token.clone()] != ";").map(|token| token.start) else { return Ok(()) };
            let sql = &sql[start..];

            // SQLite also counts a statement as complete if a comment follows it, so the shortest prefix is compared.
            let is_complete = |prefix: &&str| {
                let prefix = CString::new(*prefix).expect("no NUL");
                // SAFETY: The argument is a C string.
                unsafe { rusqlite::ffi::sqlite3_complete(prefix.as_ptr()) == 1 }
            };
            let first = statements(sql).next().expect("a statement");
            match sql.match_indices(';').map(|(at, _)| &sql[..=at]).find(is_complete) {
                Some(expected) => prop_assert_eq!(first, expected),
                None => prop_assert_eq!(statements(sql).count(), 1),
            }
        }
    }
}

#[cfg(test)]
mod fuzz {
    use fuzzer::Fuzzer;

    #[test]
    fn sql_script() {
        let seed = "BEGIN; -- é\nCREATE TEMP TRIGGER [a] /* b */ BEGIN SELECT 'c', \"d\", `e`; END; ROLLBACK TO f";
        Fuzzer::new("sql_script", [seed]).run(|input| {
            let sql = String::from_utf8_lossy(input);
            assert!(super::without_transactions(&sql).len() <= sql.len());
            Ok(())
        });
    }
}
