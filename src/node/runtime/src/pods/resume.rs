//! Resumes the HTTP containers of an earlier runtime, and leaves them to the next one.
//!
//! Such a container has no state in memory that must outlive a request, so it keeps its ID and the kubelet sees no restart.

use std::{collections::HashMap, path::PathBuf, sync::Arc, time::Duration, vec};

use futures::{FutureExt, future::join_all};
use images::{ResolvedImage, WasmImage};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    task::{JoinSet, coop::consume_budget},
    time::{Instant, timeout, timeout_at},
};
use tonic::Status;

use super::{Lifecycle, Pods, Sandbox, containers::running, image_status_error};
use crate::{
    deferred_files,
    records::{ContainerRecord, RecoveredContainer},
    sealed_configs::ServiceEnvCache,
    workload::Workload,
};

/// The limit on compiling images for a new engine, during which CRI is not served. The kubelet restarts the remaining containers.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(8);

/// The containers that are still to be resumed, and the lookups that they share.
struct Backlog {
    containers: Mutex<vec::IntoIter<(Arc<Sandbox>, RecoveredContainer)>>,
    images: HashMap<String, Result<WasmImage, Status>>,
    service_envs: ServiceEnvCache,
}

impl Backlog {
    fn next(&self) -> Option<(Arc<Sandbox>, RecoveredContainer)> {
        self.containers.lock().next()
    }
}

impl Pods {
    /// Starts the containers that recovery has found resumable, on all CPUs. Those that fail are marked as exited.
    pub async fn resume_containers(self: &Arc<Self>) {
        let containers = std::mem::take(&mut *self.resumable.lock());
        let deadline = Instant::now() + COMPILE_TIMEOUT;
        let mut images = HashMap::new();
        for (_, RecoveredContainer { record, .. }) in &containers {
            if !images.contains_key(&record.image_id) {
                images.insert(record.image_id.clone(), self.wasm_image(&record.image_id, deadline).await);
            }
        }

        let workers = Handle::current().metrics().num_workers().min(containers.len());
        let containers = Mutex::new(containers.into_iter());
        let backlog = Arc::new(Backlog { containers, images, service_envs: ServiceEnvCache::default() });
        let resume_all = async {
            let workers: JoinSet<()> = (0..workers).map(|_| self.clone().resume_backlog(backlog.clone())).collect();
            workers.join_all().await;
        };

        match self.datapath.kernel() {
            Some(kernel) => kernel.shared_namespace.resuming(resume_all).boxed().await,
            None => resume_all.await,
        }
        self.sealed_configs.prune(&backlog.service_envs);
        self.resumed.cancel();
    }

    async fn resume_backlog(self: Arc<Self>, backlog: Arc<Backlog>) {
        while let Some((sandbox, recovered)) = backlog.next() {
            let state = match self.resume(&sandbox, &recovered.record, &backlog).await {
                Ok(workload) => Lifecycle::Running { workload: Arc::new(workload), started_at: recovered.started_at },
                Err(status) => {
                    let error = status.message();
                    tracing::warn!(container = recovered.record.id, error, "failed to resume container");
                    self.mark_lost(&recovered, None)
                }
            };
            self.insert_recovered(&sandbox, recovered.record, state);
            consume_budget().await;
        }
    }

    async fn resume(&self, sandbox: &Sandbox, record: &ContainerRecord, backlog: &Backlog) -> Result<Workload, Status> {
        let opened = self.sealed_configs.open(record, &sandbox.record.metadata.namespace, &backlog.service_envs);
        let (mut config, service_env) = opened.ok_or_else(|| Status::data_loss("its config is damaged"))?;
        let image = backlog.images[&record.image_id].clone()?;

        let deferred = deferred_files::take(&mut config, sandbox.uid(), false)?;
        let network = self.network_for(sandbox, false).await?;
        let log_path = Some(&record.log_path).filter(|path| !path.is_empty()).map(PathBuf::from);
        let workload =
            self.create_wasm(sandbox, &record.id, (config, service_env, deferred), image, network, log_path)?;
        workload.resume()?;
        Ok(workload)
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
