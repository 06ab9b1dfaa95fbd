//! A WASI 0.3 command that calls every version of the config, key-value, logging and blobstore interfaces.
//!
//! The first argument selects a scenario, which prints what it observes or panics on an unexpected result. Spin's 3.0.0
//! interfaces are called through its SDK.

mod blobstore;
mod config;
mod keyvalue;
mod logging;

use spin_sdk::wasip3;

struct Probe;

wasip3::cli::command::export!(Probe);

impl wasip3::exports::cli::run::Guest for Probe {
    async fn run() -> Result<(), ()> {
        let args: Vec<String> = std::env::args().skip(1).collect();
        match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["config", key] => config::print(key).await,
            ["watch-config", key] => config::watch(key),
            ["key-value"] => keyvalue::check().await,
            ["increment"] => keyvalue::increment(),
            ["log", message] => logging::log(message),
            ["blobstore"] => blobstore::check(),
            _ => panic!("unknown scenario {args:?}"),
        }
        Ok(())
    }
}
