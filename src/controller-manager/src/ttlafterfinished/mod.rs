//! The TTL-after-finished controller. Deletes finished Jobs once their `ttlSecondsAfterFinished` has passed.

pub mod plan;

use k8s_openapi::api::batch::v1::Job;
use kube::api::PropagationPolicy;

use crate::framework::{CachedApi, Context, Key, Outcome, Queue, is_not_found, spawn_workers};

const NAME: &str = "ttl-after-finished-controller";

/// Starts the TTL-after-finished controller.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let jobs = context.informers.of::<Job>();
    let queue = Queue::new(context.clock.clone());
    let job_queue = queue.clone();
    jobs.on_change(move |change| {
        if let Some(job) = &change.new
            && let Some(at) = plan::expiry(job)
        {
            job_queue.add_at(Key::of(&**job), at);
        }
    });

    let (jobs, clock, retry_queue) =
        (CachedApi::new(client, jobs, context.clock.clone()), context.clock.clone(), queue.clone());
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let (jobs, clock, retry_queue) = (jobs.clone(), clock.clone(), retry_queue.clone());
        async move {
            // Read from the API server, because the TTL may have changed or the Job may have been re-created.
            let job = match jobs.get(&key).await {
                Err(error) if is_not_found(&error) => return Ok(Outcome::Done),
                response => response?,
            };
            match plan::expiry(&job) {
                Some(at) if at <= clock.now() => jobs.delete_with_policy(&job, PropagationPolicy::Foreground).await?,
                Some(at) => retry_queue.add_at(key, at),
                None => {}
            }
            Ok(Outcome::Done)
        }
    });
}
