//! Finds the statements that begin and end transactions, without a database to prepare them against.

use sqlite_client::splitter::{statements, tokens};

/// Returns the statements of `sql`, except for `BEGIN`, `COMMIT`, `END` and `ROLLBACK`.
pub(super) fn without_transactions(sql: &str) -> String {
    let is_transaction = |statement: &str| {
        let keywords = ["BEGIN", "COMMIT", "END"];
        keywords.iter().any(|keyword| starts_with(statement, &[*keyword])) || is_rollback(statement)
    };
    statements(sql).into_iter().filter(|statement| !is_transaction(statement)).collect()
}

/// Returns whether the statement rolls back a whole transaction, and not to a savepoint.
pub(super) fn is_rollback(statement: &str) -> bool {
    starts_with(statement, &["ROLLBACK"]) && !tokens(statement).any(|word| word.eq_ignore_ascii_case("TO"))
}

fn starts_with(sql: &str, keywords: &[&str]) -> bool {
    let mut words = tokens(sql);
    keywords.iter().all(|keyword| words.next().is_some_and(|word| word.eq_ignore_ascii_case(keyword)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transaction_statements_are_removed() {
        let kept = "INSERT INTO t VALUES ('; COMMIT;');\
                    CREATE TRIGGER a AFTER INSERT ON t BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; END;\
                    ROLLBACK TO point;";
        let sql = format!("\u{feff}begin transaction; -- it's a dump\n{kept} /* ; */ COMMIT;; ROLLBACK; END");
        assert_eq!(without_transactions(&sql), kept);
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
