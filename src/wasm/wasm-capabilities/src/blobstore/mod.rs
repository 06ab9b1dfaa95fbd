//! `wasi:blobstore` and `wasmcloud:blobstore` in a replicated database, on a directory or in S3.

mod backend;
mod bucket;
mod database;
mod directory;
mod files;
mod incoming;
mod names;
mod outgoing;
#[cfg(test)]
mod tests;
mod wasi;
mod wasmcloud;

use std::{io, sync::Arc};

use pod_annotations::{
    BLOBSTORE,
    placement::{BLOBS_LABEL, Placement},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wasmtime::component::Linker;

use self::{
    backend::Backend,
    bindings::{wasi::blobstore as wit, wasmcloud::blobstore as async_wit},
    bucket::{BucketBackend, PodTransport},
    database::DatabaseBackend,
    directory::DirectoryBackend,
    files::Files,
    names::FILE_NAME_BYTES_MAX,
};
use crate::{
    CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host,
    charge::{Charge, ChargeError},
    data_dir::DataDir,
    sqlite::{self, InternalDatabase},
};

mod bindings {
    wasmtime::component::bindgen!({
        path: "wit/blobstore",
        world: "imports",
        imports: { default: async | trappable },
        with: {
            "wasi:io/streams": wasmtime_wasi::p2::bindings::io::streams,
            "wasi:blobstore/types.incoming-value": crate::blobstore::incoming::IncomingValue,
            "wasi:blobstore/types.outgoing-value": crate::blobstore::outgoing::OutgoingValue,
            "wasi:blobstore/container.container": crate::blobstore::names::Name,
            "wasi:blobstore/container.stream-object-names": crate::blobstore::wasi::ObjectNames,
            "wasmcloud:blobstore/container.container": crate::blobstore::names::Name,
        },
    });
}

/// The unit in which streams read and write.
const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum number of objects that a component reads or writes at once. Each holds file descriptors of the runtime.
const TRANSFERS_MAX: usize = 256;

/// A failed operation. The guest receives the message.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("invalid name: expected 1 to {FILE_NAME_BYTES_MAX} bytes, counting each '/' and '%' as three")]
    InvalidName,
    #[error("container {0:?} does not exist")]
    NoSuchContainer(String),
    #[error("container {0:?} already exists")]
    ContainerExists(String),
    #[error("object {0:?} does not exist")]
    NoSuchObject(String),
    #[error("the object was replaced or deleted during the read")]
    Replaced,
    #[error("invalid range: start {first} is after end {last}")]
    InvalidRange { first: u64, last: u64 },
    #[error("the outgoing value was already written to an object")]
    AlreadyWritten,
    #[error("the outgoing value for object {0:?} was dropped without finish")]
    NotFinished(String),
    #[error("the limit of {TRANSFERS_MAX} open objects is reached")]
    TooManyTransfers,
    #[error(transparent)]
    Memory(#[from] ChargeError),
    #[error("failed to access the blobstore's directory: {0}")]
    Io(#[from] io::Error),
    #[error("failed to access the blobstore's database: {0}")]
    Database(#[from] sqlite::Error),
    #[error(transparent)]
    S3(#[from] s3::Error),
}

impl From<rustix::io::Errno> for Error {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}

impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.to_string()
    }
}

/// The blobstore capability of one component.
#[derive(Clone)]
pub(crate) struct Blobstore {
    host: Arc<dyn Host>,
    backend: Arc<dyn Backend>,
    /// Holds the uploads of every backend until they are committed.
    files: Arc<Files>,
    transfers: Arc<Semaphore>,
}

/// Accounts for an open object and its chunk buffer.
struct Transfer {
    _permit: OwnedSemaphorePermit,
    buffer: Charge,
}

impl Capability for Blobstore {
    const INTERFACES: &[&str] = &[
        "wasi:blobstore/blobstore@0.2.0-draft",
        "wasi:blobstore/container@0.2.0-draft",
        "wasi:blobstore/types@0.2.0-draft",
        "wasmcloud:blobstore/blobstore@0.1.0",
        "wasmcloud:blobstore/container@0.1.0",
        "wasmcloud:blobstore/types@0.1.0",
    ];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        // The world's own function would also define `wasi:io`.
        wit::types::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)?;
        wit::container::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)?;
        wit::blobstore::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)?;
        async_wit::types::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)?;
        async_wit::container::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)?;
        async_wit::blobstore::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        let placement = Placement::parse(context.annotations.get(BLOBSTORE.key).map(String::as_str));
        let location = if let Placement::Other(value) = placement { s3::Location::parse_if_url(value) } else { None };
        let dir = match placement {
            Placement::Other(path) if location.is_none() => DataDir::on_volume(context, BLOBSTORE.key, path)?,
            _ => DataDir::scratch(context, "blobstore"),
        };
        let files = Arc::new(Files::new(dir, host.clone()));

        let backend: Arc<dyn Backend> = match (placement, location) {
            (Placement::Replicated(app), _) => {
                let database = InternalDatabase::replicated(context, host, BLOBSTORE.key, app, BLOBS_LABEL)?;
                Arc::new(DatabaseBackend { database, host: host.clone() })
            }
            (_, Some(location)) => {
                let config = location
                    .and_then(|location| s3::Config::new(location, |name| context.env_var(name).map(str::to_owned)))
                    .map_err(|error| ConfigError::annotation(BLOBSTORE.key, error))?;
                Arc::new(BucketBackend {
                    client: s3::Client::new(config, PodTransport(host.clone())),
                    host: host.clone(),
                })
            }
            (_, None) => Arc::new(DirectoryBackend(files.clone())),
        };
        Ok(Self { host: host.clone(), backend, files, transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)) })
    }
}

impl Blobstore {
    fn start_transfer(&self) -> Result<Transfer, Error> {
        let _permit = self.transfers.clone().try_acquire_owned().map_err(|_| Error::TooManyTransfers)?;
        Ok(Transfer { _permit, buffer: Charge::of(&self.host, CHUNK_BYTES)? })
    }
}
