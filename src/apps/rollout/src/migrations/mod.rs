//! An app's SQLite migrations, as its Pod templates and its database have them. The runtime applies them.

pub mod deployed;
pub mod record;
mod schema;

use component_base::errors::printable;
use pod_annotations::SQLITE_MIGRATIONS;

pub(crate) use self::schema::Schema;

/// The key and value of the Pod annotation for [`VOLUME`].
pub const ANNOTATION: (&str, &str) = (SQLITE_MIGRATIONS.key, "/etc/sqlite-migrations");
/// The name of their volume.
pub const VOLUME: &str = "sqlite-migrations";

/// The reason that migrations cannot be deployed or read.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum MigrationsError {
    #[error("invalid migrations in {}: {}", printable(.location), printable(.reason))]
    Invalid { location: String, reason: String },
    #[error(
        "the database of {app} is in {}, which this command cannot reach\n\
         `coracle logs {app}` shows the migrations that ran, and the table _coracle_migrations records them. To restore:\n  \
         1. Run `coracle scale {app} 0`, and `coracle rollback {app}` to a revision without them.\n  \
         2. From a Pod or host that mounts the volume, move default.db and any default.db-journal or default.db-wal to another directory.\n  \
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
        "{app} has started without applying the migrations {}; remove `migrations` (--migrations) if the app does not use SQLite, \
         and otherwise repeat the command",
        printable(&.names.join(", "))
    )]
    StillPending { app: String, names: Vec<String> },
}

/// Returns the start of the names of an app's ConfigMaps with migrations.
pub fn name_prefix(app: &str) -> String {
    format!("{app}-migrations-")
}
