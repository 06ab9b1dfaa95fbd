//! The table `_coracle_migrations`, and the tables of other tools that it adopts.
//!
//! The migrations of one transaction form a batch, and share `applied_at` and `copy`. Both are NULL in an adopted row.

use super::{Migration, MigrationError, SHA256_HEX_LENGTH, SHA384_HEX_LENGTH, name_of, split_number};
use crate::splitter::tokens;

/// Returns the names and definitions of all tables.
pub const TABLES: &str = "SELECT name, sql FROM sqlite_schema WHERE type = 'table'";
/// Creates the table unless it exists.
pub const CREATE: &str = "CREATE TABLE IF NOT EXISTS _coracle_migrations \
    (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, sha256 TEXT NOT NULL, applied_at TEXT, copy TEXT)";
/// Takes a [`Record`]'s name, checksum, time and copy.
pub const INSERT: &str =
    "INSERT INTO _coracle_migrations (name, sha256, applied_at, copy) VALUES (?, ?, nullif(?, ''), nullif(?, ''))";
/// Removes the references to copies.
pub const CLEAR_COPY: &str = "UPDATE _coracle_migrations SET copy = NULL";
/// Returns the value for [`Record::applied_at`].
pub const NOW: &str = "SELECT strftime('%Y-%m-%dT%H:%M:%fZ', 'now')";

/// The columns of wrangler's table, which a project can rename with `migrations_table`.
const WRANGLER_COLUMNS: &str =
    "(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, applied_at TIMESTAMP DEFAULT CURRENT_TIMESTAMP NOT NULL)";

/// The writer of a record table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are the names of tools")]
pub enum Source {
    Coracle,
    /// A schema file, which can become an app's first migration.
    SchemaFile,
    Wrangler,
    Drizzle,
    Prisma,
    Sqlx,
    Dbmate,
    Goose,
    /// It records only the last migration.
    GolangMigrate,
    SqlMigrate,
}

/// A migration that has run. A value that its table lacks is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The table of the row.
    pub source: Source,
    /// As in [`Migration::name`]. Some tools record only the number.
    pub name: String,
    /// In hex.
    pub checksum: String,
    /// In RFC 3339 format. The copy has every write from before this time.
    pub applied_at: String,
    /// The label of the copy from before the batch.
    pub copy: String,
    is_unfinished: bool,
}

/// The state of a migration file in a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// `_coracle_migrations` records it.
    Applied,
    /// Only another table records it.
    Adoptable,
    /// It has not run.
    Pending,
}

impl Source {
    /// Those that the name of their table identifies.
    const NAMED: [Self; 8] = [
        Self::Coracle,
        Self::SchemaFile,
        Self::Wrangler,
        Self::Drizzle,
        Self::Prisma,
        Self::Sqlx,
        Self::Goose,
        Self::SqlMigrate,
    ];

    /// Takes a row of [`TABLES`]. If that is a record table, returns its writer and the query whose rows [`Record::new`] takes.
    pub fn of(row: &[String]) -> Option<(Self, String)> {
        let [table, definition] = row else { return None };
        let columns = || tokens(definition).skip_while(|token| *token != "(").map(str::to_ascii_uppercase);
        let has_column = |name: &str| columns().any(|token| token == name);

        let source = match Self::NAMED.into_iter().find(|source| source.table() == table) {
            Some(source) => source,
            // Several tools use this name, and the columns of some are not known.
            None if table == Self::Dbmate.table() && has_column("VERSION") => {
                if has_column("DIRTY") {
                    Self::GolangMigrate
                } else {
                    Self::Dbmate
                }
            }
            None if columns().eq(tokens(WRANGLER_COLUMNS).map(str::to_ascii_uppercase)) => Self::Wrangler,
            None => return None,
        };
        Some((source, source.query(&format!("\"{}\"", table.replace('"', "\"\"")))))
    }

    fn query(self, table: &str) -> String {
        let (columns, clauses) = match self {
            Self::Coracle => ("name, sha256, applied_at, copy", "ORDER BY id"),
            Self::SchemaFile => ("'', lower(hex(sha256))", ""),
            Self::Wrangler => ("name", ""),
            Self::Drizzle => ("'', hash", "ORDER BY created_at"),
            Self::Prisma => (
                "migration_name, checksum, '', '', CASE WHEN finished_at IS NULL THEN 'unfinished' END",
                "WHERE rolled_back_at IS NULL",
            ),
            Self::Sqlx => {
                ("CAST(version AS TEXT), lower(hex(checksum)), '', '', CASE WHEN NOT success THEN 'unfinished' END", "")
            }
            Self::Dbmate => ("CAST(version AS TEXT)", ""),
            // Earlier versions of goose add a row for a rollback. Version 0 stands for the empty database.
            Self::Goose => (
                "CAST(version_id AS TEXT)",
                "WHERE is_applied AND version_id > 0 AND id IN (SELECT max(id) FROM goose_db_version GROUP BY version_id)",
            ),
            Self::GolangMigrate => ("CAST(version AS TEXT), '', '', '', CASE WHEN dirty THEN 'unfinished' END", ""),
            Self::SqlMigrate => ("id", ""),
        };
        format!("SELECT {columns} FROM {table} {clauses}")
    }

