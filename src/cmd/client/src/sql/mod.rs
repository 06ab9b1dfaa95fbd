//! `coracle sql`: queries, exports, imports and deletes replicated SQLite databases.
//!
//! SQL runs in this process, with the client that Wasm guests use. The servers only provide pages, locks and commits.

mod authorizer;
pub(crate) mod delete;
mod dependents;
mod dump;
mod export;
mod import;
pub(crate) mod migration_record;
mod output;
pub(crate) mod owner;
pub(crate) mod replaced;
mod schema_record;
mod script;
mod session;
mod shell;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use cli_base::{
    CliError,
    output::{Output, print_hint},
    shutdown::{self, INTERRUPTED},
};
use component_base::errors::printable;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use rollout::database::{Catalog, DatabaseError};
use sqlite_proto::DATABASE_BYTES_MAX;

pub use self::import::restore_file;
use self::{authorizer::Denial, dependents::Dependents, import::import_file, session::Session, shell::Shell};
use crate::{
    ClientError, RestoreOptions,
    apps::{Scope, has_project_file},
    prompt::confirm,
};

/// Arguments of `coracle sql`.
#[derive(Debug, Args)]
#[command(override_usage = "coracle sql [OPTIONS] [APP] [SQL]\n       coracle sql [OPTIONS] <COMMAND>")]
#[command(mut_args = |option: clap::Arg| if option.is_positional() { option } else { option.global(true) })]
pub struct Sql {
    /// Name of the app, or cluster:NAME for the databases under that name, whichever app uses them. Defaults to the app
    /// of the current directory. If a subcommand has the same name, put `--` before it
    app: Option<String>,
    /// Statements to run in one transaction. Defaults to those on standard input; at a terminal, they commit one by one
    sql: Option<String>,
    /// Label of the database, as guests open it
    #[arg(short, long, default_value = "default", value_name = "LABEL", value_parser = name_part)]
    database: String,
    /// Output format of queries and of the list
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// Environment of coracle.toml that selects the app and its namespace
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    #[command(flatten)]
    scope: Scope,
    #[command(subcommand)]
    operation: Option<Operation>,
}

