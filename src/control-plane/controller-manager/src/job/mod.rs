//! The Job controller. Runs Pods until the required number of them succeed.

mod accounting;
mod backoff;
mod indexes;
mod plan;
mod pod;
mod policy;
mod workload;

use std::{collections::HashMap, sync::Arc, time::Duration};

use apimachinery::selectors::LabelSelector;
use component_base::SharedClock;
use futures::future::join_all;
use k8s_openapi::api::{
    batch::v1::{Job, JobStatus},
    core::v1::Pod,
};
use parking_lot::Mutex;
use pod_annotations::sqlite;
use serde_json::json;

use self::{
    backoff::BackoffRecord,
    plan::{JobState, PodChanges, PodsPlan},
};
use crate::{
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, controller_of,
        enqueue_controller_or_adopters, ignore_not_found, now, parse_selector, slow_start, spawn_workers,
    },
    pod_control, pods,
};

/// The controller's ServiceAccount name and event source.
const CONTROLLER: &str = "job-controller";
/// Number of Jobs reconciled concurrently.
const WORKERS: usize = 5;
/// Delay after a Pod update in a Job with several active Pods, to batch simultaneous updates.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// The batch delay when the update may finish the Job and so terminate its other Pods. kube-controller-manager always
/// waits this long.
const FINAL_BATCH_DELAY: Duration = Duration::from_secs(1);
/// The `spec.managedBy` value of this controller. Jobs with another value are ignored.
const MANAGER: &str = "kubernetes.io/job-controller";

#[derive(Debug, thiserror::Error)]
#[error("failed to remove the tracking finalizer from some Pods of Job {job}")]
struct FinalizersRemain {
    job: Key,
}

struct Controller {
    jobs: CachedApi<Job>,
    pods: CachedApi<Pod>,
    recorder: Recorder,
    queue: Queue<Key>,
    clock: SharedClock,
    failures: Mutex<HashMap<Key, BackoffRecord>>,
}

/// Starts the Job controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder(CONTROLLER);
    let jobs = context.informers.of::<Job>();
    let pods = context.informers.of::<Pod>();
    let queue = Queue::new(context.clock.clone());
    let orphans = Queue::new(context.clock.clone());
    let job_queue = queue.clone();
    let orphan_queue = orphans.clone();
    let pod_cache = pods.clone();
    jobs.on_change(move |change| {
        job_queue.add(Key::of(&**change.object()));
        if change.new.is_none() {
            let uid = change.object().metadata.uid.as_deref().unwrap_or_default();
            pod_cache
                .controlled_by(uid)
                .iter()
                .filter(|pod| pod::is_tracked(pod))
                .for_each(|pod| orphan_queue.add(Key::of(&**pod)));
        }
    });

    let job_queue = queue.clone();
    let orphan_queue = orphans.clone();
    let job_cache = jobs.clone();
    pods.on_change(move |change| {
        match batched_job(&job_cache, change) {
            Some((key, delay)) => job_queue.add_after(key, delay),
            None => enqueue_controller_or_adopters(&job_queue, &job_cache, change, selector),
        }
        if job_cache.is_synced() {
            enqueue_if_orphan(&orphan_queue, &job_cache, change);
        }
    });

    let controller = Arc::new(Controller {
        jobs: CachedApi::new(client.clone(), jobs, context.clock.clone()),
        pods: CachedApi::new(client, pods, context.clock.clone()),
        recorder,
        queue: queue.clone(),
        clock: context.clock.clone(),
        failures: Mutex::default(),
    });
    let orphan_controller = controller.clone();
    spawn_workers(context, CONTROLLER, WORKERS, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(key).await }
    });

    // Orphans cannot be detected before the Job cache has synced, so check all Pods once afterwards.
    let startup_controller = orphan_controller.clone();
    let informers = context.informers.clone();
    let startup_queue = orphans.clone();
    context.tasks.spawn(CONTROLLER, async move {
        informers.synced().await;
        for pod in startup_controller.pods.cache().list() {
            enqueue_if_orphan(&startup_queue, startup_controller.jobs.cache(), &Change { old: None, new: Some(pod) });
        }
    });

    spawn_workers(context, CONTROLLER, 1, &orphans, move |key| {
        let controller = orphan_controller.clone();
        async move { controller.release_orphan(&key).await }
    });
}

fn selector(job: &Job) -> Result<LabelSelector, SyncError> {
    parse_selector(job.spec.as_ref().and_then(|spec| spec.selector.as_ref()))
}

