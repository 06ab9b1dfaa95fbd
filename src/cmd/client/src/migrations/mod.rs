//! An app's SQLite migrations: their ConfigMap, and `coracle migrations`. The runtime applies them.

mod deployed;
mod files;
mod list;
mod restore;
mod schema;

use clap::{Args, Subcommand};
use pod_annotations::{SQLITE_MIGRATIONS, SQLITE_MIGRATIONS_COPY};

use self::deployed::Deployed;
pub(crate) use self::{
    files::{Migrations, VOLUME, name_prefix},
    schema::Schema,
};
use crate::{
    CliError,
    apps::Scope,
    output::{Format, printable},
    values,
};

/// The key and value of the Pod annotation for the volume of [`Migrations::attach`].
pub(crate) const ANNOTATION: (&str, &str) = (SQLITE_MIGRATIONS.key, "/etc/sqlite-migrations");

/// Subcommands of `coracle migrations`.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub enum Command {
    /// List an app's applied and pending migrations, and the copy of the database from before the last ones
    List {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        app: Selection,
    },
    /// Return an app and its database to the state before its last migrations. The replaced database is kept
    Restore {
        /// Restore without confirmation
        #[arg(short, long)]
        yes: bool,
        /// How long to wait for the earlier revision to become ready
        #[arg(long, default_value_t = 300, value_name = "SECONDS")]
        timeout: u32,
        #[command(flatten)]
        app: Selection,
    },
}

/// Arguments that select an app, and the project file that has its migrations.
#[derive(Debug, Args)]
pub struct Selection {
    /// Name of the app. Defaults to the app of the current directory
    #[arg(value_name = "APP", value_parser = values::name)]
    name: Option<String>,
    /// Environment of coracle.toml that selects the app and its namespace
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    #[command(flatten)]
    scope: Scope,
}

/// The reason that migrations cannot be deployed, listed or restored.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum MigrationsError {
    #[error("invalid migrations in {}: {}", printable(.location), printable(.reason))]
    Invalid { location: String, reason: String },
    #[error(
        "the database of {app} is in {}, which this command cannot reach\n\
         `coracle logs {app}` shows the migrations that ran, and the table _coracle_migrations records them. To restore:\n  \
         1. Run `coracle scale {app} 0`, and `coracle rollback {app}` to a revision without them.\n  \
         2. From a Pod or host that mounts the volume, move default.db and any default.db-journal to another directory.\n  \
         3. Rename default.before-migration-NUMBER.db to default.db, and scale the app up again",
        printable(.location)
    )]
    OnVolume { app: String, location: String },
    #[error(
        "the database of {0} is on a libSQL server, which this command cannot reach and of which Coracle keeps no copy\n\
         Its table _coracle_migrations has the time of each migration. To restore, run `coracle rollback {0}` to a \
         revision without it, and then use the server's own backups"
    )]
    OnLibsql(String),
    #[error("the database of {0} is deleted with its container, and every new container runs all migrations")]
    Ephemeral(String),
    #[error(
        "{0} has no copy from before a migration: the database was empty or has been replaced since, or \
         {SQLITE_MIGRATIONS_COPY} was false; `coracle sql restore` restores a snapshot"
    )]
    NoCopy(String),
    #[error("nothing was changed; pass --yes to restore database {0} without a prompt")]
    NotConfirmed(String),
    #[error("database {0} was not restored, because its migrations changed meanwhile; see `coracle migrations list`")]
    Changed(String),
    #[error(
        "{app} has started without applying the migrations {}; remove `migrations` (--migrations) if the app does not use SQLite, \
         and otherwise repeat the command",
        printable(&.names.join(", "))
    )]
    StillPending { app: String, names: Vec<String> },
}

impl Command {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), CliError> {
        let (Self::List { app: selection, .. } | Self::Restore { app: selection, .. }) = &self;
        let environment = selection.environment.as_deref();
        let (namespace, name) = selection.scope.resolve(selection.name.as_deref(), environment)?;
        let app = Deployed::get(&selection.scope.cluster.client()?, &namespace, &name).await?;

        let result = match &self {
            Self::List { format, .. } => list::run(&app, environment, *format).await,
            Self::Restore { yes, timeout, .. } => restore::run(&app, *yes, *timeout).await,
        };
        app.catalog.close().await;
        result
    }
}
