//! Applies the exits and health reports of Wasm containers, and the crashes of their workers. A container has no task of its own.

use std::sync::Arc;

use component_base::tasks::supervised;
use cri::v1::ContainerEventType as Event;

use super::{Container, Lifecycle, Pods};
use crate::supervisor::{Observer, Pause, WasmContainer};

impl Observer for Pods {
    fn container_changed(self: Arc<Self>, wasm: &Arc<WasmContainer>) {
        // Shutdown itself stops the Wasm containers. For one that is starting, `catch_up_with_worker` follows.
        let Some(container) = self.container_of(wasm).filter(|_| !self.shutdown.is_cancelled()) else { return };
        if !matches!(*container.state.lock(), Lifecycle::Running { .. }) {
            return;
        }

        if wasm.has_exited() {
            self.tasks.spawn(supervised("container-exit", self.clone().finish_wasm(wasm.clone())));
        } else {
            self.publish(container.id(), &container.sandbox, Event::ContainerStartedEvent);
        }
    }

    fn worker_crashed(self: Arc<Self>, containers: Vec<Arc<WasmContainer>>, pause: Option<Pause>) {
        let pods = self.clone();
        self.tasks.spawn(supervised("worker-recovery", async move {
            pods.shutdown.run_until_cancelled(pods.recover_from_crash(containers)).await;
            drop(pause);
            pods.workers.offer_listeners();
        }));
    }

    fn load_changed(&self) {
        self.check_capacity();
    }
}

impl Pods {
    /// Applies what has happened to a container before its state became running.
    pub(super) fn catch_up_with_worker(self: &Arc<Self>, wasm: &Arc<WasmContainer>) {
        if wasm.crash().is_some() {
            self.clone().worker_crashed(vec![wasm.clone()], None);
        } else if wasm.has_exited() || wasm.health().is_some() {
            self.clone().container_changed(wasm);
        }
    }

    /// Returns the container whose current handle is `wasm`.
    pub(super) fn container_of(&self, wasm: &Arc<WasmContainer>) -> Option<Arc<Container>> {
        let container = self.table.lock().containers.get(&wasm.record.id).cloned()?;
        let is_current = container.state.lock().wasm().is_some_and(|current| Arc::ptr_eq(current, wasm));
        is_current.then_some(container)
    }

    /// Records the exit of a container that has exited or has lost its worker.
    pub(super) async fn finish_wasm(self: Arc<Self>, wasm: Arc<WasmContainer>) {
        let exit = wasm.finish().await;
        if let Some(container) = self.container_of(&wasm) {
            self.record_exit(&container, exit, |state| matches!(state, Lifecycle::Running { .. }));
        }
    }

    /// Treats the containers of a crashed worker as a new runtime treats those of a crashed one.
    async fn recover_from_crash(self: &Arc<Self>, containers: Vec<Arc<WasmContainer>>) {
        let mut resumable = Vec::new();
        let mut backoff = None;
        for wasm in containers {
            let Some(container) = self.container_of(&wasm) else { continue };
            // A start that was in flight has failed by the time that this lock is free.
            let _starting = container.starting.lock().await;
            let is_created = matches!(*container.state.lock(), Lifecycle::Created(_));
            let resume_after = wasm.crash().and_then(|crash| crash.resume_after);

            if is_created {
                // The kubelet creates it again, and counts no restart.
                wasm.finish().await;
                if let Err(status) = self.delete(&container) {
                    tracing::warn!(error = status.message(), "failed to remove a container that was never started");
                }
            } else if resume_after.is_some() && wasm.is_resumable() && !wasm.is_stopping() && !wasm.has_exited() {
                backoff = resume_after;
                resumable.push(wasm);
            } else {
                self.clone().finish_wasm(wasm).await;
            }
        }

        if let Some(backoff) = backoff {
            tokio::time::sleep(backoff).await;
            self.resume_after_crash(resumable).await;
        }
    }
}
