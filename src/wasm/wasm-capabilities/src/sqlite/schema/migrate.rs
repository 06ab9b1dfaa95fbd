//! Applies the pending migrations of a directory to the database `default`, in one transaction that also records them.
//!
//! That transaction checks that the record is unchanged, so each migration runs once even if replicas race.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use fs_utils::confined_dir::proc_fd_path;
use pod_annotations::{SQLITE_MIGRATIONS, SQLITE_MIGRATIONS_COPY};
use sqlite_client::{
    migrations::{self, DATABASE, Migration, NESTED_FILE, Record, Source, State},
    statement::starts_with,
};

use super::{Script, Statement, copies::Copies, execute, mounted_dir, read_file, vacuum};
use crate::{
    ConfigError, ContainerContext, Host,
    sqlite::{
        Error, Sqlite,
        bindings::{RowResult, Value},
        connection::Connection,
        session::MAX_SQL_BYTES,
    },
};

/// The Pod's annotations for migrations.
pub(in crate::sqlite) struct Migrations {
    dir: PathBuf,
    keeps_copy: bool,
}

/// The rows of a database's record tables.
#[derive(PartialEq, Eq)]
pub(super) struct History {
    records: Vec<Record>,
    has_other_tables: bool,
}

/// The files that the database does not record yet.
#[derive(Default)]
struct Plan {
    adopted: Vec<Migration>,
    pending: Vec<(Migration, Script)>,
}

impl Migrations {
    /// Returns `None` unless the Pod has migrations.
    pub(in crate::sqlite) fn configure(context: &ContainerContext<'_>) -> Result<Option<Self>, ConfigError> {
        let Some(dir) = mounted_dir(context, SQLITE_MIGRATIONS.key)? else { return Ok(None) };
        let keeps_copy = SQLITE_MIGRATIONS_COPY.get(context.annotations)?.unwrap_or(true);
        Ok(Some(Self { dir, keeps_copy }))
    }

    /// Dropping the future rolls back.
    pub(super) async fn apply(&self, sqlite: &Arc<Sqlite>) -> Result<(), Error> {
        self.apply_and_prune(sqlite).await.map_err(|error| match error {
            Error::ReadSchema { .. } | Error::ApplySchema { .. } => error,
            error => Error::ApplySchema { path: self.dir.clone(), source: Box::new(error) },
        })
    }

    async fn apply_and_prune(&self, sqlite: &Arc<Sqlite>) -> Result<(), Error> {
        let dir = self.dir.clone();
        let files: Arc<[Migration]> = sqlite.run_blocking(move |host| read_dir(host, &dir)).await?.into();
        let connection = Connection::open_for_schema(sqlite.clone(), DATABASE).await?;

        // A restart needs neither a lock nor free space.
        let (_, plan) = self.plan(sqlite, &connection, &files).await?;
        if plan.is_empty() {
            return Ok(());
        }

        let Some(copies) = Copies::of(sqlite).filter(|_| !plan.pending.is_empty()) else {
            return self.migrate(sqlite, connection, &files, None).await;
        };
        let _lock = copies.lock().await?;
        let result = self.migrate(sqlite, connection, &files, self.keeps_copy.then_some(&copies)).await;
        // After a transient error, the commit may still take effect.
        if !result.as_ref().is_err_and(Error::is_transient) {
            prune(sqlite, &copies).await;
        }
        result
    }

    /// Takes the connection, because closing it rolls back after an error.
    async fn migrate(
        &self,
        sqlite: &Sqlite,
        connection: Connection,
        files: &Arc<[Migration]>,
        copies: Option<&Copies<'_>>,
    ) -> Result<(), Error> {
        // The loop repeats only after another replica has changed the record.
        loop {
            let (history, plan) = self.plan(sqlite, &connection, files).await?;
            if plan.is_empty() {
                return Ok(());
            }

            let now = query(&connection, migrations::NOW).await?.concat().concat();
            let mut copy = String::new();
            if let Some(copies) = copies.filter(|_| history.has_other_tables)
                && let Some((first, _)) = plan.pending.first()
            {
                copy = copies.label(first.number, migrations::current_copy(&history.records));
                if !copies.create(&copy, &connection, &history).await.map_err(|error| Error::Copy(Box::new(error)))? {
                    continue;
                }
            }

            if !self.commit(&connection, &history, &plan, &now, &copy).await? {
                continue;
            }
            for (file, _) in &plan.pending {
                sqlite.host.log(&format!("sqlite: applied the migration {}", file.name));
            }
            if !copy.is_empty() {
                sqlite.host.log(&format!("sqlite: the database {copy} has the state of {now}"));
            }
            if plan.pending.iter().any(|(_, script)| script.has_vacuum) {
                vacuum(sqlite, &connection).await;
            }
            return Ok(());
        }
    }

