//! The targets of exec, attach and port-forward streams.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use cri::v1;
use cri_streaming::{StreamingRuntime, Streams};
use futures::{FutureExt, future::BoxFuture};
use tokio::net::{TcpSocket, TcpStream};
use tonic::Status;

use super::{Pods, containers::running, network::NetworkMode};

impl Pods {
    /// Checks that a container can be attached to or exec'd into.
    ///
    /// # Errors
    /// Fails if the container is not running.
    pub fn check_streams(&self, id: &str) -> Result<(), Status> {
        running(&*self.container(id)?).map(drop)
    }

    /// Checks that a sandbox can be port-forwarded to.
    ///
    /// # Errors
    /// Fails if the sandbox does not exist or is stopped.
    pub fn check_ports(&self, sandbox_id: &str) -> Result<(), Status> {
        let sandbox = self.sandbox(sandbox_id)?;
        if sandbox.is_ready() {
            Ok(())
        } else {
            Err(Status::failed_precondition(format!("sandbox {} is stopped", sandbox.id())))
        }
    }

    /// Connects to `port` on the Pod's `localhost`.
    async fn connect(&self, sandbox_id: &str, port: u16) -> io::Result<TcpStream> {
        let sandbox = self.sandbox(sandbox_id).map_err(io::Error::other)?;
        let namespace = match &*sandbox.network.lock().await {
            NetworkMode::Namespace(network) => Some(network.clone()),
            NetworkMode::Shared | NetworkMode::Undecided => None,
        };

        let localhost = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port);
        match (namespace, sandbox.record.ip) {
            // A socket stays in the network namespace in which it was created.
            (Some(network), _) => network.enter(TcpSocket::new_v4)??.connect(localhost).await,
            (None, IpAddr::V4(Ipv4Addr::UNSPECIFIED)) => TcpStream::connect(localhost).await,
            // A Wasm guest's `localhost` is mapped to its Pod IP.
            (None, address) => TcpStream::connect(cni::dial_address(SocketAddr::new(address, port))).await,
        }
    }
}

impl StreamingRuntime for Pods {
    fn exec(self: Arc<Self>, request: v1::ExecRequest, streams: Streams) -> BoxFuture<'static, Result<i32, String>> {
        async move {
            let workload = self
                .container(&request.container_id)
                .and_then(|container| running(&container))
                .map_err(status_message)?;
            workload.exec_streaming(request.cmd, request.tty, streams).await.map_err(status_message)
        }
        .boxed()
    }

    fn attach(self: Arc<Self>, request: v1::AttachRequest, streams: Streams) -> BoxFuture<'static, Result<(), String>> {
        async move {
            let workload = self
                .container(&request.container_id)
                .and_then(|container| running(&container))
                .map_err(status_message)?;
            workload.attach(streams).await.map_err(status_message)
        }
        .boxed()
    }

    fn dial(self: Arc<Self>, sandbox_id: String, port: u16) -> BoxFuture<'static, io::Result<TcpStream>> {
        async move { self.connect(&sandbox_id, port).await }.boxed()
    }
}

fn status_message(status: Status) -> String {
    status.message().to_owned()
}
