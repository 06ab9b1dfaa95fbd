//! A store is bound to one member ID and cluster.

use storage::StoreError;

use super::{SMALL_LIMITS, open, put, single_server};
use crate::{Options, RaftStore};

#[tokio::test(flavor = "multi_thread")]
async fn store_of_another_member_or_cluster_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    put(&store, "a", "1").await.unwrap();
    store.close().await;
    drop(store);

    for (options, identity) in [
        (Options { id: 2, ..single_server() }, r#"server 2 of cluster "test""#),
        (Options { cluster: "other".to_owned(), ..single_server() }, r#"server 1 of cluster "other""#),
    ] {
        let error = RaftStore::open_with_limits(dir.path(), options, SMALL_LIMITS).await.unwrap_err();
        let expected = format!(
            "the store in {} belongs to server 1 of cluster \"test\", but this is {identity}",
            dir.path().display()
        );
        assert!(matches!(&error, StoreError::Invalid(reason) if *reason == expected), "{error}");
    }

    open(dir.path()).await.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_without_identity_belongs_to_server_1() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).await.close().await;

    let delete_identity = || {
        let database = storage::open_database(dir.path(), &[crate::log::LOG, crate::records::RAFT]).unwrap();
        let family = database.family(crate::records::RAFT);
        database.raw().delete_cf(family, crate::records::IDENTITY).unwrap();
    };
    delete_identity();
    let error =
        RaftStore::open_with_limits(dir.path(), Options { id: 3, ..single_server() }, SMALL_LIMITS).await.unwrap_err();
    assert!(matches!(error, StoreError::Invalid(_)), "{error}");
    open(dir.path()).await.close().await;
}
