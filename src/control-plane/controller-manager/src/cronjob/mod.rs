//! The CronJob controller. Creates Jobs on a schedule.

mod plan;

use std::sync::Arc;

use component_base::SharedClock;
use k8s_openapi::api::{
    batch::v1::{CronJob, Job},
    core::v1::ObjectReference,
};
use kube::api::PropagationPolicy;

use self::plan::Plan;
use crate::framework::{
    CachedApi, Context, Key, Outcome, Queue, Recorder, SyncError, controller_of, enqueue_controller, error_message,
    is_conflict, is_terminating_namespace, object_reference, spawn_workers,
};

/// The controller's ServiceAccount name and event source.
const CONTROLLER: &str = "cronjob-controller";
/// Number of CronJobs reconciled concurrently.
const WORKERS: usize = 2;

struct Controller {
    crons: CachedApi<CronJob>,
    jobs: CachedApi<Job>,
    recorder: Recorder,
    queue: Queue<Key>,
    clock: SharedClock,
}

/// Starts the CronJob controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder(CONTROLLER);
    let crons = context.informers.of::<CronJob>();
    let jobs = context.informers.of::<Job>();
    let queue = Queue::new(context.clock.clone());
    crons.enqueue_changes(&queue);
    let job_queue = queue.clone();
    jobs.on_change(move |change| enqueue_controller::<CronJob, _>(&job_queue, change));

    let controller = Arc::new(Controller {
        crons: CachedApi::new(client.clone(), crons, context.clock.clone()),
        jobs: CachedApi::new(client, jobs, context.clock.clone()),
        recorder,
        queue: queue.clone(),
        clock: context.clock.clone(),
    });
    spawn_workers(context, CONTROLLER, WORKERS, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(key).await }
    });
}

impl Controller {
    async fn sync(&self, key: Key) -> Result<Outcome, SyncError> {
        let Some(cron) = self.crons.cache().get(&key) else { return Ok(Outcome::Done) };
        let jobs = self.jobs.cache().controlled_by(cron.metadata.uid.as_deref().unwrap_or_default());
        let mut plan = plan::plan(&cron, &jobs, self.clock.now());
        for event in &plan.events {
            self.recorder.event(&*cron, event.severity, event.reason, event.message.clone());
        }

        let result = self.apply_plan(&cron, &mut plan).await;
        if cron.status.as_ref() != Some(&plan.status) {
            let updated = CronJob { status: Some(plan.status), ..CronJob::clone(&cron) };
            self.crons.replace_status(&updated).await?;
        }

        if let Some(time) = plan.requeue_at {
            self.queue.add_at(key, time);
        }
        result.map(|()| Outcome::Done)
    }

    async fn apply_plan(&self, cron: &CronJob, plan: &mut Plan) -> Result<(), SyncError> {
        for job in std::mem::take(&mut plan.replace) {
            self.delete(cron, &job).await?;
            plan.deleted(&job);
        }

        if let Some((job, scheduled)) = plan.start.take()
            && let Some(started) = self.create(cron, &job).await?
        {
            plan.started(started, scheduled);
        }

        for job in std::mem::take(&mut plan.prune) {
            self.delete(cron, &job).await?;
            plan.deleted(&job);
        }
        Ok(())
    }

    /// Creates a Job and returns a reference to it, or `None` if the namespace is terminating.
    async fn create(&self, cron: &CronJob, job: &Job) -> Result<Option<ObjectReference>, SyncError> {
        let key = Key::of(job);
        match self.jobs.create(&key.namespace, job).await {
            Ok(job) => {
                self.recorder.normal(cron, "SuccessfulCreate", format!("Created job {}", key.name));
                Ok(Some(object_reference(&*job)))
            }
            Err(error) if is_conflict(&error) => {
                // An earlier reconcile created the Job but did not get to record it in the status.
                let existing = self.jobs.get(&key).await?;
                let owned =
                    controller_of(&existing).is_some_and(|owner| Some(&owner.uid) == cron.metadata.uid.as_ref());
                if owned { Ok(Some(object_reference(&existing))) } else { Err(error.into()) }
            }
            Err(error) if is_terminating_namespace(&error) => Ok(None),
            Err(error) => {
                self.recorder.warning(cron, "FailedCreate", format!("Error creating job: {}", error_message(&error)));
                Err(error.into())
            }
        }
    }

    async fn delete(&self, cron: &CronJob, job: &Job) -> Result<(), SyncError> {
        let name = job.metadata.name.as_deref().unwrap_or_default();
        match self.jobs.delete_with_policy(job, PropagationPolicy::Background).await {
            Ok(()) => {
                self.recorder.normal(cron, "SuccessfulDelete", format!("Deleted job {name}"));
                Ok(())
            }
            Err(error) => {
                self.recorder.warning(cron, "FailedDelete", format!("Deleted job: {}", error_message(&error)));
                Err(error.into())
            }
        }
    }
}