#[derive(Debug, Subcommand)]
enum Operation {
    /// List the databases of a namespace and their sizes
    List,
    /// Write a consistent copy of a database to an SQLite file
    #[command(allow_missing_positional = true)]
    Export {
        #[command(flatten)]
        app: App,
        /// A new file
        file: PathBuf,
    },
    /// Atomically replace a database with the content of an SQLite file. Needs space for a copy in $TMPDIR or /var/tmp
    #[command(allow_missing_positional = true)]
    Import {
        #[command(flatten)]
        app: App,
        /// Any SQLite database, also in WAL mode or in use
        file: PathBuf,
        /// The last of the app's applied migrations that the file has too, or none. Required if the file records no migrations
        #[arg(long, value_name = "MIGRATION")]
        migrated_to: Option<String>,
        /// Replace an existing database without confirmation
        #[arg(short, long)]
        yes: bool,
        /// How long to wait for the app's migrations and release command
        #[arg(long, default_value_t = 300, value_name = "SECONDS")]
        timeout: u32,
    },
    /// Atomically replace a database with its copy in a snapshot, and apply the app's migrations. The replaced database is kept
    Restore {
        #[command(flatten)]
        app: App,
        #[command(flatten)]
        options: RestoreOptions,
        /// How long to wait for the app's migrations and release command
        #[arg(long, default_value_t = 300, value_name = "SECONDS")]
        timeout: u32,
    },
    /// Delete a database, and its copy from before the last migrations
    Delete {
        #[command(flatten)]
        app: App,
        /// Delete without confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
struct App {
    /// Name of the app, or cluster:NAME for the databases under that name. Defaults to the app of the current directory
    #[arg(value_parser = app_argument)]
    app: Option<String>,
}

/// A failure of `coracle sql`. Text from a database or from SQLite is printable.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum SqlError {
    #[error(transparent)]
    Cluster(#[from] sqlite_client::Error),
    #[error("{}", describe(.0))]
    Sqlite(rusqlite::Error),
    #[error(transparent)]
    Denied(#[from] Denial),
    #[error("nothing was changed; failed to run the statement that ends on line {line}: {source}")]
    Script { line: usize, source: Box<SqlError> },
    #[error("nothing was changed, because a row of table {table} refers to a missing row of {parent}")]
    ForeignKey { table: String, parent: String },
    #[error("failed to commit the script: {0}")]
    Commit(Box<SqlError>),
    #[error("COMMIT or ROLLBACK has no BEGIN")]
    NoTransaction,
    #[error("the SQL contains a NUL character")]
    Nul,
    #[error("writable_schema can be turned on only inside a transaction, as in the output of `.dump`")]
    WritableSchema,
    #[error("unknown command or arguments {0:?}; see .help")]
    UnknownCommand(String),
    #[error("the transaction was rolled back, because the input ended without COMMIT")]
    OpenTransaction,
    #[error("database {name} does not exist in namespace {namespace}, which has {}", summarize(.existing))]
    NotFound { name: String, namespace: String, existing: Vec<String> },
    #[error("nothing was changed; pass --yes to {action} database {name} without a prompt")]
    NotConfirmed { action: &'static str, name: String },
    #[error("failed to import {path}: {source}")]
    Import { path: PathBuf, source: Box<SqlError> },
    #[error(
        "failed to keep a copy of the database: {0}; to restore without one, run `coracle sql export` and `delete` first"
    )]
    NotSaved(Box<SqlError>),
    /// The names are those of the replaced database's migrations.
    #[error(
        "the file records no migrations; pass --migrated-to with the last one that its data has, so that only later ones run: {}",
        printable(&[&[migration_record::NO_MIGRATION.to_owned()], &.0[..]].concat().join(", "))
    )]
    UnknownMigrations(Vec<String>),
    #[error("the file is empty; to remove a database, run `coracle sql delete`")]
    EmptyFile,
    #[error("the database has {}, and the limit is {}", HumanBytes(*.0), HumanBytes(DATABASE_BYTES_MAX))]
    TooLarge(u64),
    #[error("the database is corrupt: {}", printable(&.0.replace('\n', " ")))]
    Corrupt(String),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// The SQLite error is not a `source`, because the causes of an error are printed as they are.
impl From<rusqlite::Error> for SqlError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

impl From<DatabaseError> for SqlError {
    fn from(error: DatabaseError) -> Self {
        match error {
            DatabaseError::Cluster(error) => Self::Cluster(error),
            DatabaseError::Sqlite(error) => Self::Sqlite(error),
        }
    }
}

/// Returns the size of a database in bytes.
///
/// # Errors
/// Fails with [`SqlError::NotFound`] if it does not exist.
pub async fn database_size(catalog: &Catalog, name: &str) -> Result<u64, SqlError> {
    let databases = catalog.list().await?;
    let size = databases.iter().find(|database| database.name == name).map(|database| database.size);
    size.ok_or_else(|| SqlError::NotFound {
        name: name.to_owned(),
        namespace: catalog.namespace().to_owned(),
        existing: databases.into_iter().map(|database| database.name).collect(),
    })
}

impl Sql {
    /// Runs the subcommand. `restore` implements `coracle sql restore`, and receives the name of the database.
    pub async fn run<E: From<ClientError>>(
        mut self,
        restore: impl AsyncFnOnce(&Catalog, &Scope, &str, &RestoreOptions) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.app.is_some() && self.operation.is_some() {
            let usage = "the app must follow the subcommand: `coracle sql export APP FILE`";
            return Err(ClientError::from(CliError::Usage(usage.to_owned())).into());
        }

        let app = self.select_app().await?;
        let client = self.scope.cluster.client().map_err(ClientError::from)?;
        let name = format!("{}/{}", self.find_owner(&client, app).await?, self.database);
        let catalog = Catalog::new(client, self.scope.namespace());
        let result = self.run_in(&catalog, name, restore).await;
        catalog.close().await;
        result
    }

    /// Selects the app's namespace, and returns the app's name, with [`owner::PREFIX`] if the argument has it. `list` needs no app.
    async fn select_app(&mut self) -> Result<String, ClientError> {
        // A single argument that cannot be a name is a statement, or a command such as `.tables`.
        if self.sql.is_none() {
            self.sql = self.app.take_if(|first| first.starts_with('.') || first.contains(char::is_whitespace));
        }

        let app = match &self.operation {
            Some(Operation::List) if self.environment.is_none() && !has_project_file() => return Ok(String::new()),
            Some(Operation::List) => None,
            Some(
                Operation::Export { app, .. }
                | Operation::Import { app, .. }
                | Operation::Restore { app, .. }
                | Operation::Delete { app, .. },
            ) => app.app.clone(),
            None => {
                let app = self.app.as_deref().map(app_argument).transpose();
                app.map_err(|reason| CliError::Usage(format!("invalid app name: {reason}")))?
            }
        };
        let environment = self.environment.as_deref();
        match app {
            // A project still selects its namespace.
            Some(owner) if owner.starts_with(owner::PREFIX) => {
                if environment.is_some() || has_project_file() {
                    self.scope.select(None, environment).await?;
                }
                Ok(owner)
            }
            app => self.scope.select(app.as_deref(), environment).await,
        }
    }

