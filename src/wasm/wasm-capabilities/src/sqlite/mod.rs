//! Spin's SQLite interface, on database files, on the [replicated databases](cluster) of an app or on a [`libsql`] server.
//!
//! Except with libSQL, the guest's SQL runs in the runtime's process, outside the Wasm sandbox. [`authorizer`]
//! restricts the statements, [`sqlite_client::SqliteFile`] the files and their size, and
//! [`heap`] the memory. [`embedded`] schedules and cancels the work, [`pool`] reuses connections, and [`inline`](mod@inline)
//! selects the reads that need no blocking thread.

mod authorizer;
mod bindings;
mod cluster;
mod connection;
mod embedded;
mod handle;
mod heap;
mod hooks;
mod inline;
mod internal;
mod libsql;
mod pool;
#[cfg(test)]
mod pool_tests;
mod schema;
mod session;
mod statements;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashSet},
    io,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

use parking_lot::Mutex;
use pod_annotations::{
    SQLITE, SQLITE_MIGRATIONS_COPY, SQLITE_SCHEMA,
    placement::{Placement, TEMPORARY},
};
use rusqlite::ErrorCode;
use spin_app::SqliteDatabase;
use sqlite_client::{CommitMode, migrations::MigrationError};
use tokio::{sync::Semaphore, task::spawn_blocking};
use wasmtime::component::Linker;

pub use self::{
    bindings::blocks_other_instances,
    schema::{SchemaError, SchemaFiles},
};
pub(crate) use self::{
    bindings::{RowResult, Value},
    cluster::OpenDatabases,
    connection::Connection,
    internal::InternalDatabase,
};
use self::{
    cluster::Cluster,
    pool::Pool,
    schema::{Migrations, ScriptError},
};
use crate::{
    CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host,
    charge::ChargeError,
    data_dir::DataDir,
    database::{MAX_CONNECTIONS, Registry, TooManyConnections},
};

/// Maximum threads that run one container's read-only statements.
const MAX_READER_THREADS: usize = 4;

const MAX_NAME_BYTES: usize = 128;
const MAX_MESSAGE_BYTES: usize = 512;

/// The containers' shared state, by scratch directory.
static CONTAINERS: Registry<PathBuf, Shared> = Registry::new();

/// The SQLite configuration of one component.
pub(crate) struct Sqlite {
    host: Arc<dyn Host>,
    location: Location,
    /// The directory and file name of each database that a Spin runtime configuration places elsewhere.
    files: BTreeMap<String, (DataDir, String)>,
    /// The server of each database that a Spin runtime configuration places on one.
    servers: BTreeMap<String, Arc<libsql::Server>>,
    /// The mode of the guest's connections to local files.
    commit_mode: CommitMode,
    schema_dir: Option<PathBuf>,
    migrations: Option<Migrations>,
    /// `None` outside a Spin application, where every name is allowed.
    allowed: Option<Vec<String>>,
    shared: Arc<Shared>,
}

