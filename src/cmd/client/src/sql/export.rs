//! Copies one version of a database to a file, page by page.

use std::{path::Path, sync::Arc};

use cli_base::{CliError, output::print_hint, platform::FileExt};
use futures::TryStreamExt;
use rollout::database::LOCK_TIMEOUT;
use sqlite_client::{Database, Error, Snapshot};
use sqlite_proto::PAGE_BYTES;

use super::{SqlError, progress_bar};
use crate::{ClientError, export_file::ExportFile};

/// Returns the size of the file. Writers are not blocked, unless the servers compact a page that the export still
/// needs.
pub async fn run(database: &Arc<Database>, path: &Path) -> Result<u64, ClientError> {
    let out = ExportFile::create(path)?;
    let size = write(database, &out).await.map_err(|error| match error {
        SqlError::Io(error) => CliError::file(path)(error).into(),
        error => ClientError::from(error),
    })?;

    out.persist()?;
    Ok(size)
}

async fn write(database: &Arc<Database>, out: &ExportFile) -> Result<u64, SqlError> {
    match write_snapshot(&database.snapshot().await?, out).await {
        Err(SqlError::Cluster(Error::SnapshotTooOld)) => {
            print_hint("the database changes faster than it is exported; starting again with its writers blocked");
            let lock = database.lock(LOCK_TIMEOUT).await?;
            write_snapshot(lock.snapshot(), out).await
        }
        result => result,
    }
}

async fn write_snapshot(snapshot: &Snapshot, out: &ExportFile) -> Result<u64, SqlError> {
    let progress = progress_bar(snapshot.size());
    let mut blocks = snapshot.scan(0);
    while let Some(block) = blocks.try_next().await? {
        for page in block {
            out.file().write_all_at(&page.data, u64::from(page.number) * PAGE_BYTES as u64)?;
            progress.inc(PAGE_BYTES as u64);
        }
    }

    // The last page can be padded, and an earlier attempt can have been longer.
    out.file().set_len(snapshot.size())?;
    Ok(snapshot.size())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;
    use component_base::entropy::SeededEntropy;
    use futures::{FutureExt, future::ready};
    use guest_data_client::Dispatch;
    use prost::Message;
    use sqlite_proto::{Call, Head, Page, Pages, Read, Reply, Request};

    use super::*;

    /// Version 1 expires after its first block, and the shorter version 2 is the one that the lock is granted at. The
    /// content of a page is its version.
    fn reply(request: Bytes) -> Reply {
        let head = |version, size| Reply::Head(Head { version, size, ..Head::default() });
        match Request::decode(request).unwrap().call.unwrap() {
            Call::Sync(_) => head(1, 2 << 20),
            Call::Lock(_) => head(2, 5120),
            Call::Read(Read { version: 1, first: 1.., .. }) => Reply::Expired(()),
            Call::Read(Read { version, first, count }) => {
                let page = |number| Page { number, data: vec![version as u8; PAGE_BYTES].into() };
                Reply::Pages(Pages { pages: (first..first + count).map(page).collect() })
            }
            _ => Reply::Done(()),
        }
    }

    #[tokio::test]
    async fn export_of_an_expired_snapshot_restarts_under_the_lock() {
        let transport = Arc::new(|request| ready((reply(request), Dispatch::Sent)).boxed());
        let database = Database::new(transport, "default", "app/default", &SeededEntropy::new(0));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out.db");

        assert_eq!(run(&database, &path).await.unwrap(), 5120);
        assert_eq!(fs::read(path).unwrap(), [2; 5120]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