/// Returns the Job's key and a batch delay if the updated Pod is one of several active ones, so that simultaneous
/// updates are counted in one reconcile.
fn batched_job(jobs: &Informer<Job>, change: &Change<Pod>) -> Option<(Key, Duration)> {
    let old = change.old.as_ref()?;
    let new = change.new.as_ref()?;
    let owner = controller_of(&**new).filter(|owner| owner.kind == "Job")?;
    controller_of(&**old)?;
    let key = Key::new(new.metadata.namespace.as_deref().unwrap_or_default(), owner.name.as_str());
    let job = jobs.get(&key)?;
    let active = job.status.as_ref()?.active.unwrap_or_default();
    (active > 1).then(|| (key, batch_delay(&job, new)))
}

fn batch_delay(job: &Job, pod: &Pod) -> Duration {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let may_succeed_early = job.spec.as_ref().is_some_and(|spec| spec.success_policy.is_some());
    match phase {
        Some("Failed") => FINAL_BATCH_DELAY,
        Some("Succeeded") if may_succeed_early => FINAL_BATCH_DELAY,
        _ => BATCH_DELAY,
    }
}

/// Enqueues a Pod whose Job no longer exists. Its tracking finalizer would otherwise block its deletion forever.
fn enqueue_if_orphan(orphans: &Queue<Key>, jobs: &Informer<Job>, change: &Change<Pod>) {
    if let Some(pod) = change.new.as_ref().filter(|pod| is_orphan(jobs, pod)) {
        orphans.add(Key::of(&**pod));
    }
}

fn is_orphan(jobs: &Informer<Job>, pod: &Pod) -> bool {
    if !pod::is_tracked(pod) {
        return false;
    }
    let Some(owner) = controller_of(pod) else { return true };
    let key = Key::new(pod.metadata.namespace.as_deref().unwrap_or_default(), owner.name.as_str());
    owner.kind == "Job" && jobs.get(&key).is_none_or(|job| job.metadata.uid.as_ref() != Some(&owner.uid))
}

impl Controller {
    async fn sync(&self, key: Key) -> Result<Outcome, SyncError> {
        let Some(job) = self.jobs.cache().get(&key).filter(|job| !plan::is_finished(job)) else {
            self.failures.lock().remove(&key);
            return Ok(Outcome::Done);
        };
        let managed_by = job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref());
        if managed_by.is_some_and(|manager| manager != MANAGER) {
            return Ok(Outcome::Done);
        }

        let selector = selector(&job)?;
        let uid = job.metadata.uid.as_deref().unwrap_or_default();
        let candidates = self.pods.cache().claimable(&key.namespace, uid);
        let pods = self.pods.claim_with(&self.jobs, &*job, &selector, candidates, Some(pod::FINALIZER)).await?;
        let job = match workload::name_to_record(&job, !pods.is_empty()) {
            Some(name) => {
                let version = &job.metadata.resource_version;
                let metadata = json!({"resourceVersion": version, "annotations": {sqlite::JOB_ANNOTATION: name}});
                self.jobs.patch(&key, &json!({"metadata": metadata})).await?
            }
            None => job,
        };

        let previous_failures = self.failures.lock().get(&key).copied().unwrap_or_default();
        let state = JobState::new(&job, &pods, &previous_failures, now(&self.clock));
        let pod_plan = state.pods_plan();
        let after = pod_plan.after;
        let (changes, failure) = self.apply_plan(&job, pod_plan).await;
        let update = accounting::plan_status_update(&state, changes, failure.is_none());
        let updated = self.update_status(&job, update.status.clone()).await?;

        match update.suspended {
            Some(true) => self.recorder.normal(&*job, "Suspended", "Job suspended"),
            Some(false) => self.recorder.normal(&*job, "Resumed", "Job resumed"),
            None => {}
        }

        let released = self.release(&update.release).await;
        self.failures.lock().insert(key.clone(), state.failures);
        let mut tracked = accounting::tracked(&pods);
        released.iter().for_each(|pod| {
            tracked.remove(pod::uid(pod));
        });
        let (status, finished) = accounting::finalize_status(&update, &tracked, &state.now);
        self.update_status(&updated, status).await?;

        if finished && let Some(outcome) = &update.outcome {
            if outcome.success {
                self.recorder.normal(&*job, "Completed", "Job completed");
            } else {
                self.recorder.warning(&*job, event_reason(&outcome.reason), outcome.message.clone());
            }
        }

        if let Some(deadline) = state.deadline().filter(|_| !finished) {
            self.queue.add_at(key.clone(), deadline);
        }

        if released.len() < update.release.len() {
            return Err(SyncError::controller(FinalizersRemain { job: key.clone() }));
        }

