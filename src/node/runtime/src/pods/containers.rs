//! The container lifecycle: start, stop and remove.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use component_base::tasks::supervised;
use cri::{
    start_events::StartEvent,
    v1::{self, ContainerEventType as Event},
};
use images::Store;
use tonic::Status;

use super::{Container, Lifecycle, Pods, Sandbox};
use crate::{
    records::{EXIT_KILLED, ExitRecord},
    workload::{Workload, linux_status},
};

/// The exit code that other runtimes report for a container that failed to start.
const EXIT_NOT_STARTED: i32 = 128;

impl Pods {
    /// Starts a container. Resolves once it is running.
    ///
    /// # Errors
    /// Fails if the container was started before, its port is in use, its command cannot run, or the node is at
    /// capacity.
    pub async fn start_container(self: &Arc<Self>, id: &str) -> Result<Vec<StartEvent>, Status> {
        self.check_serving()?;
        let container = self.container(id)?;
        let pods = self.clone();
        self.run_detached(async move { pods.start(container).await }).await
    }

    async fn start(self: &Arc<Self>, container: Arc<Container>) -> Result<Vec<StartEvent>, Status> {
        let starting = container.starting.lock().await;
        let sandbox = &container.sandbox;
        let id = container.id();
        let workload = match &*container.state.lock() {
            Lifecycle::Created(workload) => workload.clone(),
            other => {
                let message = format!("failed to set starting state for container {id:?}: {}", other.state_error());
                return Err(Status::failed_precondition(message));
            }
        };

        if !sandbox.is_ready() {
            return Err(Status::failed_precondition(format!("sandbox {} is stopped", sandbox.id())));
        }

        if sandbox.is_new.load(Ordering::Relaxed) {
            self.admit_new_pod()?;
        }

        let started_at = self.now();
        // Record the start first, so that after a crash the container is known to have run.
        self.records.mark_started(id, started_at).map_err(failed)?;

        let events = workload.start().await.inspect_err(|error| {
            if matches!(*workload, Workload::Linux(_)) {
                // As in other runtimes, the container is now exited and its status has the reason.
                let code = EXIT_NOT_STARTED;
                let reason = "StartError".to_owned();
                let exit = ExitRecord { code, reason, message: error.message().to_owned(), at: self.now() };
                self.record_exit(&container, exit, |state| matches!(state, Lifecycle::Created(_)));
            } else {
                self.records.unmark_started(id);
            }
        })?;

        *container.state.lock() = Lifecycle::Running { workload: workload.clone(), started_at };
        sandbox.is_new.store(false, Ordering::Relaxed);
        drop(starting);
        self.accept_handoffs(&container, &workload);

        self.publish(container.id(), &container.sandbox, Event::ContainerStartedEvent);
        self.watch_exit(container, &workload);
        self.check_capacity();
        Ok(events)
    }

    /// Lets the service proxy pass connections to a running container.
    pub(super) fn accept_handoffs(&self, container: &Arc<Container>, workload: &Workload) {
        for address in workload.http_addresses() {
            self.table.lock().serving.insert(address, container.clone());
        }
    }

    /// Arranges for the exit of a running container to be recorded.
    pub(super) fn watch_exit(self: &Arc<Self>, container: Arc<Container>, workload: &Workload) {
        let mut exited = match workload {
            Workload::Linux(linux) => linux.exited(),
            Workload::Wasm(wasm) => return self.catch_up_with_worker(wasm),
        };

        // The task does not keep the workload alive. The container holds it until it exits.
        let exit = async move { exited.wait_for(Option::is_some).await.ok()?.clone() };
        let pods = self.clone();
        self.tasks.spawn(supervised("container-exit", async move {
            // Linux containers keep running after a shutdown.
            if let Some(Some(exit)) = pods.shutdown.run_until_cancelled(exit).await {
                pods.record_exit(&container, exit.into(), |state| matches!(state, Lifecycle::Running { .. }));
            }
        }));
    }

