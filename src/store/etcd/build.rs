//! Generates the messages and services of `proto/rpc.proto`. Requires `protoc`.

/// Makes the file a source of this script. `rerun-if-changed` compares modification times, and so would rebuild the
/// crate in every fresh clone.
const _: &str = include_str!("proto/rpc.proto");

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-env-changed=PROTOC");
    // With `Bytes` fields, values are not copied on their way from the store to the socket.
    tonic_prost_build::configure().bytes(".").compile_protos(&["proto/rpc.proto"], &["proto"])
}
