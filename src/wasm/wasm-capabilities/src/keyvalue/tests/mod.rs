mod contract;

use std::{fs, io, time::Duration};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use test_support::{RedisServer, require_tool};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

use super::{
    backend::{BATCH_BYTES_MAX, BATCH_KEYS_MAX, BackendError, KEY_BYTES_MAX, VALUE_BYTES_MAX},
    wasi::DraftBucket,
    *,
};
use crate::{SpinContext, testing::TestContainer};

fn with_backend(annotation: &str) -> TestContainer {
    TestContainer::new().volume("/data", false).annotation(KEY_VALUE.key, annotation)
}

fn configure(container: &TestContainer) -> Result<KeyValue, ConfigError> {
    KeyValue::configure(&container.context(), &container.dyn_host())
}

fn open(container: &TestContainer, name: &str) -> Store {
    configure(container).expect("valid config").open(name).expect("open store")
}

async fn keys(store: &Store) -> Vec<String> {
    store.all_keys().await.expect("list keys").0
}

fn redis_with_password(password: &str) -> RedisServer {
    let server = RedisServer::start();
    let client = ::redis::Client::open(server.url()).expect("valid URL");
    let mut command = ::redis::cmd("CONFIG");
    command
        .arg(&["SET", "requirepass", password])
        .exec(&mut client.get_connection().expect("connect"))
        .expect("set password");
    server
}

/// Relays one connection to `server`. Aborting the task drops the connection.
fn relay(proxy: Arc<TcpListener>, server: &RedisServer) -> JoinHandle<io::Result<(u64, u64)>> {
    let port = server.port;
    tokio::spawn(async move {
        let (mut client, _) = proxy.accept().await?;
        tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(("127.0.0.1", port)).await?).await
    })
}

/// Returns a listener, and a store whose Redis server is that listener.
async fn store_behind_listener() -> (Arc<TcpListener>, Store) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let store = open(&with_backend(&format!("redis://{}", listener.local_addr().expect("address"))), "");
    (Arc::new(listener), store)
}

async fn check_contract(container: TestContainer) {
    let [first, second] = [(); 2].map(|()| configure(&container).expect("valid config"));
    contract::check(&first, &second).await;
}

#[tokio::test]
async fn file_backend_meets_the_contract() {
    check_contract(with_backend("file:/data/kv")).await;
}

#[tokio::test]
async fn runtime_config_paths_in_one_directory_are_separate_stores() {
    let mut container = TestContainer::new().volume("/data", false);
    let mut open_at = |path: &str| {
        let mut spin = SpinContext { key_value_stores: vec![DEFAULT_STORE.to_owned()], ..SpinContext::default() };
        let store = KeyValueStore::Spin { path: Some(path.to_owned()) };
        spin.runtime_config.key_value_stores.insert(DEFAULT_STORE.to_owned(), store);
        container.spin = Some(spin);
        open(&container, DEFAULT_STORE)
    };

    open_at("/data/shop.db").set("cart", b"milk".to_vec()).await.expect("set key");

    assert_eq!(keys(&open_at("/data/shop.db")).await, ["cart"]);
    assert_eq!(keys(&open_at("/data/blog.db")).await, [""; 0]);
}

#[tokio::test]
async fn redis_backend_meets_the_contract() {
    require_tool!("redis-server");
    let server = redis_with_password("secret");
    let url = format!("rediss://:secret@127.0.0.1:{}/2", server.tls_port);
    let container = with_backend("env:REDIS_URL").env("REDIS_URL", &url);
    let ca = CertificateDer::from_pem_slice(server.ca_pem.as_bytes()).expect("parse CA");
    container.host.roots.lock().add(ca).expect("trust CA");
    check_contract(container).await;
}

#[test]
fn invalid_annotation_is_rejected() {
    for (annotation, reason) in [
        ("memory", "expected cluster"),
        ("cluster:", "expected an app name"),
        ("cluster:a/b", "expected an app name"),
        ("file:/other", "not on a volume"),
        ("env:MISSING", "MISSING is not set"),
        ("nats://server", "the scheme must be redis"),
    ] {
        let error = configure(&with_backend(annotation)).err().expect(annotation).to_string();
        assert!(error.contains(KEY_VALUE.key) && error.contains(reason), "{error}");
    }
}

