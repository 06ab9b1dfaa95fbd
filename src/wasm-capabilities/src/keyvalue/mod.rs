//! Key-value stores: `wasi:keyvalue` and Spin's `key-value`.

mod backend;
mod cluster;
