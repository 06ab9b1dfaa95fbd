//! Resumes the HTTP containers of an earlier runtime or a crashed worker, and leaves them to the next runtime.
//!
//! Such a container has no state in memory that must outlive a request, so it keeps its ID and the kubelet sees no restart.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
    vec,
};

use component_base::blocking;
use futures::future::join_all;
use images::{ResolvedImage, WasmImage};
use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};
use tonic::Status;

use super::{
    CompactContainer, Container, Lifecycle, Pods, Sandbox, containers::running, create::WasmInputs, image_status_error,
};
use crate::{
    deferred_files,
    records::{ContainerRecord, RecoveredContainer},
    sealed_configs::ServiceEnvCache,
    supervisor::WasmContainer,
    workload::Workload,
};

/// The limit on compiling images for a new engine, during which CRI is not served. The kubelet restarts the remaining containers.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(8);
/// The limit on creating and starting one container, so that a worker cannot keep the runtime from serving CRI.
const RESUME_TIMEOUT: Duration = Duration::from_secs(15);
/// Keeps the runtime and the workers busy at the same time.
const CONCURRENT_RESUMES: usize = 16;

/// A container that is to be resumed.
enum Interrupted {
    /// By the exit of the previous runtime. It is not in the table yet.
    Runtime(Arc<Sandbox>, RecoveredContainer),
    /// By the crash of the worker of this handle.
    Worker(Arc<WasmContainer>, ContainerRecord),
}

/// The containers that are still to be resumed, and the lookups that they share.
struct Backlog {
    containers: Mutex<vec::IntoIter<Interrupted>>,
    images: HashMap<String, Result<WasmImage, Status>>,
    service_envs: ServiceEnvCache,
}

impl Backlog {
    fn next(&self) -> Option<Interrupted> {
        self.containers.lock().next()
    }
}

impl Pods {
    /// Starts the containers that recovery has found resumable. Those that fail are marked as exited.
    pub async fn resume_containers(self: &Arc<Self>) {
        let recovered = std::mem::take(&mut *self.resumable.lock());
        let containers = recovered.into_iter().map(|(sandbox, recovered)| Interrupted::Runtime(sandbox, recovered));
        let containers = containers.collect();

        let listeners = self.datapath.kernel().map(|kernel| &kernel.shared_listeners);
        let pause = listeners.map(|listeners| listeners.stage());
        let backlog = self.resume_all(containers).await;
        for connection in listeners.map(|listeners| listeners.commit()).unwrap_or_default() {
            if let Ok(address) = connection.local_addr() {
                // Its container has stopped if this fails.
                let _ = self.serve_connection(address, connection).await;
            }
        }
        drop(pause);
        self.workers.offer_listeners();

        self.sealed_configs.prune(&backlog.service_envs);
        self.resumed.cancel();
    }