        match failure {
            Some(error) => Err(error.into()),
            None => Ok(after.and_then(|after| Duration::try_from(after).ok()).into()),
        }
    }

    async fn apply_plan(&self, job: &Job, pod_plan: PodsPlan) -> (PodChanges, Option<kube::Error>) {
        let PodsPlan { end, remove, create, .. } = pod_plan;
        let mut changes = PodChanges::default();
        let mut failure = None;
        let counted = end.iter().map(|pod| (pod, false));
        let deletions = counted.chain(remove.iter().map(|pod| (pod, true)));
        let deletions = join_all(deletions.map(|(pod, uncounted)| self.delete(job, pod, uncounted)));
        for (pod, result) in end.iter().chain(&remove).zip(deletions.await) {
            match result {
                Ok(()) => {
                    changes.deleted += 1;
                    changes.deleted_ready += i32::from(pods::is_ready(pod));
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }

        let (created, create_error) =
            slow_start(create.len(), |index| pod_control::create(&self.pods, &self.recorder, job, &create[index]))
                .await;
        changes.created = plan::to_i32(created.len());
        (changes, failure.or(create_error))
    }

    async fn delete(&self, job: &Job, pod: &Pod, uncounted: bool) -> kube::Result<()> {
        if uncounted && pod::is_tracked(pod) {
            self.remove_finalizer(pod).await?;
        }

        pod_control::delete(&self.pods, &self.recorder, job, pod).await
    }

    /// Removes the tracking finalizer from `pods` and returns those for which it succeeded.
    async fn release<'a>(&self, pods: &'a [Arc<Pod>]) -> Vec<&'a Arc<Pod>> {
        let results = join_all(pods.iter().map(|pod| self.remove_finalizer(pod))).await;
        let released = pods.iter().zip(results).filter_map(|(pod, result)| match result {
            Ok(()) => Some(pod),
            Err(error) => {
                tracing::warn!(%error, pod = %Key::of(&**pod), "failed to remove tracking finalizer");
                None
            }
        });
        released.collect()
    }

    /// Removes the tracking finalizer from one Pod.
    async fn remove_finalizer(&self, pod: &Pod) -> kube::Result<()> {
        let patch =
            json!({"metadata": {"uid": pod.metadata.uid, "$deleteFromPrimitiveList/finalizers": [pod::FINALIZER]}});
        ignore_not_found(self.pods.patch_strategic(&Key::of(pod), &patch).await)
    }

    async fn release_orphan(&self, key: &Key) -> Result<Outcome, SyncError> {
        if let Some(pod) = self.pods.cache().get(key).filter(|pod| is_orphan(self.jobs.cache(), pod)) {
            self.remove_finalizer(&pod).await?;
        }
        Ok(Outcome::Done)
    }

    /// Writes the status if it has changed, and returns the resulting Job.
    async fn update_status(&self, job: &Job, status: JobStatus) -> Result<Job, SyncError> {
        if job.status.as_ref() == Some(&status) {
            return Ok(job.clone());
        }
        let updated = Job { status: Some(status), ..job.clone() };
        Ok(Arc::unwrap_or_clone(self.jobs.replace_status(&updated).await?))
    }
}

/// Maps the reason of a Job's failure to a static event reason.
fn event_reason(reason: &str) -> &'static str {
    match reason {
        "BackoffLimitExceeded" => "BackoffLimitExceeded",
        "DeadlineExceeded" => "DeadlineExceeded",
        "PodFailurePolicy" => "PodFailurePolicy",
        "FailedIndexes" => "FailedIndexes",
        "MaxFailedIndexesExceeded" => "MaxFailedIndexesExceeded",
        _ => "Failed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updates_that_may_finish_job_are_batched_longer() {
        let job = |spec| serde_json::from_value::<Job>(json!({"metadata": {}, "spec": spec})).unwrap();
        let pod = |phase| serde_json::from_value::<Pod>(json!({"metadata": {}, "status": {"phase": phase}})).unwrap();
        let plain = job(json!({"template": {}}));
        let early = job(json!({"template": {}, "successPolicy": {"rules": [{"succeededCount": 1}]}}));
        assert_eq!(batch_delay(&plain, &pod("Failed")), FINAL_BATCH_DELAY);
        assert_eq!(batch_delay(&plain, &pod("Succeeded")), BATCH_DELAY);
        assert_eq!(batch_delay(&early, &pod("Succeeded")), FINAL_BATCH_DELAY);
        assert_eq!(batch_delay(&early, &pod("Running")), BATCH_DELAY);
    }
}