    fn table(self) -> &'static str {
        match self {
            Self::Coracle => "_coracle_migrations",
            Self::SchemaFile => "_coracle_schema",
            Self::Wrangler => "d1_migrations",
            Self::Drizzle => "__drizzle_migrations",
            Self::Prisma => "_prisma_migrations",
            Self::Sqlx => "_sqlx_migrations",
            Self::Dbmate | Self::GolangMigrate => "schema_migrations",
            Self::Goose => "goose_db_version",
            Self::SqlMigrate => "gorp_migrations",
        }
    }
}

impl Record {
    /// Takes a row of the query of [`Source::of`], with an empty string for each value that is not text.
    pub fn new(source: Source, row: Vec<String>) -> Self {
        let mut row = row.into_iter();
        let mut next = || row.next().unwrap_or_default();
        let mut name = next();
        if matches!(source, Source::Wrangler | Source::SqlMigrate) {
            name = name_of(&name).unwrap_or(&name).to_owned();
        }
        Self { source, name, checksum: next(), applied_at: next(), copy: next(), is_unfinished: !next().is_empty() }
    }

    fn has_checksum(&self) -> bool {
        matches!(self.checksum.len(), SHA256_HEX_LENGTH | SHA384_HEX_LENGTH)
    }

    fn is_of(&self, file: &Migration) -> bool {
        match self.source {
            Source::Coracle | Source::Wrangler | Source::Prisma | Source::SqlMigrate => self.name == file.name,
            Source::Sqlx | Source::Dbmate | Source::Goose => split_number(&self.name).0 == Some(file.number),
            Source::GolangMigrate => split_number(&self.name).0 >= Some(file.number),
            Source::SchemaFile => file.has_checksum(&self.checksum),
            Source::Drizzle => false,
        }
    }

    /// Whether `file` has this migration's number, description or content.
    fn resembles(&self, file: &Migration) -> bool {
        let (number, description) = split_number(&self.name);
        number == Some(file.number)
            || (!description.is_empty() && description == split_number(&file.name).1)
            || (self.has_checksum() && file.has_checksum(&self.checksum))
    }
}

/// Returns the state of each of `files`, which are sorted. Records without a file are ignored, as after a rollback.
pub fn states(files: &[Migration], records: &[Record]) -> Vec<Result<State, MigrationError>> {
    let from = |source: Source| records.iter().filter(|record| record.source == source).collect::<Vec<_>>();
    let own = from(Source::Coracle);
    // Drizzle records no names, so its rows correspond to the files by position. Once they have all been adopted, old
    // files may be deleted.
    let mut drizzle = from(Source::Drizzle);
    if own.len() >= drizzle.len() {
        drizzle.clear();
    }

    let is_missing = |record: &&Record| {
        matches!(record.source, Source::Coracle | Source::Wrangler | Source::Prisma | Source::SqlMigrate)
            && !files.iter().any(|file| record.is_of(file))
    };
    let missing: Vec<_> = records.iter().filter(is_missing).collect();

    let state = |(index, file): (usize, &Migration)| {
        let path = file.path.clone();
        if let Some(record) = own.iter().find(|record| record.is_of(file)) {
            let is_unchanged = file.is_unchanged(&record.checksum);
            return if is_unchanged { Ok(State::Applied) } else { Err(MigrationError::Edited(path)) };
        }
        // A row without a name does not cover a file that was added after its adoption.
        let is_used_up = |record: &Record| match record.source {
            Source::Sqlx | Source::Dbmate | Source::Goose => {
                own.iter().any(|own| split_number(&own.name).0 == Some(file.number))
            }
            Source::GolangMigrate => !own.is_empty(),
            _ => false,
        };
        let record = records.iter().find(|record| record.is_of(file) && !is_used_up(record));
        if let Some(record) = record.or(drizzle.get(index).copied()) {
            return adopt(file, record);
        }
        match missing.iter().find(|record| record.resembles(file)) {
            Some(record) => Err(MigrationError::Renamed { path, recorded: record.name.clone() }),
            None => file.up().map(|_| State::Pending),
        }
    };
    files.iter().enumerate().map(state).collect()
}

/// Returns the migrations that Coracle applied last, in one transaction.
pub fn last_batch(records: &[Record]) -> Vec<&Record> {
    let Some(last) = records.iter().rfind(|record| !record.applied_at.is_empty()) else { return Vec::new() };
    records.iter().filter(|record| record.applied_at == last.applied_at && record.copy == last.copy).collect()
}

/// Returns the label of the copy from before the [`last_batch`], if one was made.
pub fn current_copy(records: &[Record]) -> Option<&str> {
    last_batch(records).pop().map(|record| record.copy.as_str()).filter(|copy| !copy.is_empty())
}

fn adopt(file: &Migration, record: &Record) -> Result<State, MigrationError> {
    let path = file.path.clone();
    let table = record.source.table();
    // The row of golang-migrate also covers the files before the unfinished one.
    if record.is_unfinished && split_number(&record.name).0 == Some(file.number) {
        return Err(MigrationError::Unfinished { path, table });
    }
    if record.has_checksum() && !file.has_checksum(&record.checksum) {
        return Err(MigrationError::EditedBeforeImport { path, table });
    }
    Ok(State::Adoptable)
}
