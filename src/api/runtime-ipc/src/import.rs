//! Imports files on the node into the runtime's image store, for `coracle image import` and the kubelet's archive directory.

use std::path::Path;

use crate::{
    protocol::{ImportImages, ImportedImage},
    rpc::{self, CallError, Peer},
};

/// Imports the absolute path `file` into the runtime that serves CRI at `cri_socket`. See [`ImportImages`] for `name`.
///
/// # Errors
/// A file that cannot be imported until it changes is a [`FaultCode::Invalid`](crate::protocol::FaultCode::Invalid). An archive may have
/// been imported in part.
pub async fn import_images(
    cri_socket: &Path,
    file: &Path,
    name: Option<&str>,
) -> Result<Vec<ImportedImage>, CallError> {
    let request = ImportImages { path: file.to_string_lossy().into_owned(), name: name.map(str::to_owned) };
    Ok(rpc::call(Peer::Runtime, &rpc::runtime_socket(cri_socket), &request).await?.images)
}
