use self::{
    fermyon::{spin::key_value as v1, spin2_0_0::key_value as v2},
    wasi::{keyvalue0_2_0_draft as draft, keyvalue0_2_0_draft2 as draft2},
};

wit_bindgen::generate!({ path: "../../../src/wasm-capabilities/wit/keyvalue", generate_all });

pub fn increment() {
    match draft::atomics::increment(&draft::store::open("counters").unwrap(), "runs", 1) {
        Ok(count) => println!("{count}"),
        Err(error) => println!("{error:?}"),
    }
}

/// Passes one key through every version: each reads the previous one's key, deletes it and sets its own.
pub async fn check() {
    check_draft();
    check_draft2();
    check_spin_v1();
    check_spin_v2();
    check_spin_v3().await;
    println!("ok");
}

fn check_draft() {
    use draft::{atomics, batch, store};

    let bucket = store::open("").unwrap();
    batch::set_many(&bucket, &[("a".into(), b"1".into()), ("b".into(), b"2".into())]).unwrap();
    assert_eq!(atomics::increment(&bucket, "a", 4).unwrap(), 5);
    assert_eq!(batch::get_many(&bucket, &["a".into(), "c".into()]).unwrap(), [Some(("a".into(), b"5".into())), None]);
    batch::delete_many(&bucket, &["a".into()]).unwrap();
    assert_eq!(bucket.get("b").unwrap().unwrap(), b"2");
    bucket.delete("b").unwrap();
    assert!(!bucket.exists("b").unwrap());

    bucket.set("draft", b"value").unwrap();
    let page = bucket.list_keys(None).unwrap();
    assert_eq!((page.keys, page.cursor), (vec!["draft".into()], None));
    assert!(matches!(bucket.get(""), Err(store::Error::Other(message)) if message.starts_with("invalid key")));
}

fn check_draft2() {
    use draft2::{atomics, batch, store};

    let bucket = store::open("default").unwrap();
    assert_eq!(bucket.get("draft").unwrap().unwrap(), b"value");
    bucket.delete("draft").unwrap();
    assert!(!bucket.exists("draft").unwrap());

    batch::set_many(&bucket, &[("a".into(), b"1".into())]).unwrap();
    assert_eq!(atomics::increment(&bucket, "a", -4).unwrap(), -3);
    let values = batch::get_many(&bucket, &["a".into(), "c".into()]).unwrap();
    assert_eq!(values, [("a".into(), Some(b"-3".into())), ("c".into(), None)]);
    batch::delete_many(&bucket, &["a".into()]).unwrap();

    let cas = atomics::Cas::new(&bucket, "draft2").unwrap();
    assert_eq!(cas.current().unwrap(), None);
    bucket.set("draft2", b"concurrent").unwrap();
    let Err(atomics::CasError::CasFailed(retry)) = atomics::swap(cas, b"lost") else { panic!("expected a conflict") };
    assert_eq!(retry.current().unwrap().unwrap(), b"concurrent");
    atomics::swap(retry, b"value").unwrap();
    assert_eq!(bucket.list_keys(None).unwrap().keys, ["draft2"]);
}

fn check_spin_v1() {
    let store = v1::open("default").unwrap();
    assert_eq!(v1::get(store, "draft2").unwrap(), b"value");
    v1::delete(store, "draft2").unwrap();
    assert!(!v1::exists(store, "draft2").unwrap());
    assert!(matches!(v1::get(store, "draft2"), Err(v1::Error::NoSuchKey)));
    v1::set(store, "v1", b"value").unwrap();
    assert_eq!(v1::get_keys(store).unwrap(), ["v1"]);

    v1::close(store);
    for handle in [store, u32::MAX] {
        assert!(matches!(v1::get(handle, "v1"), Err(v1::Error::InvalidStore)));
    }
    assert!(matches!((0..1000).find_map(|_| v1::open("default").err()), Some(v1::Error::StoreTableFull)));
}

fn check_spin_v2() {
    let store = v2::Store::open("default").unwrap();
    assert_eq!(store.get("v1").unwrap().unwrap(), b"value");
    store.delete("v1").unwrap();
    assert!(!store.exists("v1").unwrap());
    store.set("v2", b"value").unwrap();
    assert_eq!(store.get_keys().unwrap(), ["v2"]);
}

async fn check_spin_v3() {
    let store = spin_sdk::key_value::Store::open_default().await.unwrap();
    assert_eq!(store.get("v2").await.unwrap().unwrap(), b"value");
    store.delete("v2").await.unwrap();
    assert!(!store.exists("v2").await.unwrap());
    assert!(store.get_keys().await.collect().await.unwrap().is_empty());

    for key in ["c", "a", "b"] {
        store.set(key, b"value").await.unwrap();
    }
    assert_eq!(store.get_keys().await.collect().await.unwrap(), ["a", "b", "c"]);
}
