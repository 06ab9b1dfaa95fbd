use std::{thread, time::Duration};

use self::wasi::{
    config0_2_0_draft::{runtime, store as draft},
    config0_2_0_draft_2024_09_27::store as dated_draft,
    config0_2_0_rc_1::store as rc1,
};

wit_bindgen::generate!({ path: "../../../src/wasm-capabilities/wit/config", generate_all });

/// Prints the key's value once per interface, or `-` if it is not defined.
pub async fn print(key: &str) {
    use fermyon::{spin::config as v1, spin2_0_0::variables as v2};
    use spin_sdk::variables as v3;

    let wasi = [
        (rc1::get(key).unwrap(), rc1::get_all().unwrap()),
        (dated_draft::get(key).unwrap(), dated_draft::get_all().unwrap()),
        (draft::get(key).unwrap(), draft::get_all().unwrap()),
        (runtime::get(key).unwrap(), runtime::get_all().unwrap()),
    ];
    let wasi = wasi.map(|(value, all)| {
        assert_eq!(all.into_iter().find(|(name, _)| name == key).map(|(_, value)| value), value);
        value
    });
    let spin = [
        v1::get_config(key).inspect_err(|error| assert!(matches!(error, v1::Error::Provider(_)))).ok(),
        v2::get(key).inspect_err(|error| assert!(matches!(error, v2::Error::Undefined(_)))).ok(),
        v3::get(key).await.inspect_err(|error| assert!(matches!(error, v3::Error::Undefined(_)))).ok(),
    ];

    let values: Vec<&str> = wasi.iter().chain(&spin).map(|value| value.as_deref().unwrap_or("-")).collect();
    println!("{}", values.join(" "));
}

/// Prints the key's value, and then the next value that it takes.
pub fn watch(key: &str) {
    let get = || rc1::get(key).unwrap().unwrap();
    let first = get();
    println!("{first}");
    while get() == first {
        thread::sleep(Duration::from_millis(5));
    }
    println!("{}", get());
}
