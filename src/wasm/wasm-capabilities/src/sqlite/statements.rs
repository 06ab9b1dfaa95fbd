//! Prepares a connection's statements, and caches the small ones that apps repeat.

use rusqlite::{Batch, Connection, Statement, StatementStatus, fallible_iterator::FallibleIterator};
use sqlite_client::statement::{starts_with, with_opaque_limit};

use super::{Error, authorizer, inline};

const MAX_STATEMENTS: usize = 32;
const MAX_SQL_BYTES: usize = 4 << 10;
/// The memory of a compiled statement. Through views, a short query can need any amount.
const MAX_STATEMENT_BYTES: i32 = 64 << 10;

/// The first keywords of the statements that are cached.
const KEYWORDS: [&str; 9] = ["SELECT", "WITH", "INSERT", "UPDATE", "DELETE", "REPLACE", "BEGIN", "COMMIT", "END"];

const SCHEMA_VERSION: &str = "PRAGMA schema_version";

/// The cached statements, with the most recently used one last.
pub(super) type Statements<'c> = Vec<(Statement<'c>, Metadata)>;

pub(super) struct Metadata {
    sql: Box<str>,
    /// `None` until the second run, so that a query that is never repeated is compiled only once.
    runs_inline: Option<bool>,
}

/// Prepares the first statement, and returns whether another follows. rusqlite's own check recurses once for each further statement.
pub(super) fn prepare<'a>(file: &'a Connection, sql: &str) -> Result<(Statement<'a>, bool), Error> {
    let sql = if sql.len() <= MAX_SQL_BYTES { with_opaque_limit(sql) } else { sql.into() };
    let mut statements = Batch::new(file, &sql);
    let first = statements.next()?.ok_or(Error::NoStatement)?;
    Ok((first, !matches!(statements.next(), Ok(None))))
}

/// Caches a statement after its first run, if it is small.
pub(super) fn insert<'c>(cached: &mut Statements<'c>, sql: &str, statement: Statement<'c>) {
    if sql.len() <= MAX_SQL_BYTES
        && (statement.readonly() || !authorizer::has_seen_changes())
        && KEYWORDS.into_iter().any(|keyword| starts_with(sql, &[keyword]))
        && statement.get_status(StatementStatus::MemUsed) <= MAX_STATEMENT_BYTES
        && !was_recompiled(&statement)
    {
        push(cached, statement, Metadata { sql: sql.into(), runs_inline: None });
    }
}

pub(super) fn take<'c>(cached: &mut Statements<'c>, sql: &str) -> Option<(Statement<'c>, Metadata)> {
    let index = cached.iter().rposition(|(_, metadata)| &*metadata.sql == sql)?;
    Some(cached.remove(index))
}

/// Decides whether a statement may run inline, before its second run. Inspecting a write sets `changes()` to 0, which that run
/// then replaces.
pub(super) fn inspect(file: &Connection, metadata: &mut Metadata) {
    if metadata.runs_inline.is_none() {
        metadata.runs_inline = Some(inline::is_bounded(file, &metadata.sql).unwrap_or(false));
    }
}

/// Returns a statement to the cache after a successful run, which has confirmed that it matches the schema.
pub(super) fn put_back<'c>(cached: &mut Statements<'c>, statement: Statement<'c>, metadata: Metadata) {
    if !was_recompiled(&statement) {
        push(cached, statement, metadata);
    }
}

/// Returns the cached statement for `sql`, if it may run inline.
pub(super) fn find_inline<'a, 'c>(cached: &'a mut Statements<'c>, sql: &str) -> Option<&'a mut Statement<'c>> {
    let entry = take(cached, sql)?;
    cached.push(entry);
    let (statement, metadata) = cached.last_mut()?;
    (metadata.runs_inline == Some(true)).then_some(statement)
}

/// Reads the schema cookie, which every change of the schema, import and restore changes.
pub(super) fn schema_version<'c>(file: &'c Connection, cached: &mut Statements<'c>) -> Result<i64, Error> {
    let (mut statement, metadata) = match take(cached, SCHEMA_VERSION) {
        Some(entry) => entry,
        None => (file.prepare(SCHEMA_VERSION)?, Metadata { sql: SCHEMA_VERSION.into(), runs_inline: Some(false) }),
    };
    let version = statement.query_row([], |row| row.get(0));
    push(cached, statement, metadata);
    Ok(version?)
}

/// SQLite recompiles after a change of the schema or a setting, and for each run if the plan depends on a parameter.
/// The program may then differ from the one that was inspected.
fn was_recompiled(statement: &Statement<'_>) -> bool {
    statement.get_status(StatementStatus::RePrepare) != 0
}

fn push<'c>(cached: &mut Statements<'c>, statement: Statement<'c>, metadata: Metadata) {
    if cached.len() == MAX_STATEMENTS {
        cached.remove(0);
    }
    cached.push((statement, metadata));
}
