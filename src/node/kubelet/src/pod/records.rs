//! The state of a Pod's containers that neither the runtime nor the API server has. A kubelet restart loses it.

use k8s_openapi::api::core::v1::ResourceRequirements;

use super::observed_pod::{ContainerId, ObservedContainer};
use crate::{
    backoff::{KeyedBackoff, Retry},
    status::{Waiting, WaitingReason},
};

/// The state of one container of the Pod spec, across its restarts.
#[derive(Default)]
pub struct ContainerRecord {
    name: String,
    /// The image reference for the next start. Each start consumes it, so that the pull policy applies again.
    pub image: Option<String>,
    /// The failure that the status reports.
    pub waiting: Option<Waiting>,
    /// Delays the next pull or start after one has failed.
    pub retry: Retry,
    /// Delays restarts after exits. It is keyed by the spec's hash, so a new image starts without a delay.
    pub restarts: KeyedBackoff<String>,
    /// Whether it was stopped for a restart, which overrides its restart policy, and has not started again yet.
    pub is_restarting: bool,
    /// Whether a runtime crash has interrupted a start since the last one that succeeded.
    pub was_interrupted: bool,
    /// The resources of the running instance, including limits inherited from the Pod.
    pub applied: Option<ResourceRequirements>,
    /// The instances that were alive before this kubelet started.
    pub adopted: Vec<ContainerId>,
    /// The instances that were removed before they ran. The exit events that this causes are ignored.
    pub abandoned: Vec<ContainerId>,
}

impl ContainerRecord {
    /// Stores a pulled image, which ends any image error.
    pub fn image_pulled(&mut self, reference: String) {
        if self.is_waiting_for(WaitingReason::is_image_error) {
            self.waiting = None;
            self.retry = Retry::default();
        }
        self.image = Some(reference);
    }

    fn is_waiting_for(&self, matches: impl Fn(WaitingReason) -> bool) -> bool {
        self.waiting.as_ref().is_some_and(|waiting| matches(waiting.reason))
    }
}

/// The records of a Pod. It has few containers, so a list is smaller and no slower than a map.
#[derive(Default)]
pub struct ContainerRecords(Vec<ContainerRecord>);

impl ContainerRecords {
    /// Returns `None` if nothing has been recorded for the named container.
    pub fn get(&self, name: &str) -> Option<&ContainerRecord> {
        self.0.iter().find(|record| record.name == name)
    }

    /// Returns the named container's record, creating it if necessary.
    pub fn entry(&mut self, name: &str) -> &mut ContainerRecord {
        let index = self.0.iter().position(|record| record.name == name).unwrap_or(self.0.len());
        if index == self.0.len() {
            self.0.reserve_exact(1);
            self.0.push(ContainerRecord { name: name.to_owned(), ..ContainerRecord::default() });
        }
        &mut self.0[index]
    }

    pub fn is_restarting(&self, name: &str) -> bool {
        self.get(name).is_some_and(|record| record.is_restarting)
    }

    pub fn any_restarting(&self) -> bool {
        self.0.iter().any(|record| record.is_restarting)
    }

    pub fn is_adopted(&self, instance: &ObservedContainer) -> bool {
        self.get(&instance.name).is_some_and(|record| record.adopted.contains(&instance.id))
    }

    pub fn is_abandoned(&self, instance: &ObservedContainer) -> bool {
        self.get(&instance.name).is_some_and(|record| record.abandoned.contains(&instance.id))
    }

    /// Ends the backoff of the containers that lack a usable image, because an import may have provided it.
    pub fn images_imported(&mut self) {
        self.retry_now(|record| record.is_waiting_for(WaitingReason::is_image_error));
    }

    /// Ends the backoff of the containers that failed on a missing ConfigMap or Secret, which may exist now.
    pub fn objects_read(&mut self) {
        self.retry_now(|record| record.is_waiting_for(|reason| reason == WaitingReason::CreateContainerConfigError));
    }

    /// Retries the starts that failed only because the runtime was down. Those count no failure.
    pub fn runtime_reconnected(&mut self) {
        self.retry_now(|record| record.retry.failures == 0);
    }

    /// Clears all waiting reasons, because no container will start again.
    pub fn pod_stopped(&mut self) {
        for record in &mut self.0 {
            record.waiting = None;
        }
    }

    fn retry_now(&mut self, matches: impl Fn(&ContainerRecord) -> bool) {
        for record in self.0.iter_mut().filter(|record| matches(record)) {
            record.retry = Retry::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::backoff::RESTART_BACKOFF;

    impl ContainerRecords {
        pub(crate) fn restarting(names: &[&str]) -> Self {
            let mut records = Self::default();
            for name in names {
                records.entry(name).is_restarting = true;
            }
            records
        }
    }

    fn backing_off(reason: WaitingReason) -> ContainerRecords {
        let mut records = ContainerRecords::default();
        let record = records.entry("c");
        record.waiting = Some(Waiting { reason, message: String::new() });
        record.retry.fail(&RESTART_BACKOFF);
        records
    }

    fn is_due(records: &mut ContainerRecords) -> bool {
        records.entry("c").retry.pending().is_none()
    }

    #[test]
    fn import_ends_the_backoff_of_image_errors_only() {
        for (reason, expected) in [
            (WaitingReason::SignatureValidationFailed, true),
            (WaitingReason::ErrImageNeverPull, true),
            (WaitingReason::ImagePullBackOff, true),
            (WaitingReason::RunContainerError, false),
        ] {
            let mut records = backing_off(reason);
            records.images_imported();
            assert_eq!(is_due(&mut records), expected, "{reason:?}");
        }
    }

    #[test]
    fn pulled_image_clears_image_errors_only() {
        for (reason, is_cleared) in
            [(WaitingReason::SignatureValidationFailed, true), (WaitingReason::CrashLoopBackOff, false)]
        {
            let mut records = backing_off(reason);
            records.entry("c").image_pulled("sha256:00".to_owned());
            assert_eq!(records.entry("c").waiting.is_none(), is_cleared, "{reason:?}");
        }
    }

    #[test]
    fn reconnect_retries_only_the_starts_that_an_outage_failed() {
        let mut records = backing_off(WaitingReason::RunContainerError);
        records.runtime_reconnected();
        assert!(!is_due(&mut records));

        records.entry("c").retry = Retry::after(Duration::from_secs(3_600));
        records.runtime_reconnected();
        assert!(is_due(&mut records));
    }
}
