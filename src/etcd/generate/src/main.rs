//! Generates `src/pb/etcdserverpb.rs` from `proto/rpc.proto`:
//! `cargo run --manifest-path src/etcd/generate/Cargo.toml`.
//!
//! `bytes` fields become `Bytes`, so that values are not copied on their way from the store to the socket.

use std::path::Path;

fn main() -> std::io::Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    tonic_prost_build::configure()
        .bytes(".")
        .out_dir(root.join("src/pb"))
        .compile_protos(&[root.join("proto/rpc.proto")], &[root.join("proto")])
}
