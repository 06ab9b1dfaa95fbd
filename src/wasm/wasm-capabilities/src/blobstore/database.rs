//! The default backend, which stores objects in a replicated SQLite database of the app. `testdata/` has a sample of its [`SCHEMA`].
//!
//! A transaction's changes are in memory, so each chunk of an object has a transaction of its own. Until the last one, the object is an
//! upload, which has no name. An object's ID is random, and its chunks never change.

use std::sync::Arc;

use async_trait::async_trait;
use component_base::{Entropy, OsEntropy};

use super::{
    CHUNK_BYTES, Error,
    backend::{Backend, Content, ObjectInfo},
    files::UploadFile,
    names::Name,
};
use crate::{
    Host,
    charge::Charge,
    database::Batch,
    sqlite::{
        Connection, InternalDatabase, RowResult,
        Value::{self, Blob, Integer, Text},
    },
};

/// The size of each chunk but an object's last. It is part of the stored format.
pub(super) const STORED_CHUNK_BYTES: u64 = 512 * 1024;

const SCHEMA: [&str; 7] = [
    "PRAGMA auto_vacuum = INCREMENTAL",
    "BEGIN IMMEDIATE",
    "CREATE TABLE IF NOT EXISTS containers (name TEXT PRIMARY KEY, created_at INTEGER NOT NULL)",
    "CREATE TABLE IF NOT EXISTS objects (id INTEGER PRIMARY KEY, container TEXT NOT NULL REFERENCES containers ON DELETE CASCADE, \
     name TEXT, size INTEGER NOT NULL, written_at INTEGER NOT NULL, UNIQUE (container, name))",
    "CREATE INDEX IF NOT EXISTS uploads ON objects (written_at) WHERE name IS NULL",
    "CREATE TABLE IF NOT EXISTS chunks (object INTEGER NOT NULL REFERENCES objects ON DELETE CASCADE, number INTEGER NOT NULL, \
     data BLOB NOT NULL, PRIMARY KEY (object, number))",
    "COMMIT",
];

/// An upload that started this long ago was cancelled, or its node has failed.
const STALE_UPLOAD_SECONDS: i64 = 3600;
/// The free pages that one transaction removes from the database. Fewer stay, for the next object.
const SHRINK_PAGES: i64 = 256;

#[derive(Clone)]
pub(super) struct DatabaseBackend {
    pub(super) database: InternalDatabase,
    pub(super) host: Arc<dyn Host>,
}

#[async_trait]
impl Backend for DatabaseBackend {
    async fn create_container(&self, container: Name) -> Result<(), Error> {
        if self.has_container(container.clone()).await? {
            return Ok(());
        }

        let connection = self.database.connect().await?;
        if !has_schema(&connection).await? {
            for statement in SCHEMA {
                run(&connection, statement, []).await?;
            }
        }
        run(&connection, "INSERT OR IGNORE INTO containers VALUES (?, unixepoch())", [text(&container)]).await.map(drop)
    }

    async fn container_created_at(&self, container: Name) -> Result<u64, Error> {
        created_at(&self.database.connect().await?, &container).await
    }

    async fn delete_container(&self, container: Name) -> Result<(), Error> {
        match self.delete(&container, "DELETE FROM containers WHERE name = ?").await {
            Err(Error::NoSuchContainer(_)) => Ok(()),
            result => result,
        }
    }

    async fn clear(&self, container: Name) -> Result<(), Error> {
        self.delete(&container, "DELETE FROM objects WHERE container = ? AND name IS NOT NULL").await
    }

    async fn list(&self, container: Name) -> Result<(Vec<String>, Charge), Error> {
        let sql = "SELECT name FROM objects WHERE container = ? AND name IS NOT NULL ORDER BY name";
        let Batch { rows, charge } = run(&self.open(&container).await?, sql, [text(&container)]).await?;
        let values = rows.into_iter().flat_map(|row| row.values);
        Ok((values.filter_map(|value| if let Text(name) = value { Some(name) } else { None }).collect(), charge))
    }

