//! The runtime's handlers for the calls of [`runtime_ipc::protocol`].

use std::{path::Path, sync::Arc};

use futures::future::BoxFuture;
use images::{ImageError, Store};
use net_utils::unix::SocketError;
use runtime_ipc::{
    handoff, probe,
    protocol::{Fault, FaultCode, ImportImages, ImportedImage, ImportedImages, Ping},
    rpc::{self, Peer, Server},
    written_files::WrittenFiles,
};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;
use tonic::Code;

use crate::{
    pods::{Pods, image_status_error},
    workload::HandoffRejection,
};

/// Limits the descriptors that connections hold while the containers are resumed. The proxy copies further ones.
const WAITING_HANDOFFS_MAX: usize = 256;

/// Binds the socket that belongs to `cri_socket`, and returns the future that serves it. `imports` tracks the imports in flight.
pub fn bind(cri_socket: &Path, pods: &Arc<Pods>, imports: TaskTracker) -> Result<BoxFuture<'static, ()>, SocketError> {
    let (server, serving) = Server::bind(Peer::Runtime, &rpc::runtime_socket(cri_socket))?;

    let store = pods.images.clone();
    server.handle(move |request| imports.track_future(import(store.clone(), request)));

    let pinged = pods.clone();
    server.handle(move |_: Ping| {
        pinged.ping();
        std::future::ready(Ok(()))
    });

    let owner = pods.clone();
    server.handle(move |request: WrittenFiles| {
        let pods = owner.clone();
        async move { pods.written_files(request).await.map_err(|error| Fault::new(FaultCode::Failed, error)) }
    });

    let probed = pods.clone();
    probe::serve(&server, move |request| {
        let pods = probed.clone();
        async move {
            pods.resumed.cancelled().await;
            pods.probe(request).await
        }
    });

    let receiving = pods.clone();
    let waiting = Arc::new(Semaphore::new(WAITING_HANDOFFS_MAX));
    handoff::serve(&server, move |address, connection| {
        let pods = receiving.clone();
        let waiting = waiting.clone();
        async move {
            if !pods.resumed.is_cancelled() {
                let _permit = waiting.try_acquire().map_err(|_| HandoffRejection::NoComponent(address))?;
                pods.resumed.cancelled().await;
            }
            pods.serve_connection(address, connection.into()).await
        }
    });
    Ok(serving)
}

async fn import(store: Arc<Store>, request: ImportImages) -> Result<ImportedImages, Fault> {
    let file = Path::new(&request.path);
    let imported = match request.name {
        Some(name) => store.import(file, &name).await.map(|record| vec![(name, record.id)]),
        None => store.import_all(file).await,
    };

    let images = imported.map_err(fault)?.into_iter().map(|(name, id)| ImportedImage { name, id: id.to_string() });
    Ok(ImportedImages { images: images.collect() })
}

fn fault(error: ImageError) -> Fault {
    if matches!(error, ImageError::Signature { .. }) {
        return Fault::new(FaultCode::Invalid, error.to_string());
    }

    let status = image_status_error(error);
    let code = match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition | Code::DataLoss | Code::ResourceExhausted => {
            FaultCode::Invalid
        }
        _ => FaultCode::Failed,
    };
    Fault::new(code, status.message())
}