    async fn plan(
        &self,
        sqlite: &Sqlite,
        connection: &Connection,
        files: &Arc<[Migration]>,
    ) -> Result<(History, Plan), Error> {
        let history = History::read(connection).await?;
        let files = files.clone();
        let dir = self.dir.clone();
        sqlite.run_blocking(move |_| Plan::new(&dir, &files, &history.records).map(|plan| (history, plan))).await
    }

    /// Runs and records the plan. Returns false, with no effect, if the database no longer has `history`.
    async fn commit(
        &self,
        connection: &Connection,
        history: &History,
        plan: &Plan,
        now: &str,
        copy: &str,
    ) -> Result<bool, Error> {
        for (file, script) in &plan.pending {
            for pragma in &script.format_pragmas {
                execute(connection, pragma).await.map_err(in_file(&self.dir, file))?;
            }
        }

        // libSQL cannot switch foreign keys within a transaction. If they must be off for a table rebuild, a DELETE
        // does not cascade, which shows as further violations.
        let statements: Vec<&Statement> = plan.pending.iter().flat_map(|(_, script)| &script.statements).collect();
        let enforces_foreign_keys = statements.iter().all(|statement| statement.enforces_foreign_keys);
        let may_miss_cascade = connection.is_remote()
            && !enforces_foreign_keys
            && statements.iter().any(|it| it.enforces_foreign_keys && starts_with(&it.sql, &["DELETE"]));

        connection.begin_migrations(enforces_foreign_keys).await?;
        if !history.is_current(connection).await? {
            execute(connection, "ROLLBACK").await?;
            return Ok(false);
        }
        let violations = if may_miss_cascade { count_violations(connection).await? } else { 0 };

        execute(connection, migrations::CREATE).await?;
        for file in &plan.adopted {
            insert(connection, file, "", "").await?;
        }
        for (file, script) in &plan.pending {
            run(connection, &script.statements).await.map_err(in_file(&self.dir, file))?;
            insert(connection, file, now, copy).await?;
        }
        if may_miss_cascade && count_violations(connection).await? > violations {
            return Err(Error::MissedCascade);
        }

        // Deferred constraints fail here.
        match (execute(connection, "COMMIT").await, plan.pending.as_slice()) {
            (Err(error), [(file, _)]) => Err(in_file(&self.dir, file)(error)),
            (result, _) => result.map(|_| true),
        }
    }
}

impl History {
    async fn read(connection: &Connection) -> Result<Self, Error> {
        let mut history = Self { records: Vec::new(), has_other_tables: false };
        for table in query(connection, migrations::TABLES).await? {
            let Some((source, sql)) = Source::of(&table) else {
                history.has_other_tables = true;
                continue;
            };
            for row in query(connection, &sql).await? {
                history.records.push(Record::new(source, row));
            }
        }
        Ok(history)
    }

    /// Whether no migration has run since this was read.
    pub(super) async fn is_current(&self, connection: &Connection) -> Result<bool, Error> {
        Ok(Self::read(connection).await? == *self)
    }
}

impl Plan {
    fn new(dir: &Path, files: &[Migration], records: &[Record]) -> Result<Self, Error> {
        let mut plan = Self::default();
        for (file, state) in files.iter().zip(migrations::states(files, records)) {
            match state? {
                State::Applied => {}
                State::Adoptable => plan.adopted.push(file.clone()),
                State::Pending => {
                    let script =
                        Script::parse_migration(&file.up()?).map_err(Error::from).map_err(in_file(dir, file))?;
                    plan.pending.push((file.clone(), script));
                }
            }
        }
        Ok(plan)
    }

    fn is_empty(&self) -> bool {
        self.adopted.is_empty() && self.pending.is_empty()
    }
}

