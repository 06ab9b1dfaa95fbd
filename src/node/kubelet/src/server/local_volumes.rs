//! The routes with which the control plane deletes, backs up and restores local volumes.
//!
//! | Route below `/localVolumes` | Effect |
//! |---|---|
//! | `GET` | Lists the paths of the volumes that have data |
//! | `DELETE /NAME` | Deletes a volume |
//! | `POST /NAME/archive?id=` | Streams its framed archive. Monitoring roles, which may `get`, cannot read it |
//! | `POST /NAME/upload?id=&offset=` | Appends to an archive, or returns 409 if the volume has data |
//! | `POST /NAME/restore?id=&offset=` | Unpacks the archive that ends at `offset` |
//! | `POST /NAME/upload-replacement?id=&offset=` | Like `upload`, also if the volume has data |
//! | `POST /NAME/replace?id=&offset=` | Like `restore`, but replaces the data unless a Pod uses it |

use std::{
    io::{self, BufWriter, ErrorKind},
    os::fd::OwnedFd,
    sync::Arc,
};

use axum::{
    Json, Router,
    body::{Body, Bytes},
    extract::{Path, Query, State},
    http::StatusCode,
    response::IntoResponse,
    routing::{delete, get, post},
};
use component_base::errors::error_chain;
use component_helpers::local_volumes::PATH;
use fs_utils::confined_dir::proc_fd_path;
use kubelet_volumes::{LocalVolume, RemoveError};
use serde::Deserialize;
use tokio::{runtime::Handle, task::spawn_blocking};
use tokio_util::io::{ReaderStream, SyncIoBridge};
use volume_archive::{FrameWriter, Scratch};

use super::handlers::{Api, ApiState};

const BUFFER_BYTES: usize = 256 << 10;

type Result<T> = std::result::Result<T, (StatusCode, String)>;

#[derive(Deserialize)]
struct Parameters {
    /// The ID directory under which the volume was provisioned.
    id: String,
    #[serde(default)]
    offset: u64,
}

pub(super) fn routes() -> Router<Arc<Api>> {
    Router::new()
        .route(PATH, get(list))
        .route(&format!("{PATH}/{{name}}"), delete(remove))
        .route(&format!("{PATH}/{{name}}/archive"), post(archive))
        .route(&format!("{PATH}/{{name}}/upload"), post(upload))
        .route(&format!("{PATH}/{{name}}/restore"), post(restore))
        .route(&format!("{PATH}/{{name}}/upload-replacement"), post(upload_replacement))
        .route(&format!("{PATH}/{{name}}/replace"), post(replace))
}

async fn list(State(api): ApiState) -> Result<impl IntoResponse> {
    blocking(move || api.context.volumes.local.list()).await.map(Json)
}

async fn remove(State(api): ApiState, Path(name): Path<String>) -> Result<()> {
    api.context.volumes.local.remove(&name).await.map_err(|error| match error {
        RemoveError::Name(_) => (StatusCode::BAD_REQUEST, error.to_string()),
        RemoveError::Disk(..) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    })
}

async fn archive(State(api): ApiState, Path(name): Path<String>, Query(query): Query<Parameters>) -> Result<Body> {
    let volume = find(&api, &query.id, &name)?;
    let data = blocking(move || Ok(volume.data())).await?;
    let data = data.ok_or((StatusCode::NOT_FOUND, "the node has no data of the volume".to_owned()))?;

    // The blocks of a mounted filesystem are not consistent, so its files are archived instead.
    let mounted = api.context.volumes.mounts.open_mounted_image(&name).await;
    let mounted = mounted.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?.map(OwnedFd::from);

    let config = &api.context.config;
    let scratch = Scratch { dir: config.volumes_dir.clone(), budget: config.options.eviction.disk_budget() };
    let (writer, reader) = tokio::io::duplex(BUFFER_BYTES);
    let mut frames = FrameWriter(SyncIoBridge::new(writer));
    spawn_blocking(move || {
        let root = mounted.as_ref().map_or(data, proc_fd_path);
        let outcome = volume_archive::pack(&root, &scratch, BufWriter::with_capacity(BUFFER_BYTES, &mut frames));
        // This fails only if the client has disconnected.
        let _ = frames.finish(outcome);
    });
    Ok(Body::from_stream(ReaderStream::with_capacity(reader, BUFFER_BYTES)))
}

async fn upload(
    State(api): ApiState,
    Path(name): Path<String>,
    Query(query): Query<Parameters>,
    bytes: Bytes,
) -> Result<()> {
    let volume = find(&api, &query.id, &name)?;
    blocking(move || volume.upload(query.offset, &bytes, api.context.config.options.eviction.disk_budget())).await
}

async fn restore(State(api): ApiState, Path(name): Path<String>, Query(query): Query<Parameters>) -> Result<()> {
    let volume = find(&api, &query.id, &name)?;
    blocking(move || volume.restore(query.offset)).await
}

async fn upload_replacement(
    State(api): ApiState,
    Path(name): Path<String>,
    Query(query): Query<Parameters>,
    bytes: Bytes,
) -> Result<()> {
    let volume = find(&api, &query.id, &name)?;
    blocking(move || volume.upload_replacement(query.offset, &bytes, api.context.config.options.eviction.disk_budget()))
        .await
}

async fn replace(State(api): ApiState, Path(name): Path<String>, Query(query): Query<Parameters>) -> Result<()> {
    let volume = find(&api, &query.id, &name)?;
    let is_in_use = move |dir: &std::path::Path| {
        let mounted = Handle::current().block_on(api.context.volumes.mounts.open_mounted_image(&name));
        Ok(mounted.map_err(io::Error::other)?.is_some() || api.context.volumes.is_directory_in_use(dir))
    };
    blocking(move || volume.replace(query.offset, is_in_use)).await
}

fn find(api: &Api, id: &str, name: &str) -> Result<LocalVolume> {
    let invalid = || (StatusCode::BAD_REQUEST, format!("invalid volume name {name:?} or ID {id:?}"));
    api.context.volumes.local.get(id, name).ok_or_else(invalid)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    component_base::blocking::run(work).await.map_err(|error| {
        let is_conflict = error.kind() == ErrorKind::AlreadyExists;
        (if is_conflict { StatusCode::CONFLICT } else { StatusCode::INTERNAL_SERVER_ERROR }, error_chain(&error))
    })
}
