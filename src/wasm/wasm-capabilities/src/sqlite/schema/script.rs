//! Translates a schema file or a migration into statements that have its effect within one transaction.
//!
//! `sqlite3` commits each statement separately, and starts with foreign keys off. Inside a transaction, SQLite rejects or ignores
//! `BEGIN`, `VACUUM` and several pragmas, so those are interpreted here.

use sqlite_client::{
    splitter::{Splitter, tokens},
    statement::{Pragma, is_commit, is_rollback, is_vacuum, starts_with},
};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ScriptError {
    /// `sqlite3` would roll back without an error.
    #[error("line {0}: BEGIN has no COMMIT")]
    OpenTransaction(usize),
    #[error("line {0}: ROLLBACK has no BEGIN")]
    NoTransaction(usize),
    /// SQLite would run the part before it.
    #[error("line {0}: the SQL contains a NUL character")]
    Nul(usize),
    #[error("line {0}: writable_schema is not allowed; load this dump with `coracle sql`")]
    WritableSchema(usize),
}

#[derive(Default)]
pub(in crate::sqlite) struct Script {
    /// The pragmas that run before the transaction.
    pub format_pragmas: Vec<String>,
    pub statements: Vec<Statement>,
    /// Whether `VACUUM` runs after the transaction.
    pub has_vacuum: bool,
}

#[derive(Clone)]
pub(in crate::sqlite) struct Statement {
    pub sql: String,
    /// The line on which it ends.
    pub line: usize,
    pub enforces_foreign_keys: bool,
}

#[derive(Default)]
struct Parser {
    script: Script,
    is_migration: bool,
    enforces_foreign_keys: bool,
    transaction: Option<Transaction>,
}

/// A transaction of the file.
struct Transaction {
    line: usize,
    /// An index into the script's statements.
    first_statement: usize,
}

impl Script {
    pub fn parse(sql: &str) -> Result<Self, ScriptError> {
        Self::parse_with(Parser::default(), sql)
    }

    /// Foreign keys start on, as in the tools that generate migrations, but no `DROP TABLE` cascades.
    pub fn parse_migration(sql: &str) -> Result<Self, ScriptError> {
        Self::parse_with(Parser { is_migration: true, enforces_foreign_keys: true, ..Parser::default() }, sql)
    }

    fn parse_with(mut parser: Parser, sql: &str) -> Result<Self, ScriptError> {
        let mut splitter = Splitter::default();
        let mut line = 0;
        for text in sql.split_inclusive('\n') {
            line += 1;
            if text.contains('\0') {
                return Err(ScriptError::Nul(line));
            }
            for statement in splitter.push(text) {
                parser.push(statement, line)?;
            }
        }
        if let Some(statement) = splitter.take_rest() {
            parser.push(statement, line)?;
        }

        match parser.transaction {
            // A migration for sqlx that leaves the tool's transaction ends by opening another for it to commit.
            Some(last) if parser.is_migration && last.first_statement == parser.script.statements.len() => {
                Ok(parser.script)
            }
            Some(transaction) => Err(ScriptError::OpenTransaction(transaction.line)),
            None => Ok(parser.script),
        }
    }
}

impl Parser {
    fn push(&mut self, sql: String, line: usize) -> Result<(), ScriptError> {
        let statements = &mut self.script.statements;
        if let Some(pragma) = Pragma::parse(&sql) {
            match pragma.name.as_str() {
                "foreign_keys" => {
                    if pragma.value.is_some() && self.transaction.is_none() {
                        self.enforces_foreign_keys = pragma.is_on();
                    }
                    return Ok(());
                }
                "writable_schema" => return Err(ScriptError::WritableSchema(line)),
                _ if pragma.sets_format() => {
                    self.script.format_pragmas.push(sql);
                    return Ok(());
                }
                _ if pragma.tunes_io() => return Ok(()),
                _ => {}
            }
        }

        if starts_with(&sql, &["BEGIN"]) {
            self.transaction.get_or_insert(Transaction { line, first_statement: statements.len() });
        } else if is_commit(&sql) {
            self.transaction = None;
        } else if is_rollback(&sql) {
            statements.truncate(self.transaction.take().ok_or(ScriptError::NoTransaction(line))?.first_statement);
        } else if is_vacuum(&sql) {
            self.script.has_vacuum = true;
        } else {
            // The end of a table rebuild. Drizzle turns foreign keys on again after the first rebuild of a file, so in `sqlite3`
            // the second deletes the rows that refer to its table.
            if starts_with(&sql, &["ALTER", "TABLE"])
                && has_keyword(&sql, "RENAME")
                && let Some(drop) = statements.last_mut().filter(|last| starts_with(&last.sql, &["DROP", "TABLE"]))
            {
                drop.enforces_foreign_keys = false;
            }
            let is_exempt = self.is_migration && starts_with(&sql, &["DROP", "TABLE"]);
            statements.push(Statement { sql, line, enforces_foreign_keys: self.enforces_foreign_keys && !is_exempt });
        }
        Ok(())
    }
}

fn has_keyword(statement: &str, keyword: &str) -> bool {
    tokens(statement).any(|word| word.eq_ignore_ascii_case(keyword))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_in_strings_comments_and_triggers_are_not_interpreted() {
        let kept = [
            "INSERT INTO t VALUES ('; COMMIT;');",
            "CREATE TRIGGER a AFTER INSERT ON t BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; END;",
            "ROLLBACK TO point;",
        ];
        let sql =
            format!("\u{feff}begin transaction; -- it's a dump\n{} /* ; ROLLBACK; */ COMMIT;; END", kept.concat());

        let statements = Script::parse(&sql).unwrap().statements;
        assert_eq!(Vec::from_iter(statements.into_iter().map(|statement| statement.sql)), kept);
    }
}

#[cfg(test)]
mod fuzz {
    use fuzzer::Fuzzer;

    #[test]
    fn sql_script() {
        let seeds = [
            "BEGIN; -- é\nCREATE TEMP TRIGGER [a] /* b */ BEGIN SELECT 'c', \"d\", `e`; END; ROLLBACK TO f; ROLLBACK",
            "PRAGMA main.foreign_keys = 'on'; DROP TABLE a; ALTER TABLE b RENAME TO a; PRAGMA page_size(512); VACUUM",
        ];
        Fuzzer::new("sql_script", seeds).run(|input| {
            let sql = String::from_utf8_lossy(input);
            for script in [super::Script::parse(&sql), super::Script::parse_migration(&sql)].into_iter().flatten() {
                assert!(script.statements.iter().all(|statement| sql.contains(&statement.sql)));
            }
            Ok(())
        });
    }
}
