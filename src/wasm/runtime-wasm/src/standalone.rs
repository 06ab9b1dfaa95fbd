//! The configuration of a runtime without a node, for tests and profiling. Its process is not confined.

use std::{
    io,
    net::Ipv4Addr,
    num::NonZeroU32,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use component_base::{OsEntropy, SystemClock};
use cri::log::LocalStorage;
use disk_quota::{LocalInspector, NodeDisks};
use images::Program;
use runtime_ipc::{node_memory, restricted::DirectConnector};

use crate::{
    Config, ContainerSpec, Entrypoint, HttpOptions, Limits, NetworkNamespace, PodInfo, PoolSize, linking::NewLinker,
    supervisor::Unconfined,
};

/// Returns the configuration of a runtime in `dir`. No agent listens there, so cluster-backed capabilities fail.
///
/// # Errors
/// Fails if the node's memory cannot be measured.
pub fn config(dir: &Path, pool: PoolSize, new_linker: NewLinker) -> io::Result<Config> {
    Ok(Config {
        clock: Arc::new(SystemClock),
        entropy: Arc::new(OsEntropy),
        pool,
        runtime_dir: dir.to_owned(),
        agent: DirectConnector::shared(dir),
        disks: NodeDisks::new(Default::default(), Vec::new()),
        node_memory: Arc::new(node_memory::Source::open()?),
        new_linker,
        on_thread_park: || {},
    })
}

/// Returns a container on loopback, without limits, for the compiled component at `code`. It logs to `dir/log`.
pub fn spec(dir: &Path, code: PathBuf) -> ContainerSpec {
    ContainerSpec {
        id: "container".to_owned(),
        name: "container".to_owned(),
        pod: PodInfo {
            name: "pod".to_owned(),
            workload: "pod".to_owned(),
            revision: String::new(),
            is_unique: false,
            namespace: "default".to_owned(),
            annotations: Default::default(),
            ip: Ipv4Addr::LOCALHOST.into(),
            ipv6: None,
            network_namespace: NetworkNamespace::Node,
            dns: Default::default(),
        },
        entrypoint: Entrypoint::Program(Program::Component(code)),
        modules: Default::default(),
        image_files: None,
        assets: None,
        dir: dir.join("container"),
        args: vec!["guest".to_owned()],
        env: Vec::new(),
        service_env: Default::default(),
        working_dir: String::new(),
        devices: Vec::new(),
        mounts: Vec::new(),
        termination_message_path: String::new(),
        durable_root: None,
        read_only_root: false,
        limits: Limits::default(),
        size_limits: Vec::new(),
        disk_inspector: Arc::new(LocalInspector),
        http: HttpOptions {
            port: 0,
            requests_per_instance: NonZeroU32::MIN,
            concurrent_requests_per_instance: NonZeroU32::MIN,
            request_timeout: None,
            handler_timeout: None,
            disconnect_grace: Duration::from_secs(1),
            local_calls: false,
            trusts_forwarded_proto: None,
        },
        log: Some(Arc::new(LocalStorage { path: dir.join("log"), limits: None, clock: Arc::new(SystemClock) })),
        log_limits: None,
        supervisor: Unconfined::shared(),
        deferred: Arc::default(),
        stdin: false,
        stdin_once: false,
        tty: false,
    }
}
