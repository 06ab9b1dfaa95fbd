//! Denies the statements that could reach beyond the connection's own database file.

use std::ffi::c_int;

use rusqlite::{Connection, ffi};
use sqlite_client::authorizer::{self, Arguments, Authorizer};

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

pub(super) fn install(connection: &Connection) {
    authorizer::install(connection, &(authorize as Authorizer));
}

fn authorize(action: c_int, arguments: Arguments<'_>) -> c_int {
    match arguments {
        Ok([first, second]) if is_allowed(action, first, second) => ffi::SQLITE_OK,
        _ => ffi::SQLITE_DENY,
    }
}

fn is_allowed(action: c_int, first: Option<&str>, second: Option<&str>) -> bool {
    let is_in = |names: &[&str], name: Option<&str>| {
        name.is_some_and(|name| names.iter().any(|known| known.eq_ignore_ascii_case(name)))
    };
    match action {
        // VACUUM attaches a temporary database, and VACUUM INTO its target. A computed file name is `None`.
        ffi::SQLITE_ATTACH => matches!(first, Some("" | ":memory:")),
        ffi::SQLITE_PRAGMA if is_in(&["temp_store"], first) => second.is_none() || is_in(&["memory", "2"], second),
        ffi::SQLITE_PRAGMA => is_in(PRAGMAS, first),
        ffi::SQLITE_FUNCTION => !is_in(DENIED_FUNCTIONS, second),
        _ => true,
    }
}