/// Deletes all copies but the one that the committed record names. The caller holds [`Copies::lock`].
async fn prune(sqlite: &Arc<Sqlite>, copies: &Copies<'_>) {
    let deleting = async {
        let connection = Connection::open_for_schema(sqlite.clone(), DATABASE).await?;
        let history = History::read(&connection).await?;
        for label in copies.list().await? {
            if migrations::current_copy(&history.records) != Some(label.as_str()) {
                copies.delete(&label).await?;
                sqlite.host.log(&format!("sqlite: deleted the unused copy {label}"));
            }
        }
        Ok::<(), Error>(())
    };
    if let Err(error) = deleting.await {
        sqlite.host.log(&format!("sqlite: failed to delete an unused copy of the database: {error}"));
    }
}

/// Runs the statements of one file. An error has the line.
async fn run(connection: &Connection, statements: &[Statement]) -> Result<(), Error> {
    if !connection.is_remote() {
        return connection.run_script(statements.to_vec()).await;
    }

    // A server gets the file in one request, and does not report which statement failed. A second run finds it.
    execute(connection, "SAVEPOINT coracle_migration").await?;
    let Err(error) = connection.run_script(statements.to_vec()).await else { return Ok(()) };
    if error.is_transient() || execute(connection, "ROLLBACK TO coracle_migration").await.is_err() {
        return Err(error);
    }
    for statement in statements {
        let result = connection.run_script(vec![statement.clone()]).await;
        result.map_err(|source| Error::Statement { line: statement.line, source: Box::new(source) })?;
    }
    Ok(())
}

async fn insert(connection: &Connection, file: &Migration, applied_at: &str, copy: &str) -> Result<(), Error> {
    let values = [file.name.clone(), file.checksum(), applied_at.to_owned(), copy.to_owned()].map(Value::Text);
    connection.execute(migrations::INSERT.to_owned(), values.into()).await.map(drop)
}

async fn count_violations(connection: &Connection) -> Result<usize, Error> {
    Ok(execute(connection, "PRAGMA foreign_key_check").await?.len())
}

/// Returns rows with an empty string for each value that is not text.
async fn query(connection: &Connection, sql: &str) -> Result<Vec<Vec<String>>, Error> {
    let text = |value: Value| if let Value::Text(text) = value { text } else { String::new() };
    let rows = execute(connection, sql).await?;
    Ok(rows.into_iter().map(|row: RowResult| row.values.into_iter().map(text).collect()).collect())
}

/// Returns a `map_err` closure for an error in `file`.
fn in_file(dir: &Path, file: &Migration) -> impl FnOnce(Error) -> Error + use<> {
    let path = dir.join(&file.path);
    move |source| Error::ApplySchema { path, source: Box::new(source) }
}

/// Returns the migrations in `dir`, in order. This blocks.
fn read_dir(host: &dyn Host, dir: &Path) -> Result<Vec<Migration>, Error> {
    let dir_error = |source: io::Error| Error::ReadSchema { path: dir.to_owned(), source };
    let opened = host.open_dir(dir).map_err(dir_error)?;

    let mut files = Vec::new();
    let mut bytes = 0;
    for entry in fs::read_dir(proc_fd_path(&opened)).map_err(dir_error)? {
        let name = entry.map_err(dir_error)?.file_name().to_string_lossy().into_owned();
        // These include the `..data` of a ConfigMap.
        if name.starts_with('.') {
            continue;
        }

        let path = if migrations::is_sql(&name) { name } else { format!("{name}/{NESTED_FILE}") };
        let file_error = |source: io::Error| Error::ReadSchema { path: dir.join(&path), source };
        let content = match read_file(host, dir, Path::new(&path)).map_err(file_error)? {
            Some(content) => content,
            None if path.contains('/') => continue,
            None => return Err(file_error(io::ErrorKind::NotFound.into())),
        };

        bytes += content.len();
        if bytes > MAX_SQL_BYTES.unsigned_abs() as usize {
            return Err(dir_error(io::Error::other(format!("the files exceed {} MiB", MAX_SQL_BYTES >> 20))));
        }
        files.extend(Migration::new(&path, &fs_utils::text::decode(&content).map_err(file_error)?)?);
    }

    migrations::sort(&mut files)?;
    Ok(files)
}