    /// Stops a container, killing it after `grace`. Succeeds if it has exited or does not exist.
    ///
    /// # Errors
    /// Fails only if the stop task panics.
    pub async fn stop_container(self: &Arc<Self>, id: &str, grace: Duration) -> Result<(), Status> {
        let Ok(container) = self.container(id) else { return Ok(()) };
        let pods = self.clone();
        let stop_task = async move {
            pods.terminate(&container, grace).await;
            Ok(())
        };
        self.run_detached(stop_task).await
    }

    /// Runs `work` in its own task, so that it completes even if the request is cancelled.
    pub(super) async fn run_detached<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let outcome = self.tasks.spawn(work).await;
        outcome.unwrap_or_else(|error| Err(Status::internal(error.to_string())))
    }

    /// Kills all containers of a sandbox.
    pub(super) async fn kill_containers_in(&self, sandbox: &Arc<Sandbox>) {
        let containers = self.containers_in(sandbox);
        futures::future::join_all(containers.iter().map(|container| self.terminate(container, Duration::ZERO))).await;
    }

    /// Stops, within `grace`, the containers that cannot outlive the runtime. Called at shutdown.
    pub async fn stop_for_shutdown(&self, grace: Duration) {
        let running: Vec<_> = self.table.lock().containers.values().cloned().collect();
        let must_stop = |container: &&Arc<Container>| match &*container.state.lock() {
            Lifecycle::Running { workload, .. } => self.end_containers || !workload.outlives_runtime(),
            Lifecycle::Created(_) | Lifecycle::Exited { .. } => false,
        };
        futures::future::join_all(running.iter().filter(must_stop).map(|container| self.terminate(container, grace)))
            .await;
        if self.end_containers {
            let sandboxes = self.all_sandboxes();
            futures::future::join_all(sandboxes.iter().map(|sandbox| self.shut_down_linux_pod(sandbox))).await;
        }

        self.tasks.close();
        self.tasks.wait().await;
    }

    pub(super) async fn terminate(&self, container: &Arc<Container>, grace: Duration) {
        let starting = container.starting.lock().await;
        let is_created = matches!(&*container.state.lock(), Lifecycle::Created(_));
        if is_created {
            let exit = ExitRecord {
                code: EXIT_KILLED,
                reason: "Error".to_owned(),
                message: "stopped before it was started".to_owned(),
                at: self.now(),
            };
            if self.record_exit(container, exit, |state| matches!(state, Lifecycle::Created(_))) {
                return;
            }
        }

        drop(starting);
        let Ok(workload) = running(container) else { return };
        let exit = workload.stop(grace).await;
        drop(workload);
        if let Some(exit) = exit {
            self.record_exit(container, exit, |state| matches!(state, Lifecycle::Running { .. }));
        }
    }

    /// Records a container's exit if its state matches `expected`. Only the first caller succeeds.
    pub(super) fn record_exit(
        &self,
        container: &Arc<Container>,
        exit: ExitRecord,
        expected: fn(&Lifecycle) -> bool,
    ) -> bool {
        let workload = {
            let mut state = container.state.lock();
            if !expected(&state) {
                return false;
            }
            let (started_at, workload) = match &*state {
                // Clients expect a start time wherever there is a finish time.
                Lifecycle::Created(workload) => (exit.at, workload.clone()),
                Lifecycle::Running { workload, started_at } => (*started_at, workload.clone()),
                Lifecycle::Exited { .. } => return false,
            };
            self.records.mark_exited(container.id(), &exit);
            *state = Lifecycle::Exited { started_at, exit };
            workload
        };

        for address in workload.http_addresses() {
            let mut table = self.table.lock();
            // Another container may already be serving this address.
            if table.serving.get(&address).is_some_and(|serving| serving.id() == container.id()) {
                table.serving.remove(&address);
            }
        }

        if workload.outlives_runtime() {
            // The writable layer stays until the container is removed, but the overlay is no longer needed.
            let dir = self.records.container_dir(container.sandbox.id(), container.id());
            self.tasks.spawn_blocking(move || {
                if let Err(error) = Store::unmount_root(&dir) {
                    tracing::warn!(%error, "failed to unmount container root; retrying when it is removed");
                }
            });
        }

        self.publish(container.id(), &container.sandbox, Event::ContainerStoppedEvent);
        true
    }

    /// Removes a container, killing it first if it is running. Succeeds if it does not exist.
    ///
    /// # Errors
    /// Fails if its files cannot be removed.
    pub async fn remove_container(self: &Arc<Self>, id: &str) -> Result<(), Status> {
        let Ok(container) = self.container(id) else { return Ok(()) };
        let pods = self.clone();
        self.run_detached(async move { pods.remove(&container).await }).await
    }

    pub(super) async fn remove(&self, container: &Arc<Container>) -> Result<(), Status> {
        self.terminate(container, Duration::ZERO).await;
        self.delete(container)
    }

    /// Removes a container that does not run.
    pub(super) fn delete(&self, container: &Container) -> Result<(), Status> {
        self.records.remove_container(container.sandbox.id(), container.id()).map_err(failed)?;
        self.table.lock().remove_container(container);
        self.publish(container.id(), &container.sandbox, Event::ContainerDeletedEvent);
        Ok(())
    }

    /// Reopens a container's log file after rotation.
    ///
    /// # Errors
    /// Fails if the container is not running or the file cannot be opened.
    pub async fn reopen_log(&self, id: &str) -> Result<(), Status> {
        let container = self.container(id)?;
        running(&container)?.reopen_log(&container.record.status().log_path).await
    }

    /// Runs a command in a container until it exits or `limit` expires.
    ///
    /// # Errors
    /// Fails if the container is not running, or the command cannot be executed or times out.
    pub async fn exec(
        &self,
        id: &str,
        command: Vec<String>,
        limit: Option<Duration>,
    ) -> Result<runtime_oci::Output, Status> {
        running(&*self.container(id)?)?.exec(command, limit).await
    }

    /// Updates a container's resources. Zero fields are left unchanged.
    ///
    /// Given a sandbox ID, this updates the Pod-level limits of its Linux containers. Newer CRI versions have
    /// `UpdatePodSandboxResources` for that.
    ///
    /// # Errors
    /// Fails if the container has exited or a limit is unsupported.
    pub async fn update_resources(&self, id: &str, changes: v1::LinuxContainerResources) -> Result<(), Status> {
        let container = match (self.container(id), self.sandbox(id)) {
            (Err(_), Ok(sandbox)) => return self.linux_pod(&sandbox).update(&changes).map_err(linux_status),
            (container, _) => container?,
        };
        let _resizing = container.starting.lock().await;
        let workload = match &*container.state.lock() {
            Lifecycle::Created(workload) | Lifecycle::Running { workload, .. } => workload.clone(),
            Lifecycle::Exited { .. } => return Err(Status::failed_precondition(format!("container {id} has exited"))),
        };

        let current = container.resources.lock().clone();
        let merged = merge(current.unwrap_or_default(), changes.clone());
        workload.update(&merged, &changes).await?;
        self.records.mark_resized(container.id(), &merged);
        *container.resources.lock() = Some(merged);
        Ok(())
    }

    pub(super) fn containers_in(&self, sandbox: &Sandbox) -> Vec<Arc<Container>> {
        self.table.lock().pods.get(sandbox.id()).map(|pod| pod.containers.clone()).unwrap_or_default()
    }
}

/// Returns the workload of a running container.
pub(super) fn running(container: &Container) -> Result<Arc<Workload>, Status> {
    match &*container.state.lock() {
        Lifecycle::Running { workload, .. } => Ok(workload.clone()),
        other => Err(Status::failed_precondition(other.state_error())),
    }
}

fn merge(old: v1::LinuxContainerResources, new: v1::LinuxContainerResources) -> v1::LinuxContainerResources {
    let pick = |old: i64, new: i64| if new == 0 { old } else { new };
    v1::LinuxContainerResources {
        cpu_period: pick(old.cpu_period, new.cpu_period),
        cpu_quota: pick(old.cpu_quota, new.cpu_quota),
        cpu_shares: pick(old.cpu_shares, new.cpu_shares),
        memory_limit_in_bytes: pick(old.memory_limit_in_bytes, new.memory_limit_in_bytes),
        oom_score_adj: pick(old.oom_score_adj, new.oom_score_adj),
        ..old
    }
}

/// Converts a system error to an `Internal` status.
pub(super) fn failed(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}
