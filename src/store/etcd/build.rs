//! Generates the messages and services of `proto/rpc.proto`. Requires `protoc`.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto/rpc.proto");
    // With `Bytes` fields, values are not copied on their way from the store to the socket.
    tonic_prost_build::configure().bytes(".").compile_protos(&["proto/rpc.proto"], &["proto"])
}
