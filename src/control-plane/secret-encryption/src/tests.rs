//! Tests on one real store, with the steps of a rotation driven one at a time.

use std::fs;

use bytes::Bytes;
use component_base::OsEntropy;
use encryption::{Key, Keyring};
use futures::StreamExt;
use raft::{Member, NoPeers, Server};
use storage::{KeyRange, Op, RangeRequest, Store, Txn, WatchRequest};
use tempfile::TempDir;

use crate::{
    state::{Records, STATE, State},
    store::SECRETS,
    *,
};

async fn open_store(dir: &TempDir) -> RaftStore {
    let options = raft::Options {
        id: 1,
        cluster: "test".to_owned(),
        server: Server::default(),
        connect: Arc::new(NoPeers),
        bootstrap: true,
        promotes_learners: true,
        guard: raft::GuardOptions::default(),
    };
    let store = RaftStore::open(&dir.path().join("db"), options).await.unwrap();
    store.leadership().wait_for(Option::is_some).await.unwrap();
    store
}

/// Starts encryption with nothing but the key file and the store, as after a crash.
async fn restart(dir: &TempDir, store: &RaftStore) -> Result<Arc<Encryption>, EncryptionError> {
    let encryption = Encryption::open(dir.path(), store.clone(), Arc::new(NoPeers), Arc::new(OsEntropy))?;
    encryption.load_keys().await?;
    Ok(encryption)
}

fn plaintext_view(encryption: &Encryption) -> SharedStore {
    encryption.wrap(Arc::new(encryption.store.clone()))
}

async fn put(store: &dyn Store, name: &str, value: impl Into<Bytes>) {
    let put = Op::Put { key: format!("{SECRETS}{name}").into(), value: value.into(), lease: 0 };
    assert!(store.txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap().succeeded);
}

async fn values(store: &dyn Store) -> Vec<Bytes> {
    let secrets = store.range(RangeRequest::new(KeyRange::prefix(SECRETS))).await.unwrap();
    secrets.kvs.into_iter().map(|kv| kv.value).collect()
}

#[test]
fn prefix_is_that_of_the_api_servers_secrets() {
    assert_eq!(SECRETS, apiserver::keys::prefix("", "secrets"));
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_and_rotation_survive_a_restart_and_a_write_at_every_step() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(&dir).await;
    // More than one page.
    let mut expected: Vec<_> = (100..140).map(|number| format!("value-{number}")).collect();
    for value in &expected {
        put(&store, value, value.clone()).await;
    }

    let mut keys = Vec::new();
    for _ in 0..2 {
        let mut status = restart(&dir, &store).await.unwrap().start_rotation().await.unwrap();
        while status.phase != Phase::Complete {
            let encryption = restart(&dir, &store).await.unwrap();
            let value = format!("value-{}", 100 + expected.len());
            put(&*plaintext_view(&encryption), &value, value.clone()).await;
            expected.push(value);
            assert_eq!(values(&*plaintext_view(&encryption)).await, expected, "{status:?}");
            assert!(expected.len() < 80, "the rotation is stuck: {status:?}");

            encryption.reconcile().await.unwrap();
            status = encryption.status().await.unwrap();
        }

        let key = status.active_key.unwrap();
        assert!(values(&store).await.iter().all(|value| KeyId::of(value) == Some(key)));
        let on_disk = Keyring::read(&dir.path().join(KEY_FILE)).unwrap();
        assert_eq!(on_disk.keys().iter().map(Key::id).collect::<Vec<_>>(), [key]);
        keys.push(key);
    }

    assert_ne!(keys[0], keys[1]);
    assert_eq!(values(&*plaintext_view(&restart(&dir, &store).await.unwrap())).await, expected);
    store.close().await;
}

#[test]
fn phase_waits_for_learners_too() {
    let member = |id, voter| Member {
        id,
        server: Server::default(),
        voter,
        leader: false,
        corrupt: false,
        disk_full: false,
        silent: false,
    };
    let state = State { phase: Phase::Distributing, ..State::default() };
    let records = Records { state, done: [1, 9].into(), ..Records::default() };
    assert_eq!(records.waiting_for(vec![member(1, true), member(2, false)]), [member(2, false)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_replaces_a_proposed_key_that_no_server_has() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(&dir).await;
    let encryption = restart(&dir, &store).await.unwrap();
    let records = Records::read(&store).await.unwrap();
    let lost = Key::generate(&OsEntropy).id();
    store.txn(records.transition(records.state.distributing(lost))).await.unwrap();

    encryption.reconcile().await.unwrap();
    let state = Records::read(&store).await.unwrap().state;
    assert_eq!((state.phase, state.active), (Phase::Distributing, records.state.active));
    assert!(state.next.is_some_and(|next| next != lost && encryption.keys.contains(next)));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_that_races_with_a_key_change_never_commits_with_the_old_key() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(&dir).await;
    let encryption = restart(&dir, &store).await.unwrap();
    let records = Records::read(&store).await.unwrap();
    let key = Key::generate(&OsEntropy);
    encryption.keys.add(key.clone()).await.unwrap();

    // The change is proposed first, and the write reads the state before the change is applied.
    let view = plaintext_view(&encryption);
    let change = records.state.distributing(key.id()).successor();
    let (changed, ()) = tokio::join!(store.txn(records.transition(change)), put(&*view, "a", "value"));

    let written = store.range(RangeRequest::new(KeyRange::prefix(SECRETS))).await.unwrap().kvs.remove(0);
    let active = if written.mod_revision > changed.unwrap().revision { change.active } else { records.state.active };
    assert_eq!((KeyId::of(&written.value), written.version), (active, 1));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_decrypts_both_versions_and_a_moved_value_stays_encrypted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(&dir).await;
    let view = plaintext_view(&restart(&dir, &store).await.unwrap());
    put(&*view, "a", "first").await;
    put(&*view, "a", "second").await;

    let request = WatchRequest { range: KeyRange::all(), start_revision: Some(store.revision()) };
    let event = view.watch(request).unwrap().next().await.unwrap().unwrap().events[0].clone();
    assert_eq!([event.prev_kv.unwrap().value, event.kv.value], ["first", "second"]);

    let ciphertext = values(&store).await.remove(0);
    put(&store, "b", ciphertext.clone()).await;
    assert_eq!(values(&*view).await, [Bytes::from("second"), ciphertext]);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_key_file_is_an_error_and_is_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(&dir).await;
    restart(&dir, &store).await.unwrap();
    let path = dir.path().join(KEY_FILE);
    let foreign = Keyring::from_iter([Key::generate(&OsEntropy)]);
    foreign.write(&path).unwrap();

    assert!(matches!(restart(&dir, &store).await, Err(EncryptionError::MissingKey { .. })));
    assert_eq!(fs::read_to_string(path).unwrap(), foreign.encode());
    store.close().await;
}

#[test]
fn stored_state_of_format_1_decodes() {
    let sample = r#"{"phase":"Reencrypting","active":"00000000000000aa","previous":"00000000000000bb"}"#;
    let state: State = serde_json::from_str(sample).unwrap();
    assert_eq!(state.keys_in_use().map(String::from).collect::<Vec<_>>(), ["00000000000000aa", "00000000000000bb"]);
    assert_eq!((serde_json::to_string(&state).unwrap().as_str(), STATE), (sample, "/coracle/encryption/v1/state"));
}
