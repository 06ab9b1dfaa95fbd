//! Denies the statements that could reach beyond the connection's own database file, and detects those that leave
//! state in the connection.

use std::{cell::Cell, ffi::c_int};

use rusqlite::{Connection, ffi};
use sqlite_client::authorizer::{self, Arguments, Authorizer};

use super::hooks;

/// The pragmas that affect only this connection or its database. The others set process-wide state, name directories,
/// start threads, hold locks between transactions or disable defences against a corrupt file.
#[rustfmt::skip]
const PRAGMAS: &[&str] = &[
    "analysis_limit", "application_id", "auto_vacuum", "automatic_index", "busy_timeout", "cache_size", "cache_spill",
    "case_sensitive_like", "collation_list", "compile_options", "data_version", "database_list", "defer_foreign_keys",
    "encoding", "foreign_key_check", "foreign_key_list", "foreign_keys", "freelist_count", "function_list",
    "ignore_check_constraints", "incremental_vacuum", "index_info", "index_list", "index_xinfo", "integrity_check",
    "journal_mode", "journal_size_limit", "legacy_alter_table", "max_page_count", "module_list", "optimize", "page_count",
    "page_size", "pragma_list", "query_only", "quick_check", "recursive_triggers", "reverse_unordered_selects",
    "schema_version", "secure_delete", "shrink_memory", "synchronous", "table_info", "table_list", "table_xinfo",
    "user_version", "wal_autocheckpoint", "wal_checkpoint",
];

/// Functions that load code or take a pointer. SQLite also disables them by default.
const DENIED_FUNCTIONS: &[&str] = &["load_extension", "fts3_tokenizer"];

/// The pragmas that change nothing with any argument, and `foreign_keys`, which is reset for the next request.
#[rustfmt::skip]
const STATELESS_PRAGMAS: &[&str] = &[
    "foreign_key_list", "foreign_keys", "index_info", "index_list", "index_xinfo", "table_info", "table_xinfo",
];

/// The pragmas that only read the database's header if they have no argument.
const HEADER_PRAGMAS: &[&str] = &["application_id", "schema_version", "user_version"];

thread_local! {
    static HAS_SEEN_STATE: Cell<bool> = const { Cell::new(false) };
    static HAS_SEEN_CHANGES: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, and also returns whether it compiled a statement that may leave state in the connection. The statement
/// need not run, because many pragmas take effect when they are compiled.
pub(super) fn detect_state<T>(work: impl FnOnce() -> T) -> (T, bool) {
    HAS_SEEN_STATE.set(false);
    HAS_SEEN_CHANGES.set(false);
    let output = work();
    (output, HAS_SEEN_STATE.get())
}

/// Whether the running [`detect_state`] has compiled a call of `changes()`.
pub(super) fn has_seen_changes() -> bool {
    HAS_SEEN_CHANGES.get()
}

pub(super) fn install(connection: &Connection) {
    authorizer::install(connection, &(authorize as Authorizer));
}

fn authorize(action: c_int, arguments: Arguments<'_>) -> c_int {
    // Only the program that was inspected may run inline, so SQLite must not compile it again there.
    if hooks::is_inline() {
        return ffi::SQLITE_DENY;
    }
    if !arguments.is_ok_and(|[first, second]| is_stateless(action, first, second)) {
        HAS_SEEN_STATE.set(true);
    }
    if action == ffi::SQLITE_FUNCTION && arguments.is_ok_and(|[_, name]| is_in(&["changes"], name)) {
        HAS_SEEN_CHANGES.set(true);
    }

    match arguments {
        Ok([first, second]) if is_allowed(action, first, second) => ffi::SQLITE_OK,
        _ => ffi::SQLITE_DENY,
    }
}

fn is_stateless(action: c_int, first: Option<&str>, second: Option<&str>) -> bool {
    match action {
        ffi::SQLITE_SELECT | ffi::SQLITE_READ | ffi::SQLITE_FUNCTION | ffi::SQLITE_RECURSIVE => true,
        // Their counters are reset. A temporary or attached table has been detected when it was created.
        ffi::SQLITE_INSERT | ffi::SQLITE_UPDATE | ffi::SQLITE_DELETE => true,
        // A connection with an open transaction is never reused.
        ffi::SQLITE_TRANSACTION | ffi::SQLITE_SAVEPOINT => true,
        ffi::SQLITE_PRAGMA => is_in(STATELESS_PRAGMAS, first) || (is_in(HEADER_PRAGMAS, first) && second.is_none()),
        _ => false,
    }
}

fn is_in(names: &[&str], name: Option<&str>) -> bool {
    name.is_some_and(|name| names.iter().any(|known| known.eq_ignore_ascii_case(name)))
}

fn is_allowed(action: c_int, first: Option<&str>, second: Option<&str>) -> bool {
    match action {
        // VACUUM attaches a temporary database, and VACUUM INTO its target. A computed file name is `None`.
        ffi::SQLITE_ATTACH => matches!(first, Some("" | ":memory:")),
        ffi::SQLITE_PRAGMA if is_in(&["temp_store"], first) => second.is_none() || is_in(&["memory", "2"], second),
        ffi::SQLITE_PRAGMA => is_in(PRAGMAS, first),
        ffi::SQLITE_FUNCTION => !is_in(DENIED_FUNCTIONS, second),
        _ => true,
    }
}
