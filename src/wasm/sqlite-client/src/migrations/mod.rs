//! The names, order and checksums of migration files, and the tables that record them.
//!
//! The runtime applies migrations, and the CLI validates and lists them. Both use this module, so that they agree.

mod record;
mod sections;
#[cfg(test)]
mod tests;

use sha2::{Digest, Sha256, Sha384};

pub use self::{
    record::{CLEAR_COPY, CREATE, INSERT, NOW, Record, Source, State, TABLES, current_copy, last_batch, states},
    sections::SectionError,
};

/// The label of the database that migrations apply to.
pub const DATABASE: &str = "default";
/// The file in a migration's own directory, as Prisma and Drizzle name it.
pub const NESTED_FILE: &str = "migration.sql";

/// Other tools mark the file of a down migration with one of these words.
const REVERTING_WORDS: [&str; 4] = ["down", "revert", "rollback", "undo"];
const COPY_INFIX: &str = ".before-migration-";
const SECOND_COPY_SUFFIX: &str = "b";
const SHA256_HEX_LENGTH: usize = 64;
const SHA384_HEX_LENGTH: usize = 96;

/// A migration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    /// Relative to the directory of migrations, with `/` as the separator.
    pub path: String,
    /// Identifies the migration in any layout, such as `0001_users`.
    pub name: String,
    /// The number at the start of the name.
    pub number: u64,
    /// The text, with `\n` between lines and none at the end.
    pub sql: String,
}