    async fn open_object(&self, container: Name, object: Name) -> Result<(Content, ObjectInfo), Error> {
        // A small object is read at once, so that a concurrent write cannot fail its read.
        let sql = "SELECT id, size, written_at, CASE WHEN size <= ? THEN (SELECT data FROM chunks WHERE object = id) END \
                   FROM objects WHERE container = ? AND name = ?";
        let parameters = [Integer(CHUNK_BYTES as i64), text(&container), text(&object)];
        let row = first_row(&self.open(&container).await?, sql, parameters).await?;
        let Ok([Integer(id), Integer(size), Integer(written_at), data]) = <[Value; 4]>::try_from(row) else {
            return Err(Error::NoSuchObject(object.name));
        };

        let content = if let Blob(bytes) = data { Content::Bytes(bytes) } else { Content::Chunks(self.clone(), id) };
        Ok((content, ObjectInfo { size: size.unsigned_abs(), written_at: written_at.unsigned_abs() }))
    }

    async fn delete_objects(&self, container: Name, objects: Vec<String>) -> Result<(), Error> {
        let connection = self.open(&container).await?;
        run(&connection, "BEGIN IMMEDIATE", []).await?;
        for object in objects {
            let sql = "DELETE FROM objects WHERE container = ? AND name = ?";
            run(&connection, sql, [text(&container), Text(object)]).await?;
        }
        run(&connection, "COMMIT", []).await?;

        self.shrink(&connection).await;
        Ok(())
    }

    async fn copy_object(&self, from: (Name, Name), to: (Name, Name)) -> Result<(), Error> {
        let (content, info) = self.open_object(from.0, from.1).await?;
        self.write(&content, info.size, &to).await
    }

    async fn move_object(&self, from: (Name, Name), to: (Name, Name)) -> Result<(), Error> {
        let connection = self.open(&from.0).await?;
        created_at(&connection, &to.0).await?;

        let sql = "UPDATE OR REPLACE objects SET container = ?, name = ? WHERE container = ? AND name = ? RETURNING id";
        if first_row(&connection, sql, [text(&to.0), text(&to.1), text(&from.0), text(&from.1)]).await?.is_empty() {
            return Err(Error::NoSuchObject(from.1.name));
        }
        self.shrink(&connection).await;
        Ok(())
    }

    async fn commit(&self, upload: UploadFile, to: (Name, Name)) -> Result<(), Error> {
        let file = upload.file().try_clone()?;
        let size = file.metadata()?.len();
        self.write(&Content::File(file.into()), size, &to).await
    }
}