    /// Moves running containers to new workers. Those that fail are marked as exited.
    pub(super) async fn resume_after_crash(self: &Arc<Self>, lost: Vec<Arc<WasmContainer>>) {
        let ids: HashSet<String> = lost.iter().map(|wasm| wasm.record.id.to_string()).collect();
        let pods = self.clone();
        let mut sealed_configs =
            blocking::run(move || pods.records.sealed_configs(&ids)).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to read the configs of a crashed worker's containers");
                HashMap::new()
            });

        let mut containers = Vec::with_capacity(lost.len());
        for wasm in lost {
            // All else comes from memory, because a rootless worker can write to the journal.
            let sealed_config = sealed_configs.remove(&*wasm.record.id).unwrap_or_default();
            let status = wasm.record.status();
            let record = ContainerRecord {
                id: status.id,
                image_id: status.image_id,
                labels: status.labels,
                annotations: status.annotations,
                mounts: status.mounts,
                sealed_config,
                ..ContainerRecord::default()
            };
            containers.push(Interrupted::Worker(wasm, record));
        }
        self.resume_all(containers).await;
    }

    async fn resume_all(self: &Arc<Self>, containers: Vec<Interrupted>) -> Arc<Backlog> {
        let deadline = Instant::now() + COMPILE_TIMEOUT;
        let mut images = HashMap::new();
        for container in &containers {
            let (Interrupted::Runtime(_, RecoveredContainer { record, .. }) | Interrupted::Worker(_, record)) =
                container;
            if !images.contains_key(&record.image_id) {
                images.insert(record.image_id.clone(), self.wasm_image(&record.image_id, deadline).await);
            }
        }

        let task_count = containers.len().min(CONCURRENT_RESUMES);
        let containers = Mutex::new(containers.into_iter());
        let backlog = Arc::new(Backlog { containers, images, service_envs: ServiceEnvCache::default() });
        let tasks: JoinSet<()> = (0..task_count).map(|_| self.clone().resume_backlog(backlog.clone())).collect();
        tasks.join_all().await;
        backlog
    }

    async fn resume_backlog(self: Arc<Self>, backlog: Arc<Backlog>) {
        while let Some(container) = backlog.next() {
            match container {
                Interrupted::Runtime(sandbox, recovered) => self.resume_recovered(&sandbox, recovered, &backlog).await,
                Interrupted::Worker(lost, record) => self.resume_lost(lost, record, &backlog).await,
            }
        }
    }

    async fn resume_recovered(
        self: &Arc<Self>,
        sandbox: &Arc<Sandbox>,
        recovered: RecoveredContainer,
        backlog: &Backlog,
    ) {
        let compact = Arc::new(CompactContainer::new(recovered.record.clone()));
        let state = match self.resume(sandbox, &recovered.record, compact, backlog).await {
            Some(wasm) => {
                Lifecycle::Running { workload: Arc::new(Workload::Wasm(wasm)), started_at: recovered.started_at }
            }
            None => self.mark_lost(&recovered, None),
        };
        self.insert_recovered(sandbox, recovered.record, state);
    }

    async fn resume_lost(self: &Arc<Self>, lost: Arc<WasmContainer>, mut record: ContainerRecord, backlog: &Backlog) {
        let Some(container) = self.container_of(&lost) else { return };
        let starting = container.starting.lock().await;
        if !lost.is_stopping() && self.container_of(&lost).is_some() {
            record.resources = container.resources.lock().clone();
            if let Some(wasm) = self.resume(&container.sandbox, &record, container.record.clone(), backlog).await
                && replace_handle(&container, &lost, &wasm)
            {
                self.catch_up_with_worker(&wasm);
            }
        }

        // This records an exit unless the handle has been replaced.
        self.clone().finish_wasm(lost).await;
        drop(starting);
    }

    async fn resume(
        &self,
        sandbox: &Sandbox,
        record: &ContainerRecord,
        compact: Arc<CompactContainer>,
        backlog: &Backlog,
    ) -> Option<Arc<WasmContainer>> {
        let resume = async {
            let opened = self.sealed_configs.open(record, &sandbox.record.metadata.namespace, &backlog.service_envs);
            let (mut config, service_env) =
                opened.ok_or_else(|| Status::data_loss("its config is missing or damaged"))?;
            let image = backlog.images[&record.image_id].clone()?;

            let deferred = deferred_files::take(&mut config, sandbox.uid(), false)?;
            let network = self.network_for(sandbox, false).await?;
            let inputs = WasmInputs { record: compact, config, image, service_env, deferred, network };
            let start = async {
                let wasm = self.create_wasm(sandbox, inputs).await?;
                wasm.start(true).await?;
                Ok::<_, Status>(wasm)
            };
            timeout(RESUME_TIMEOUT, start).await.map_err(|_| Status::deadline_exceeded("it did not start in time"))?
        };

        let resumed = resume.await;
        if let Err(status) = &resumed {
            tracing::warn!(container = record.id, error = status.message(), "failed to resume container");
        }
        resumed.ok()
    }

    async fn wasm_image(&self, id: &str, deadline: Instant) -> Result<WasmImage, Status> {
        match timeout_at(deadline, self.images.resolve(id)).await {
            Ok(Ok(ResolvedImage::Wasm(image))) => Ok(image),
            Ok(Ok(ResolvedImage::Linux(_))) => Err(Status::failed_precondition("its image is not WebAssembly")),
            Ok(Err(error)) => Err(image_status_error(error)),
            Err(_) => Err(Status::deadline_exceeded("its image is still being compiled")),
        }
    }

    /// Stops the Wasm commands, and releases everything but the HTTP containers to the next runtime. Operations in flight get
    /// `grace` to finish. Returns the HTTP containers, which still serve.
    pub async fn release(&self, grace: Duration) -> Vec<Arc<Workload>> {
        let containers: Vec<_> = self.table.lock().containers.values().cloned().collect();
        let workloads = containers.iter().filter_map(|container| Some((container, running(container).ok()?)));
        let wasm = workloads.filter(|(_, workload)| !workload.outlives_runtime());
        let (servers, commands): (Vec<_>, Vec<_>) = wasm.partition(|(_, workload)| workload.is_resumable());
        join_all(commands.iter().map(|(container, _)| self.terminate(container, grace))).await;

        self.tasks.close();
        if timeout(grace, self.tasks.wait()).await.is_err() {
            tracing::warn!("container operations were still in flight at the handover");
        }
        self.linux.detach();
        self.records.close();

        let host_ports: Vec<_> =
            self.all_sandboxes().iter().flat_map(|it| std::mem::take(&mut *it.host_ports.lock())).collect();
        for listener in host_ports {
            listener.abort();
            let _cancelled = listener.await;
        }
        servers.into_iter().map(|(_, workload)| workload).collect()
    }
}

/// Returns `false` if the container has been stopped meanwhile.
fn replace_handle(container: &Container, lost: &WasmContainer, successor: &Arc<WasmContainer>) -> bool {
    let mut state = container.state.lock();
    let Lifecycle::Running { workload, .. } = &mut *state else { return false };
    if lost.is_stopping() {
        return false;
    }

    lost.pass_port_to(successor);
    *workload = Arc::new(Workload::Wasm(successor.clone()));
    // The new worker counts from zero.
    *container.cpu_samples.lock() = None;
    true
}