/// The files are invalid, or contradict the database's record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum MigrationError {
    #[error("{0} would never run; name it NUMBER_NAME.sql or NUMBER_NAME/{NESTED_FILE}, or move it elsewhere")]
    Layout(String),
    #[error("{0} and {1} are two files of one migration")]
    SameName(String, String),
    #[error("{path} seems to undo {other}, but would run too; name it NUMBER_NAME.down.sql, or give it its own number")]
    Reverts { path: String, other: String },
    #[error("{0} was edited after it ran; undo the edit, and put the change in a new migration")]
    Edited(String),
    #[error(
        "{path} would repeat {recorded}, which has run and is missing; restore that name, or give a new migration its \
         own number and name"
    )]
    Renamed { path: String, recorded: String },
    #[error("{path} was edited after it ran, according to the table {table}; undo the edit, or set its checksum to ''")]
    EditedBeforeImport { path: String, table: &'static str },
    #[error("{path} failed halfway, according to the table {table}; repair the database, and correct that row")]
    Unfinished { path: String, table: &'static str },
    #[error("{path}: {reason}")]
    Sections { path: String, reason: SectionError },
}

impl Migration {
    /// Takes the decoded text of a SQL file. Returns `None` for a down migration.
    ///
    /// # Errors
    /// Fails if the path fits no layout.
    pub fn new(path: &str, text: &str) -> Result<Option<Self>, MigrationError> {
        if strip_suffix(path, ".down.sql").or_else(|| strip_suffix(path, "/down.sql")).is_some() {
            return Ok(None);
        }

        let invalid = || MigrationError::Layout(path.to_owned());
        let name = name_of(path).ok_or_else(invalid)?;
        let number = split_number(name).0.ok_or_else(invalid)?;
        let sql = text.trim_end_matches('\n').to_owned();
        Ok(Some(Self { path: path.to_owned(), name: name.to_owned(), number, sql }))
    }

    /// Returns the SQL to run: [`Self::sql`], with empty lines in place of a down section.
    ///
    /// # Errors
    /// Fails if the sections are ambiguous. Only a pending migration is checked, because one that has run cannot be edited.
    pub fn up(&self) -> Result<String, MigrationError> {
        sections::up(&self.sql).map_err(|reason| MigrationError::Sections { path: self.path.clone(), reason })
    }

    fn is_named_like_a_down_migration(&self) -> bool {
        let mut words = self.name.split(|character: char| !character.is_ascii_alphabetic());
        words.any(|word| REVERTING_WORDS.iter().any(|known| known.eq_ignore_ascii_case(word)))
    }

    /// Returns the SHA-256 of [`Self::sql`], in hex.
    pub fn checksum(&self) -> String {
        hex::encode(Sha256::digest(&self.sql))
    }

    /// Whether this file ran with `checksum`. It may have got a leading `-- Up` since, which a new database requires.
    fn is_unchanged(&self, checksum: &str) -> bool {
        let has_checksum = |sql: &str| hex::encode(Sha256::digest(sql)) == checksum;
        has_checksum(&self.sql) || self.sql.strip_prefix("-- Up\n").is_some_and(has_checksum)
    }

    /// Whether `checksum` is the SHA-256 or SHA-384 of this file as some editor saves it. Other tools hash the bytes.
    fn has_checksum(&self, checksum: &str) -> bool {
        let digest = |text: String| match checksum.len() {
            SHA384_HEX_LENGTH => hex::encode(Sha384::digest(text)),
            _ => hex::encode(Sha256::digest(text)),
        };
        ["\n", "", "\n\n", "\n\n\n"]
            .into_iter()
            .map(|end| format!("{}{end}", self.sql))
            .flat_map(|text| [text.replace('\n', "\r\n"), text])
            .flat_map(|text| [format!("\u{feff}{text}"), text])
            .any(|text| digest(text) == checksum)
    }
}

/// Sorts migrations by number, and then by name. Merged branches can each have added a file with the same number.
///
/// # Errors
/// Fails if two have the same name, or if one may be the down migration of another.
pub fn sort(files: &mut [Migration]) -> Result<(), MigrationError> {
    files.sort_by(|left, right| (left.number, &left.name).cmp(&(right.number, &right.name)));
    for [left, right] in files.array_windows().filter(|[left, right]| left.number == right.number) {
        if left.name == right.name {
            return Err(MigrationError::SameName(left.path.clone(), right.path.clone()));
        }
        if let Some((file, other)) =
            [(left, right), (right, left)].into_iter().find(|(file, _)| file.is_named_like_a_down_migration())
        {
            return Err(MigrationError::Reverts { path: file.path.clone(), other: other.path.clone() });
        }
    }
    Ok(())
}

/// Whether a file name has the extension `.sql`, in any case.
pub fn is_sql(name: &str) -> bool {
    strip_suffix(name, ".sql").is_some()
}

/// Returns the label of the copy of `database` from before the migration `number`. It differs from the label `in_use`, which an
/// earlier migration with the same number may have.
pub fn copy_label(database: &str, number: u64, in_use: Option<&str>) -> String {
    let label = format!("{database}{COPY_INFIX}{number}");
    if in_use == Some(&label) { label + SECOND_COPY_SUFFIX } else { label }
}

/// Whether [`copy_label`] returns `label` for some migration of `database`.
pub fn is_copy_label(database: &str, label: &str) -> bool {
    let label = label.strip_suffix(SECOND_COPY_SUFFIX).unwrap_or(label);
    let number = label.rsplit_once(COPY_INFIX).and_then(|(_, number)| number.parse().ok());
    number.is_some_and(|number| copy_label(database, number, None) == label)
}

fn name_of(path: &str) -> Option<&str> {
    match path.split_once('/') {
        Some((dir, file)) => (file == NESTED_FILE).then_some(dir),
        None => strip_suffix(path, ".up.sql").or_else(|| strip_suffix(path, ".sql")),
    }
}

/// Splits a name into its number and its description.
fn split_number(name: &str) -> (Option<u64>, &str) {
    let (digits, description) = name.split_at(name.bytes().take_while(u8::is_ascii_digit).count());
    (digits.parse().ok(), description)
}

fn strip_suffix<'a>(text: &'a str, suffix: &str) -> Option<&'a str> {
    let (stem, end) = text.split_at_checked(text.len().checked_sub(suffix.len())?)?;
    end.eq_ignore_ascii_case(suffix).then_some(stem)
}
