//! An HTTP component with named imports of key-value stores. The request path selects a behaviour; see `run`.

use spin_sdk::{
    http::{IntoResponse, Request},
    http_service,
};

use self::wasmcloud::keyvalue::{
    atomics, batch,
    cas::{self, CasOptions, CasResult},
    types::{Error, SetOptions},
};

wit_bindgen::generate!({
    path: ["../../../src/wasm/wasm-capabilities/wit/keyvalue"],
    inline: "package test:stores; world stores {
        import team-a: wasi:keyvalue/store@0.2.0-draft;
        import team-b: wasi:keyvalue/store@0.2.0-draft2;
        import cache: wasmcloud:keyvalue/store@0.2.0;
        import wasmcloud:keyvalue/atomics@0.2.0;
        import wasmcloud:keyvalue/batch@0.2.0;
        import wasmcloud:keyvalue/cas@0.2.0;
    }",
    world: "test:stores/stores",
    generate_all,
});

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    let path: Vec<_> = request.uri().path().split('/').skip(1).collect();
    run(&path).await.unwrap_or_else(|error| format!("{error:?}"))
}

async fn run(path: &[&str]) -> Result<String, Error> {
    let text = |value: Option<Vec<u8>>| value.map_or("none".to_owned(), |value| String::from_utf8_lossy(&value).into());
    let cache = cache::open(String::new()).await?;
    Ok(match *path {
        ["teams", name] => {
            team_a::open(name).and_then(|store| store.set("team", b"a")).expect("write team-a");
            team_b::open(name).and_then(|store| store.set("team", b"b")).expect("write team-b");
            text(team_a::open(name).and_then(|store| store.get("team")).expect("read team-a"))
        }
        ["get", key] => text(cache.get(key.into()).await?),
        ["set", key, value] => format!("{:?}", cache.set(key.into(), value.into(), None).await?),
        ["create", key, value, ttl] => {
            let options = SetOptions { ttl_ms: ttl.parse().ok(), if_not_exists: true };
            format!("{:?}", cache.set(key.into(), value.into(), Some(options)).await?)
        }
        ["increment", key] => atomics::increment(&cache, key.into(), 1).await?.to_string(),
        ["version", key] => cas::current(&cache, key.into()).await?.map(|entry| entry.version).unwrap_or_default(),
        ["swap", key, value, version] => {
            let options = CasOptions { require_version: Some(version.into()), require_value: None };
            match cas::swap(&cache, key.into(), value.into(), options).await? {
                CasResult::Swapped => "swapped".to_owned(),
                CasResult::Stale(entry) => format!("stale: {}", text(entry.map(|entry| entry.value))),
            }
        }
        ["list", prefix] => {
            let keys = cache.list_keys(Some(prefix.into()), None).await?.keys;
            let entries = batch::get_many(&cache, keys).await?.into_iter().flatten();
            entries.map(|(key, value)| format!("{key}={} ", text(Some(value)))).collect()
        }
        _ => String::new(),
    })
}
