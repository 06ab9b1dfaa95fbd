//! Keys of the default key-value store and of a named one.

use spin_sdk::key_value::Store;

use crate::Result;

const STORES: [&str; 2] = ["default", "sessions"];

pub async fn write(location: &str, value: &str) -> Result<()> {
    let (store, key) = location.split_once('/').ok_or("expected STORE/NAME")?;
    Ok(Store::open(store).await?.set(key, value).await?)
}

pub async fn dump() -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for name in STORES {
        let store = Store::open(name).await?;
        for key in store.get_keys().await.collect().await? {
            let value = store.get(&key).await?.ok_or("a listed key is missing")?;
            lines.push(format!("keys/{name}/{key}={}", String::from_utf8(value)?));
        }
    }
    Ok(lines)
}
