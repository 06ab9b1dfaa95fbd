//! Runs openraft's storage test suite.

use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use storage::{Keyspace, open_database};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use crate::{
    TypeConfig,
    disk::Disk,
    error::Failure,
    log::{LOG, LogStore},
    records::RAFT,
    state_machine::{SharedState, StateMachine},
};

/// Builds a log store and a state machine in a temporary directory.
pub(super) struct TempStoreBuilder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for TempStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let database = open_database(dir.path(), &[LOG, RAFT]).unwrap();
        let keyspace = Keyspace::open(database.clone()).unwrap();
        let (failure, published, open) = (Failure::default(), SharedState::default(), TaskTracker::new());
        let log = LogStore::open(database, Disk::Real, failure.clone(), &published, open.token()).unwrap();
        let machine =
            StateMachine::open(keyspace, mpsc::unbounded_channel().0, Disk::Real, failure, published, open.token())
                .unwrap();
        Ok((dir, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_storage_suite_passes() {
    Suite::test_all(TempStoreBuilder).await.unwrap();
}