    /// Returns the `APP` of the database's name.
    async fn find_owner(&self, client: &kube::Client, app: String) -> Result<String, ClientError> {
        if app.starts_with(owner::PREFIX) || matches!(self.operation, Some(Operation::List)) {
            return Ok(app.trim_start_matches(owner::PREFIX).to_owned());
        }

        let namespace = &self.scope.namespace();
        let environment = self.environment.as_deref();
        let owner =
            owner::find(client, &owner::Selection { namespace, app: &app, environment, label: &self.database }).await?;
        if owner == app {
            return Ok(owner);
        }

        // The user may mean the databases that the app has left behind.
        let notice = printable(&format!("{app} uses the databases of {owner}"));
        if matches!(self.operation, Some(Operation::Delete { .. })) {
            let choice = printable(&format!("{0}{owner} or {0}{app}", owner::PREFIX));
            return Err(
                CliError::Usage(format!("nothing was changed, because {notice}; pass {choice} as the app")).into()
            );
        }
        print_hint(&notice);
        Ok(owner)
    }

    async fn run_in<E: From<ClientError>>(
        &self,
        catalog: &Catalog,
        name: String,
        restore: impl AsyncFnOnce(&Catalog, &Scope, &str, &RestoreOptions) -> Result<(), E>,
    ) -> Result<(), E> {
        match &self.operation {
            None => self.run_sql(catalog, name).await?,
            Some(Operation::List) => {
                output::print_databases(&catalog.list().await.map_err(ClientError::from)?, self.output)
            }
            Some(Operation::Export { file, .. }) => {
                database_size(catalog, &name).await.map_err(ClientError::from)?;
                let size = interruptible(export::run(&catalog.open(&name), file)).await?;
                print_hint(&format!("exported {} from database {name}", HumanBytes(size)));
            }
            Some(Operation::Import { file, migrated_to, yes, timeout, .. }) => {
                let may_replace = *yes || confirm_replacement(catalog, &name).await.map_err(ClientError::from)?;
                let dependents = Dependents::prepare(catalog, &name).await?;
                let database = catalog.open(&name);
                let size =
                    interruptible(import_file(&database, &name, file, may_replace, migrated_to.as_deref(), None))
                        .await?;
                print_hint(&format!("imported {} into database {name}", HumanBytes(size)));
                dependents.migrate(*timeout).await?;
            }
            Some(Operation::Restore { options, timeout, .. }) => {
                let dependents = Dependents::prepare(catalog, &name).await?;
                interruptible(restore(catalog, &self.scope, &name, options)).await?;
                dependents.migrate(*timeout).await?;
            }
            Some(Operation::Delete { yes, .. }) => delete::run(catalog, name, *yes).await?,
        }
        Ok(())
    }

    async fn run_sql(&self, catalog: &Catalog, name: String) -> Result<(), ClientError> {
        match database_size(catalog, &name).await {
            Ok(_) => {}
            Err(error @ SqlError::NotFound { .. }) => print_hint(&format!("warning: {error}; a write creates it")),
            Err(error) => return Err(error.into()),
        }

        let shell = Shell::new(Session::open(catalog.open(&name))?, name, self.output);
        match &self.sql {
            Some(sql) => Ok(shell.run_text(sql).await?),
            None => shell.run_stdin().await,
        }
    }
}

/// Returns whether there is a database to replace. It fails if there is one and the user does not confirm.
async fn confirm_replacement(catalog: &Catalog, name: &str) -> Result<bool, SqlError> {
    match database_size(catalog, name).await {
        Ok(size) if confirm(&format!("Replace database {name} ({})?", HumanBytes(size))) => Ok(true),
        Ok(_) => Err(SqlError::NotConfirmed { action: "replace", name: name.to_owned() }),
        Err(SqlError::NotFound { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Drops `transfer` on SIGINT or SIGTERM, which deletes its temporary file and releases its lock.
pub(crate) async fn interruptible<T, E: From<ClientError>>(
    transfer: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let signal = shutdown::listen().map_err(ClientError::from)?;
    tokio::select! {
        result = transfer => result,
        () = signal => Err(ClientError::from(CliError::Exit(INTERRUPTED)).into()),
    }
}

/// Returns a progress bar, which is visible only on a terminal.
fn progress_bar(bytes: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes}").expect("the template is valid");
    ProgressBar::new(bytes).with_style(style).with_finish(ProgressFinish::AndClear)
}

fn app_argument(text: &str) -> Result<String, &'static str> {
    name_part(text.strip_prefix(owner::PREFIX).unwrap_or(text)).map(|_| text.to_owned())
}

/// Validates an app or a label.
fn name_part(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Err("expected letters, digits or characters of `-_.`, as in `coracle sql APP --database LABEL SQL`");
    }
    Ok(text.to_owned())
}

fn describe(error: &rusqlite::Error) -> String {
    match error {
        // The default format repeats the whole statement.
        rusqlite::Error::SqlInputError { msg, .. } => printable(msg),
        error => printable(&error.to_string()),
    }
}

fn summarize(names: &[String]) -> String {
    const SHOWN_MAX: usize = 5;
    match names.len() {
        0 => "no databases".to_owned(),
        1..=SHOWN_MAX => printable(&names.join(", ")),
        count => format!("{count} others (see `coracle sql list`)"),
    }
}
