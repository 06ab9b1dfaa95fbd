//! Resumes the HTTP containers of an earlier runtime, and leaves them to the next one.
//!
//! Such a container has no state in memory that must outlive a request, so it keeps its ID and the kubelet sees no restart.

use std::{collections::HashMap, path::PathBuf, sync::Arc, time::Duration};

use futures::future::join_all;
use images::{ResolvedImage, WasmImage};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use super::{Lifecycle, Pods, Sandbox, containers::running, image_status_error};
use crate::{deferred_files, records::ContainerRecord, sealed_configs::ServiceEnvCache, workload::Workload};

/// The limit on compiling images for a new engine, during which CRI is not served. The kubelet restarts the remaining containers.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(8);

/// The lookups that containers share.
struct Cache {
    images: HashMap<String, Result<WasmImage, Status>>,
    service_envs: ServiceEnvCache,
    deadline: Instant,
}

impl Pods {
    /// Starts the containers that recovery has found resumable. Those that fail are marked as exited.
    pub async fn resume_containers(self: &Arc<Self>) {
        let resumable = std::mem::take(&mut *self.resumable.lock());
        let mut cache =
            Cache { images: HashMap::new(), service_envs: HashMap::new(), deadline: Instant::now() + COMPILE_TIMEOUT };
        let resume_all = async {
            for (sandbox, recovered) in resumable {
                let started_at = recovered.started_at;
                let state = match self.resume(&sandbox, &recovered.record, &mut cache).await {
                    Ok(workload) => Lifecycle::Running { workload: Arc::new(workload), started_at },
                    Err(status) => {
                        tracing::warn!(
                            container = recovered.record.id,
                            error = status.message(),
                            "failed to resume container"
                        );
                        self.mark_lost(&recovered, None)
                    }
                };
                self.insert_recovered(&sandbox, recovered.record, state);
            }
        };

        match self.datapath.kernel() {
            Some(kernel) => kernel.shared_namespace.resuming(resume_all).await,
            None => resume_all.await,
        }
        self.sealed_configs.prune(&cache.service_envs);
        self.resumed.cancel();
    }

    async fn resume(&self, sandbox: &Sandbox, record: &ContainerRecord, cache: &mut Cache) -> Result<Workload, Status> {
        let opened = self.sealed_configs.open(record, &sandbox.record.metadata.namespace, &mut cache.service_envs);
        let (mut config, service_env) = opened.ok_or_else(|| Status::data_loss("its config is damaged"))?;
        if !cache.images.contains_key(&record.image_id) {
            cache.images.insert(record.image_id.clone(), self.wasm_image(&record.image_id, cache.deadline).await);
        }
        let image = cache.images[&record.image_id].clone()?;

        let deferred = deferred_files::take(&mut config, sandbox.uid(), false)?;
        let network = self.network_for(sandbox, false).await?;
        let log_path = Some(&record.log_path).filter(|path| !path.is_empty()).map(PathBuf::from);
        let workload =
            self.create_wasm(sandbox, &record.id, (config, service_env, deferred), image, network, log_path)?;
        workload.start().await?;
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
        let (servers, commands): (Vec<_>, Vec<_>) = wasm.partition(|(_, workload)| workload.http_address().is_some());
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