/// The default location of a component's databases.
enum Location {
    /// A directory that is deleted with the container.
    Scratch(DataDir),
    Dir(DataDir),
    Cluster(Cluster),
    /// Neither this annotation nor the kubelet names an app. Only `open` fails, because many guests never use what they import.
    Unnamed(&'static str),
}

impl Location {
    /// Returns the replicated databases of the `app` that `annotation` names, or else of the Pod's workload.
    fn replicated(
        context: &ContainerContext<'_>,
        annotation: &'static str,
        app: Option<&str>,
    ) -> Result<Self, ConfigError> {
        let Some(app) = app.or(context.workload) else { return Ok(Self::Unnamed(annotation)) };
        Cluster::new(context, app).map(Self::Cluster).map_err(|error| ConfigError::annotation(annotation, error))
    }
}

/// A sidecar that finds a WAL after a crash would stay in WAL mode, and so lock the guest out until it closes the file.
fn commit_mode(context: &ContainerContext<'_>) -> CommitMode {
    if context.may_have_linux_containers { CommitMode::Journal } else { CommitMode::Grouped }
}

/// The state that all components of a container share.
struct Shared {
    connections: Arc<Semaphore>,
    pool: Arc<Pool>,
    reader_threads: Arc<Semaphore>,
    /// The databases whose schema file was applied since the container started.
    initialized: Mutex<HashSet<String>>,
    is_migrated: AtomicBool,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            pool: Arc::default(),
            reader_threads: Arc::new(Semaphore::new(MAX_READER_THREADS)),
            initialized: Mutex::default(),
            is_migrated: AtomicBool::new(false),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the database is not in the component's sqlite_databases")]
    AccessDenied,
    #[error("invalid database name")]
    InvalidName,
    #[error(
        "the kubelet has not named the Pod's workload; set the Pod annotation {0} to cluster:APP, a directory or {TEMPORARY}"
    )]
    NoWorkload(&'static str),
    #[error("failed to open the database directory: {0}")]
    OpenDir(io::Error),
    #[error(
        "failed to open the database: it must be a regular file in a writable directory, and not in WAL mode, which \
         `sqlite3 FILE 'PRAGMA journal_mode = DELETE'` ends"
    )]
    OpenFile,
    #[error("failed to read {}: {source}", .path.display())]
    ReadSchema { path: PathBuf, source: io::Error },
    #[error("failed to apply {}: {source}", .path.display())]
    ApplySchema { path: PathBuf, source: Box<Error> },
    #[error(transparent)]
    Script(#[from] ScriptError),
    #[error("line {line}: {source}")]
    Statement { line: usize, source: Box<Error> },
    #[error("{0} (a changed schema file runs again from its first line)")]
    Rerun(Box<Error>),
    #[error(
        "line {line} would delete the rows of table {table:?}; remove it and use CREATE TABLE IF NOT EXISTS, or delete the \
         rows first with `coracle sql`"
    )]
    Reset { line: usize, table: String },
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error(
        "failed to copy the database first: {0}; to migrate without a copy, set the Pod annotation \
         {SQLITE_MIGRATIONS_COPY} to false"
    )]
    Copy(Box<Error>),
    #[error("libSQL cannot cascade a DELETE in the transaction of a table rebuild; deploy them one after the other")]
    MissedCascade,
    #[error(transparent)]
    Io(io::Error),
    #[error("disk I/O error: the transaction may or may not have been committed: {0}")]
    Sync(io::Error),
    #[error("expected an SQL statement")]
    NoStatement,
    #[error("the statement is nested too deeply")]
    TooDeep,
    #[error("database is locked: timed out waiting for another connection's transaction")]
    Locked,
    #[error("the statement needs a blocking thread")]
    NotInline,
    #[error("the connection is closed")]
    Closed,
    #[error(transparent)]
    TooManyConnections(#[from] TooManyConnections),
    #[error(transparent)]
    Cluster(#[from] sqlite_client::Error),
    #[error(transparent)]
    Libsql(#[from] libsql::Error),
    #[error(transparent)]
    Memory(#[from] ChargeError),
    #[error(
        "{0}; set a higher memory limit (`memory` under [resources] in coracle.toml), such as three times the size \
         of a table that is rebuilt"
    )]
    HeapLimit(ChargeError),
    #[error("{}", message(.0))]
    Sqlite(#[from] rusqlite::Error),
}

/// Formats an error without the SQL text, which can be a whole schema file.
fn message(error: &rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqlInputError { msg, .. } => truncate(msg),
        error => truncate(&error.to_string()),
    }
}

/// Shortens an error message, because the guest controls its length and can leave it in host memory as an unread future.
fn truncate(message: &str) -> String {
    message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned()
}

impl Error {
    fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Sqlite(error) => error.sqlite_error_code(),
            Self::Cluster(sqlite_client::Error::Full(_))
            | Self::Libsql(libsql::Error::Statement { is_full: true, .. }) => Some(ErrorCode::DiskFull),
            _ => None,
        }
    }

    fn is_transient(&self) -> bool {
        use sqlite_client::Error::{Full, Rejected};

        match self {
            Self::ApplySchema { source, .. } | Self::Statement { source, .. } | Self::Copy(source) => {
                source.is_transient()
            }
            Self::Cluster(error) => !matches!(error, Full(_) | Rejected(_)),
            Self::Libsql(error) => error.is_transient(),
            Self::Locked | Self::TooManyConnections(_) => true,
            error => error.code() == Some(ErrorCode::DatabaseBusy),
        }
    }
}

impl Capability for Sqlite {
    /// The linker resolves 3.0.0 to 3.1.0, which only adds functions.
    const INTERFACES: &[&str] =
        &["fermyon:spin/sqlite", "fermyon:spin/sqlite@2.0.0", "spin:sqlite/sqlite@3.0.0", "spin:sqlite/sqlite@3.1.0"];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        let location = match Placement::parse(context.annotations.get(SQLITE.key).map(String::as_str)) {
            Placement::Replicated(app) => Location::replicated(context, SQLITE.key, app)?,
            Placement::Temporary => Location::Scratch(DataDir::scratch(context, "sqlite")),
            Placement::Other(dir) => Location::Dir(DataDir::on_volume(context, SQLITE.key, dir)?),
        };

        let mut files = BTreeMap::new();
        let mut servers = BTreeMap::new();
        for (label, database) in context.spin.iter().flat_map(|spin| &spin.runtime_config.sqlite_databases) {
            let table = format!("sqlite_database.{label}");
            match database {
                SqliteDatabase::Spin { path: None } => {}
                SqliteDatabase::Spin { path: Some(path) } => {
                    let file =
                        DataDir::of_file(context, path).map_err(|error| ConfigError::runtime_config(table, error))?;
                    files.insert(label.clone(), file);
                }
                SqliteDatabase::Libsql { url, token } => {
                    let server =
                        libsql::Server::new(url, token).map_err(|error| ConfigError::runtime_config(table, error))?;
                    servers.insert(label.clone(), Arc::new(server));
                }
            }
        }

        Ok(Self {
            host: host.clone(),
            location,
            files,
            servers,
            commit_mode: commit_mode(context),
            schema_dir: schema::mounted_dir(context, SQLITE_SCHEMA.key)?,
            migrations: Migrations::configure(context)?,
            allowed: context.spin.map(|spin| spin.sqlite_databases.clone()),
            shared: CONTAINERS.get(context.scratch_dir.to_owned()),
        })
    }
}

impl Sqlite {
    /// Runs `work` on a blocking thread, whose CPU time is charged to the container.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Host) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let host = self.host.clone();
        let metered = move || {
            let _meter = host.meter_thread();
            work(&*host)
        };
        spawn_blocking(metered).await.map_err(|_| Error::Closed)?
    }

    /// Checks that the component may open `name`, and that it is safe as the stem of a file name.
    fn check_name(&self, name: &str) -> Result<(), Error> {
        if self.allowed.as_ref().is_some_and(|allowed| !allowed.iter().any(|allowed| allowed == name)) {
            return Err(Error::AccessDenied);
        }

        let valid = name.len() <= MAX_NAME_BYTES
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
        if valid { Ok(()) } else { Err(Error::InvalidName) }
    }
}