#[test]
fn annotation_selects_the_owner_of_each_store() {
    for (annotation, label, of_component, of_spin_app) in [
        ("cluster", "default", "default", "default"),
        ("app:shop", "default", "shop/default", "shop/default"),
        ("app:shop", "sessions", "shop/sessions", "shop/sessions"),
        ("cluster:shop", "default", "shop/default", "shop/default"),
        ("cluster:shop", "sessions", "sessions", "sessions"),
        ("spin:shop", "default", "default", "shop/default"),
        ("spin:shop", "sessions", "sessions", "sessions"),
    ] {
        let store = |container| configure(&container).expect("valid config").name_in_backend(label).expect(label);
        assert_eq!(store(with_backend(annotation)), of_component);
        assert_eq!(store(with_backend(annotation).spin(SpinContext::default())), of_spin_app);
    }
}

#[test]
fn own_store_with_a_reserved_or_long_name_is_rejected() {
    let key_value = configure(&with_backend("app:dead-letters")).expect("valid config");
    for label in ["messages", &"a".repeat(STORE_NAME_BYTES_MAX)] {
        assert!(matches!(key_value.open(label), Err(Error::UnavailableStoreName(_))), "{label}");
    }
}

#[tokio::test]
async fn runtime_config_file_keeps_its_keys_when_the_app_has_its_own_store() {
    let mut spin = SpinContext { key_value_stores: vec![DEFAULT_STORE.to_owned()], ..SpinContext::default() };
    let store = KeyValueStore::Spin { path: Some("/data/shop.db".to_owned()) };
    spin.runtime_config.key_value_stores.insert(DEFAULT_STORE.to_owned(), store);
    let container = with_backend("cluster").spin(spin);
    open(&container, DEFAULT_STORE).set("cart", b"milk".to_vec()).await.expect("set key");

    let container = container.annotation(KEY_VALUE.key, "cluster:shop");
    assert_eq!(keys(&open(&container, DEFAULT_STORE)).await, ["cart"]);
}

#[test]
fn annotation_is_not_checked_for_a_component_without_the_import() {
    let container = with_backend("memory");
    assert!(container.configure(&["wasi:logging/logging"]).is_ok());
    assert!(container.configure(&["spin:key-value/key-value@3.0.1"]).is_err());
}

#[test]
fn spin_component_opens_only_its_listed_stores() {
    let spin = SpinContext { key_value_stores: vec!["cache".to_owned()], ..Default::default() };
    let key_value = configure(&with_backend("file:/data").spin(spin)).expect("valid config");

    assert!(key_value.open("cache").is_ok());
    for name in ["default", ""] {
        assert_eq!(key_value.open(name).err(), Some(Error::AccessDenied));
    }
}

#[tokio::test]
async fn input_past_a_limit_is_rejected_before_it_reaches_the_backend() {
    let container = with_backend("file:/data");
    for name in ["a:b", "*", "shop/default", &"a".repeat(STORE_NAME_BYTES_MAX + 1)] {
        assert_eq!(configure(&container).expect("valid config").open(name).err(), Some(Error::InvalidStoreName));
    }

    let store = open(&container, "");
    assert_eq!(store.get("").await, Err(Error::InvalidKey(0)));
    assert_eq!(store.delete(&"k".repeat(KEY_BYTES_MAX + 1)).await, Err(Error::InvalidKey(KEY_BYTES_MAX + 1)));
    assert_eq!(store.set("k", vec![0; VALUE_BYTES_MAX + 1]).await, Err(Error::ValueTooLarge(VALUE_BYTES_MAX + 1)));
    let many = vec!["k".to_owned(); BATCH_KEYS_MAX + 1];
    assert_eq!(store.delete_many(&many).await, Err(Error::TooManyKeys(BATCH_KEYS_MAX + 1)));
    let large = vec![("k".to_owned(), vec![0; VALUE_BYTES_MAX]); 5];
    assert_eq!(store.set_many(large).await, Err(BackendError::BatchTooLarge.into()));
    assert!(!container.host.path("/data/key-value.db").exists());
}

