//! OCI digests, manifests and platforms, and the client of the distribution API.
//!
//! Nodes, builds, fleets, upgrades and the cluster registry share these types. A [`Client`] sends its requests through a tower
//! service, which supplies the connection and the credentials.

#![forbid(unsafe_code)]

pub mod channel;
mod client;
mod digest;
mod manifest;
pub mod media_type;
mod payload;
pub mod platform;

pub use oci_spec::image::{
    ANNOTATION_BASE_IMAGE_DIGEST, ANNOTATION_BASE_IMAGE_NAME, ANNOTATION_CREATED, ANNOTATION_REF_NAME,
};

pub use self::{
    client::{CONNECT_TIMEOUT, Client, Download, Error, ErrorResponse, Repository, read_response},
    digest::{Algorithm, Digest, Hasher, InvalidDigest},
    manifest::{Descriptor, Document, INDEX_DEPTH_MAX, MANIFEST_BYTES_MAX, Manifest},
    payload::{Content, Payload},
    platform::Platform,
};
