//! Stops admitting Pods while the runtime reports a shortage, or while memory is close to the hard eviction threshold.
//!
//! The Node reports the shortage as [`CONDITION`]. The node lifecycle controller turns that into a taint, so that the
//! scheduler does not send a replacement for each rejected Pod.

use std::{sync::Arc, time::Duration};

use cri::{capacity, v1};
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::PodExt;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tonic::{Request, Status};

use super::{Capacity, RuntimeLink};
use crate::{context::Context, eviction, pod::admission::AdmissionRejection};

/// The Node condition.
pub const CONDITION: &str = "OutOfCapacity";
/// Pods that arrive within this time share one measurement of memory.
const MEASUREMENT_TTL: Duration = Duration::from_millis(100);
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The current shortages, each as the rejection that it causes.
#[derive(Debug, Default)]
pub struct Shortages {
    runtime: Option<AdmissionRejection>,
    memory: Option<AdmissionRejection>,
}

/// The node's limits other than its allocatable resources.
pub struct NodeLimits {
    /// The available memory, in bytes, below which Pods are rejected.
    memory_min: u64,
    measured_at: Mutex<Option<Instant>>,
    shortages: watch::Sender<Shortages>,
}

impl NodeLimits {
    /// Starts without a shortage.
    pub fn new(capacity: &Capacity) -> Self {
        let [eviction_threshold, _] = capacity.reserved;
        let headroom = (capacity.memory / 32).clamp(16 << 20, 256 << 20);
        let memory_min = eviction_threshold.saturating_add(headroom);
        Self { memory_min, measured_at: Mutex::new(None), shortages: watch::Sender::default() }
    }

    /// Returns the shortage that the Node reports.
    pub fn shortage(&self) -> Option<AdmissionRejection> {
        let shortages = self.shortages.borrow();
        shortages.memory.as_ref().or(shortages.runtime.as_ref()).cloned()
    }

    /// Returns a channel that changes with [`Self::shortage`].
    pub fn subscribe(&self) -> watch::Receiver<Shortages> {
        self.shortages.subscribe()
    }

    /// Checks whether `pod` may start. Critical Pods, and those that were admitted before a restart, always may.
    ///
    /// # Errors
    /// Returns the shortage.
    pub fn check(&self, pod: &Pod) -> Result<(), AdmissionRejection> {
        if pod.is_critical() || pod.status.as_ref().is_some_and(|status| status.start_time.is_some()) {
            return Ok(());
        }

        self.measure_memory();
        let needs_ip = pod.pod_spec().is_none_or(|spec| spec.host_network != Some(true));
        self.shortage().filter(|shortage| needs_ip || shortage.reason != capacity::OUT_OF_POD_IPS).map_or(Ok(()), Err)
    }

    /// Keeps the shortages current until the task is cancelled. It has a timer only during one.
    pub async fn follow(context: Arc<Context>, link: watch::Receiver<RuntimeLink>) {
        tokio::join!(context.limits.follow_runtime(&context.cri, link), context.limits.follow_memory());
    }

    async fn follow_runtime(&self, cri: &cri::Clients, mut link: watch::Receiver<RuntimeLink>) {
        while link.wait_for(|link| link.up).await.is_ok() {
            let result = self.long_poll(cri).await;
            self.set(|shortages| &mut shortages.runtime, None);

            tokio::select! {
                _ = link.changed() => {}
                () = tokio::time::sleep(RECHECK_INTERVAL), if result.is_err() => {}
            }
        }
    }

    /// Returns `Ok` if the runtime does not have the condition.
    async fn long_poll(&self, cri: &cri::Clients) -> Result<(), Status> {
        let mut request = Request::new(v1::StatusRequest::default());
        loop {
            let conditions =
                cri.runtime.clone().status(request).await?.into_inner().status.unwrap_or_default().conditions;
            let Some(condition) = conditions.into_iter().find(|it| it.r#type == capacity::CONDITION) else {
                return Ok(());
            };

            let reason = condition.reason.parse().map_err(|_| Status::internal("the reason is not ASCII"))?;
            request = Request::new(v1::StatusRequest::default());
            request.metadata_mut().insert(capacity::WAIT_WHILE_REASON, reason);

            let rejection = AdmissionRejection { reason: condition.reason.into(), message: condition.message };
            self.set(|shortages| &mut shortages.runtime, (!condition.status).then_some(rejection));
        }
    }

    async fn follow_memory(&self) {
        let mut shortages = self.subscribe();
        while shortages.wait_for(|shortages| shortages.memory.is_some()).await.is_ok() {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            self.measure_memory();
        }
    }

    fn measure_memory(&self) {
        let mut measured_at = self.measured_at.lock();
        if measured_at.is_some_and(|at| at.elapsed() < MEASUREMENT_TTL) {
            return;
        }
        *measured_at = Some(Instant::now());

        let is_low = eviction::memory().is_some_and(|memory| memory.available.unsigned_abs() < self.memory_min);
        let rejection = is_low.then(|| AdmissionRejection {
            reason: "OutOfMemory".into(),
            message: format!(
                "the node has less than {}Mi of memory available; remove Pods, add memory or lower --eviction-hard",
                self.memory_min >> 20
            ),
        });
        self.set(|shortages| &mut shortages.memory, rejection);
    }

    fn set(&self, field: fn(&mut Shortages) -> &mut Option<AdmissionRejection>, new: Option<AdmissionRejection>) {
        self.shortages.send_if_modified(|shortages| std::mem::replace(field(shortages), new.clone()) != new);
    }
}