impl DatabaseBackend {
    /// Reads a range of the object `id`. It fails if the object has been replaced or deleted.
    pub(super) async fn read(&self, id: i64, offset: u64, length: usize) -> Result<Vec<u8>, Error> {
        let connection = self.database.connect().await?;
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let position = offset + bytes.len() as u64;
            let start = integer(position % STORED_CHUNK_BYTES + 1);
            let count = integer(STORED_CHUNK_BYTES.min((length - bytes.len()) as u64));

            let sql = "SELECT substr(data, ?, ?) FROM chunks WHERE object = ? AND number = ?";
            let parameters = [start, count, Integer(id), integer(position / STORED_CHUNK_BYTES)];
            match &first_row(&connection, sql, parameters).await?[..] {
                [Blob(data)] if !data.is_empty() => bytes.extend_from_slice(data),
                _ => return Err(Error::Replaced),
            }
        }
        Ok(bytes)
    }

    /// Connects to the database, if it has the container.
    async fn open(&self, container: &Name) -> Result<Connection, Error> {
        let connection = self.database.connect().await?;
        created_at(&connection, container).await?;
        Ok(connection)
    }

    /// Runs a statement whose parameter is the container.
    async fn delete(&self, container: &Name, sql: &str) -> Result<(), Error> {
        let connection = self.open(container).await?;
        run(&connection, sql, [text(container)]).await?;
        self.shrink(&connection).await;
        Ok(())
    }

    async fn write(&self, content: &Content, size: u64, to: &(Name, Name)) -> Result<(), Error> {
        let mut id = [0; 8];
        OsEntropy.fill(&mut id);
        let id = i64::from_le_bytes(id);
        let result = self.write_chunks(id, content, size, to).await;

        let Ok(connection) = self.database.connect().await else { return result };
        if result.is_err() && size > STORED_CHUNK_BYTES {
            // If this fails too, a later write deletes the upload as stale.
            let _ = run(&connection, "DELETE FROM objects WHERE id = ? AND name IS NULL", [Integer(id)]).await;
        }
        self.shrink(&connection).await;
        result
    }

    async fn write_chunks(&self, id: i64, content: &Content, size: u64, to: &(Name, Name)) -> Result<(), Error> {
        let last = size.saturating_sub(1) / STORED_CHUNK_BYTES;
        for number in 0..=last {
            let offset = number * STORED_CHUNK_BYTES;
            let data = content.read(offset, STORED_CHUNK_BYTES.min(size - offset) as usize).await?;

            let connection = self.open(&to.0).await?;
            run(&connection, "BEGIN IMMEDIATE", []).await?;
            if number == 0 {
                let sql = "DELETE FROM objects WHERE name IS NULL AND written_at < unixepoch() - ?";
                run(&connection, sql, [Integer(STALE_UPLOAD_SECONDS)]).await?;
                let sql = "INSERT INTO objects VALUES (?, ?, NULL, ?, unixepoch())";
                run(&connection, sql, [Integer(id), text(&to.0), integer(size)]).await?;
            }
            // The foreign key rejects this if the upload has been deleted.
            run(&connection, "INSERT INTO chunks VALUES (?, ?, ?)", [Integer(id), integer(number), Blob(data)]).await?;
            if number == last {
                let sql = "UPDATE OR REPLACE objects SET name = ?, written_at = unixepoch() WHERE id = ?";
                run(&connection, sql, [text(&to.1), Integer(id)]).await?;
            }
            run(&connection, "COMMIT", []).await?;
        }
        Ok(())
    }

    /// Returns the space of deleted objects to the namespace's quota. It only logs an error, because the deletion has succeeded.
    async fn shrink(&self, connection: &Connection) {
        let shrink = async {
            while let [Integer(SHRINK_PAGES..)] = first_row(connection, "PRAGMA freelist_count", []).await?[..] {
                // Without auto-vacuum, as in an imported database, the statement has no effect and no rows.
                if run(connection, &format!("PRAGMA incremental_vacuum({SHRINK_PAGES})"), []).await?.rows.is_empty() {
                    break;
                }
            }
            Ok::<_, Error>(())
        };
        if let Err(error) = shrink.await {
            self.host.log(&format!("blobstore: failed to release the space of deleted objects: {error}"));
        }
    }
}

/// The first container creates the schema, so that an app that only reads has no database.
async fn has_schema(connection: &Connection) -> Result<bool, Error> {
    Ok(!first_row(connection, "SELECT 1 FROM sqlite_schema WHERE name = 'containers'", []).await?.is_empty())
}

async fn created_at(connection: &Connection, container: &Name) -> Result<u64, Error> {
    let sql = "SELECT created_at FROM containers WHERE name = ?";
    if has_schema(connection).await?
        && let [Integer(time)] = first_row(connection, sql, [text(container)]).await?[..]
    {
        return Ok(time.unsigned_abs());
    }
    Err(Error::NoSuchContainer(container.name.clone()))
}

async fn run(connection: &Connection, sql: &str, parameters: impl Into<Vec<Value>>) -> Result<Batch<RowResult>, Error> {
    Ok(connection.execute(sql.to_owned(), parameters.into()).await?.batch)
}

/// Returns no values if there is no row.
async fn first_row(connection: &Connection, sql: &str, parameters: impl Into<Vec<Value>>) -> Result<Vec<Value>, Error> {
    Ok(run(connection, sql, parameters).await?.rows.into_iter().next().map(|row| row.values).unwrap_or_default())
}

fn text(name: &Name) -> Value {
    Text(name.name.clone())
}

fn integer(value: u64) -> Value {
    Integer(value.cast_signed())
}
