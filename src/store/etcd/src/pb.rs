//! The protocol's messages and services.

#![allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated from proto/rpc.proto")]

tonic::include_proto!("etcdserverpb");
