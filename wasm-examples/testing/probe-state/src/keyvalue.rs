//! Numbered key-value writes, and reads that check them. The number determines the key and the value.

use std::collections::BTreeMap;

use crate::{
    Result, payload,
    wasi::keyvalue::{batch, store},
};

/// Writes cycle through this many keys. Concurrent ones thus have different keys, and a backend cannot merge them.
const KEYS: u32 = 50_000;
const VALUE_BYTES: usize = 100;
const BATCH_KEYS: usize = 1000;

/// Performs `count` writes from number `first`, one at a time.
pub fn set(first: u32, count: u32) -> Result<()> {
    let bucket = store::open("default")?;
    for number in first..first + count {
        bucket.set(&key(number), &payload(number, VALUE_BYTES))?;
    }
    Ok(())
}

/// Performs `count` writes from number `first`, in one batch.
pub fn set_many(first: u32, count: u32) -> Result<()> {
    let entries: Vec<_> = (first..first + count).map(|number| (key(number), payload(number, VALUE_BYTES))).collect();
    Ok(batch::set_many(&store::open("default")?, &entries)?)
}

/// Reads the key of write `number` `count` times. That must be the key's last write.
pub fn get(number: u32, count: u32) -> Result<()> {
    get_all((0..count).map(|_| number))
}

/// Reads the keys of `count` writes from number `first`. Each must be its key's last write.
pub fn get_each(first: u32, count: u32) -> Result<()> {
    get_all(first..first + count)
}

fn get_all(numbers: impl Iterator<Item = u32>) -> Result<()> {
    let bucket = store::open("default")?;
    for number in numbers {
        let key = key(number);
        if bucket.get(&key)? != Some(payload(number, VALUE_BYTES)) {
            return Err(format!("key {key} does not have the value of write {number}").into());
        }
    }
    Ok(())
}

/// Checks that each key has the value of its last write, after `total` writes.
pub fn check(total: u32) -> Result<()> {
    let bucket = store::open("default")?;
    let last_writes: Vec<u32> = (total.saturating_sub(KEYS)..total).collect();
    for numbers in last_writes.chunks(BATCH_KEYS) {
        let keys: Vec<String> = numbers.iter().copied().map(key).collect();
        let mut values: BTreeMap<_, _> = batch::get_many(&bucket, &keys)?.into_iter().collect();
        for (key, &number) in keys.iter().zip(numbers) {
            if values.remove(key).flatten() != Some(payload(number, VALUE_BYTES)) {
                return Err(format!("key {key} does not have the value of write {number}").into());
            }
        }
    }
    Ok(())
}

fn key(number: u32) -> String {
    (number % KEYS).to_string()
}
