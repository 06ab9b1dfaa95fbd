//! The table in which a database records the SHA-256 of each schema file that has run on it.

/// Returns a row if the table exists.
pub const EXISTS: &str = "SELECT 1 FROM sqlite_schema WHERE name = '_coracle_schema'";
/// Returns the checksums.
pub const LIST: &str = "SELECT sha256 FROM _coracle_schema";
/// Creates the table unless it exists.
pub const CREATE: &str = "CREATE TABLE IF NOT EXISTS _coracle_schema (sha256 BLOB PRIMARY KEY) WITHOUT ROWID";
/// Takes a checksum, and changes a row unless the table has it.
pub const INSERT: &str = "INSERT OR IGNORE INTO _coracle_schema VALUES (?)";
