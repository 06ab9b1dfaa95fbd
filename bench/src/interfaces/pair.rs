//! The `probe-http` guest in a Pod and in `wasmtime serve`, with the same volume and behind the same network path.

use std::{fs, net::SocketAddr, path::Path};

use serde_json::json;

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::BenchError,
    load,
    peers::{self, HttpServer, Link, Placement, WasmtimeOptions},
};

pub const MOUNT_PATH: &str = "/data";
const APP: &str = "probe";
/// Enough that instantiation hardly counts.
const REQUESTS_PER_INSTANCE: u32 = 128;

/// Both servers. Dropping this stops the peer.
pub struct Pair {
    /// The Pod's cluster IP.
    pub pod: SocketAddr,
    pub peer: HttpServer,
    _link: Option<Link>,
}

impl Pair {
    /// Both guests have `volume` at [`MOUNT_PATH`].
    pub async fn start(arguments: &Arguments, cluster: &Cluster, volume: &Path) -> Result<Self, BenchError> {
        let volume = fs::canonicalize(volume).map_err(BenchError::file(volume))?;
        let guest = arguments.guest_named("probe-http");
        cluster.import(&guest, &arguments.crashing_image).await?;

        let workload = Workload::new(APP, &arguments.crashing_image, arguments.port)
            .reuse(REQUESTS_PER_INSTANCE)
            .service_links(false)
            .pod("volumes", json!([{"name": "data", "hostPath": {"path": volume}}]))
            .container("volumeMounts", json!([{"name": "data", "mountPath": MOUNT_PATH}]));
        let pod = cluster.deploy_with_cluster_ip(&workload).await?;
        // Until the Pod is Ready, a connection might be held and relayed by the node.
        cluster.ready(APP, 1).await?;
        load::until_ok(pod, "/").await?;

        let link = Link::if_kernel_datapath(arguments).await?;
        let mount = Some((volume.as_path(), MOUNT_PATH));
        let options = WasmtimeOptions { reuse: Some(REQUESTS_PER_INSTANCE), environment: &[], mount };
        let peer = peers::wasmtime_serve(arguments, &volume, &guest, options, Placement::new(link.as_ref())?).await?;

        cluster.processes.until_idle().await;
        Ok(Self { pod, peer, _link: link })
    }
}