#[tokio::test]
async fn buffers_are_charged_to_the_container() {
    let container = with_backend("file:/data");
    let store = open(&container, "");
    store.set("k", vec![0; 10_000]).await.expect("set");

    let snapshot = store.snapshot("k").await.expect("read");
    assert_eq!(container.host.reserved(), 10_001);
    container.host.set_memory_limit(10_010);
    assert!(matches!(store.set("k", vec![0; 10_000]).await, Err(Error::Memory(_))));
    assert!(matches!(store.all_keys().await, Err(Error::Memory(_))));

    drop(snapshot);
    assert_eq!(keys(&store).await, ["k"]);
    assert_eq!(container.host.reserved(), 0);
}

#[tokio::test]
async fn file_of_format_version_1_opens() {
    let container = with_backend("file:/data");
    let sample = include_bytes!("../../../testdata/key-value-v1.db");
    fs::write(container.host.path("/data/key-value.db"), sample).expect("write file");

    assert_eq!(open(&container, "").get("greeting").await, Ok(Some(b"hello".to_vec())));
    assert_eq!(open(&container, "stats").increment("visits", 1).await, Ok(42));
}

#[tokio::test]
async fn unreadable_file_is_reported_and_left_alone() {
    let mut newer = include_bytes!("../../../testdata/key-value-v1.db").to_vec();
    // The last byte of `user_version`.
    newer[63] = 2;
    for (content, reason) in [(newer, "newer release"), (vec![b'x'; 1024], "not a database")] {
        let container = with_backend("file:/data");
        let path = container.host.path("/data/key-value.db");
        fs::write(&path, &content).expect("write file");

        let error = open(&container, "").set("k", Vec::new()).await.expect_err(reason).to_string();
        assert!(error.contains(reason), "{error}");
        assert!(fs::read(&path).expect("read file") == content);
    }
}

#[tokio::test]
async fn redis_backend_reconnects_after_an_outage() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let (proxy, store) = store_behind_listener().await;
    let first = relay(proxy.clone(), &server);
    assert_eq!(store.increment("n", 1).await, Ok(1));

    first.abort();
    let listener = proxy.clone();
    let hang_up = tokio::spawn(async move { listener.accept().await.map(drop) });
    let error = store.increment("n", 1).await.expect_err("the connection is lost").to_string();
    assert!(error.starts_with("failed to query the Redis server 127.0.0.1:"), "{error}");

    hang_up.abort();
    let _second = relay(proxy, &server);
    assert_eq!(store.increment("n", 1).await, Ok(2));
}

#[tokio::test]
async fn wrong_password_and_untrusted_certificate_are_reported() {
    require_tool!("redis-server");
    let server = redis_with_password("secret");
    for (url, reason) in [
        (format!("redis://:hunter2@127.0.0.1:{}", server.port), "password"),
        (format!("rediss://:hunter2@127.0.0.1:{}", server.tls_port), "certificate"),
    ] {
        let error = open(&with_backend(&url), "").get("k").await.expect_err(reason).to_string();
        assert!(error.to_lowercase().contains(reason) && !error.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn redis_reply_is_bounded_by_the_memory_limit() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let container = with_backend(&server.url());
    let store = open(&container, "");
    store.set("large", vec![0; VALUE_BYTES_MAX]).await.expect("set");
    container.host.set_memory_limit(VALUE_BYTES_MAX / 2);

    let error = store.get("large").await.expect_err("the reply exceeds the limit").to_string();
    assert!(error.contains("out of memory"), "{error}");
    assert_eq!(store.exists("large").await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn unresponsive_redis_server_times_out() {
    let (_listener, store) = store_behind_listener().await;
    let error = store.get("k").await.expect_err("no response").to_string();
    assert!(error.contains("timed out"), "{error}");
}

#[tokio::test]
async fn idle_redis_connection_is_closed() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let (proxy, store) = store_behind_listener().await;
    let relay = relay(proxy, &server);
    assert_eq!(store.get("k").await, Ok(None));
    assert!(!relay.is_finished());

    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(31)).await;
    tokio::time::resume();
    let closed = tokio::time::timeout(Duration::from_secs(20), relay).await;
    closed.expect("the connection is closed").expect("no panic").expect("a clean close");
}
