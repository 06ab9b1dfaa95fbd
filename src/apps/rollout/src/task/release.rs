//! The release command: a task that must succeed before its version gets traffic.
//!
//! An app has one such Job. Its name keeps two deployments from running their commands at once, and once it has succeeded, it is the record
//! that its version needs no further run with the same secrets. Other secrets may select another database.

use k8s_openapi::api::{batch::v1::Job, core::v1::PodTemplateSpec};
use kube::{ResourceExt, api::PostParams};
use tokio::time::{Instant, timeout};

use super::job;
use crate::{
    AppClient, Error, Goal, Milestone, Monitor, Progress, Rollout, app::data::annotations, interruption::STATE_TIMEOUT,
    logs::Sink, objects::delete_object, secret, workload::REVISION_LABEL,
};

/// The annotation of a Pod template with its version's command line. Only this crate reads it.
pub const ANNOTATION: &str = "coracle.dev/release-command";
/// The annotation of the Job with the [checksum](secret::checksum) of the secrets that it has run with.
const SECRETS_ANNOTATION: &str = "coracle.dev/secrets-checksum";
const SUFFIX: &str = "release-command";
const SHELL_OPERATORS: [&str; 8] = ["&&", "||", ";", "|", "&", "<", ">", ">>"];

/// Validates a command line. An empty one means none.
pub fn validate(line: &str) -> Result<String, String> {
    split(line).map(|_| line.trim().to_owned())
}

/// Runs the release command of `template`, if it has one that has not yet succeeded with the current secrets.
pub async fn run(app: &AppClient, template: &PodTemplateSpec, goal: Goal) -> Result<(), Error> {
    let Some(line) = annotations(template).get(ANNOTATION) else { return Ok(()) };
    let command = split(line).map_err(Error::InvalidReleaseCommand)?;
    let name = job::name(&app.name, SUFFIX);
    let api = app.api::<Job>();
    let mut monitor = job::monitor(app, &name, Some(Sink::Stderr)).await?;

    let secrets = secret::checksum(app).await?;
    let mut manifest = job::manifest(&name, &app.name, template, &command);
    manifest.annotations_mut().extend(secrets.clone().map(|checksum| (SECRETS_ANNOTATION.to_owned(), checksum)));

    let job = loop {
        let Some(earlier) = api.get_opt(&name).await? else {
            // The Pod of a deleted Job runs until its grace period has passed.
            let running = Error::ReleaseRunning { namespace: app.namespace.clone(), job: name.clone() };
            timeout(goal.timeout, monitor.wait_until_stopped()).await.map_err(|_| running)?;
            match api.create(&PostParams::default(), &manifest).await {
                Err(kube::Error::Api(status)) if status.code == 409 => continue,
                result => break result?,
            }
        };
        if !is_task_of(&earlier, &app.name) {
            return Err(Error::ForeignObject { kind: "Job".to_owned(), namespace: app.namespace.clone(), name });
        }

        let is_same_version = earlier.spec.as_ref().is_some_and(|spec| version(&spec.template) == version(template));
        let has_same_secrets = earlier.annotations().get(SECRETS_ANNOTATION) == secrets.as_ref();
        if wait_for_earlier(&mut monitor, &earlier, goal).await? && is_same_version && has_same_secrets {
            return Ok(());
        }
        delete_object(&api, &earlier).await?;
    };

    app.report(Progress::ReleaseStarted(line.clone()));
    let description = match wait(&mut monitor, &job, goal).await? {
        Outcome::Succeeded => return Ok(()),
        Outcome::Failed(description) => description,
        Outcome::Running => format!("was stopped after {} s; raise --timeout", goal.timeout.as_secs()),
    };
    job::stop(&mut monitor, &job).await;
    Err(Error::ReleaseFailed { name: app.name.clone(), description })
}

/// Deletes the record of the last run, because the data that it has changed is replaced.
pub async fn reset(app: &AppClient) -> kube::Result<()> {
    let api = app.api::<Job>();
    match api.get_opt(&job::name(&app.name, SUFFIX)).await? {
        Some(job) if is_task_of(&job, &app.name) => delete_object(&api, &job).await,
        _ => Ok(()),
    }
}

/// Whether the app's release command has yet to finish. Errors and delays count as `false`.
pub async fn is_running(app: &AppClient) -> bool {
    let api = app.api::<Job>();
    let Ok(Ok(job)) = timeout(STATE_TIMEOUT, api.get(&job::name(&app.name, SUFFIX))).await else { return false };
    job.status.is_none_or(|status| status.succeeded.unwrap_or(0) == 0 && status.failed.unwrap_or(0) == 0)
}

enum Outcome {
    Succeeded,
    /// The text is a verb phrase.
    Failed(String),
    /// The timeout has passed.
    Running,
}

/// Returns whether the Job of an interrupted or simultaneous deployment has succeeded.
async fn wait_for_earlier(monitor: &mut Monitor, job: &Job, goal: Goal) -> Result<bool, Error> {
    let status = job.status.clone().unwrap_or_default();
    if status.succeeded > Some(0) || status.failed > Some(0) {
        return Ok(status.succeeded > Some(0));
    }

    monitor.app.report(Progress::WaitingForRelease);
    match wait(monitor, job, goal).await? {
        Outcome::Succeeded => Ok(true),
        Outcome::Failed(_) => Ok(false),
        // Its own deployment may have a longer timeout.
        Outcome::Running => {
            Err(Error::ReleaseRunning { namespace: monitor.app.namespace.clone(), job: job.name_any() })
        }
    }
}

async fn wait(monitor: &mut Monitor, job: &Job, goal: Goal) -> Result<Outcome, Error> {
    let mut rollout = Rollout::of_job(job.uid().unwrap_or_default(), goal, Instant::now());
    let mut milestone = monitor.next(&mut rollout).await;
    if let Ok(Milestone::Ready) = milestone {
        milestone = timeout(goal.timeout, monitor.next(&mut rollout)).await.unwrap_or(milestone);
    }

    match milestone {
        Ok(Milestone::Ready) => Ok(Outcome::Running),
        Ok(Milestone::Exited(exit)) if exit.code == 0 => Ok(Outcome::Succeeded),
        Ok(Milestone::Exited(exit)) => Ok(Outcome::Failed(exit.description)),
        Err(Error::RolloutFailed { description, .. }) => Ok(Outcome::Failed(description)),
        Err(Error::RolloutTimeout { seconds, .. }) => Ok(Outcome::Failed(format!("has not started after {seconds} s"))),
        Err(error) => Err(error),
    }
}

fn split(line: &str) -> Result<Vec<String>, String> {
    let words = shlex::split(line).ok_or("a quote is not closed")?;
    if words.iter().any(|word| SHELL_OPERATORS.contains(&word.as_str())) {
        return Err("it runs without a shell; put several commands into a script".to_owned());
    }
    Ok(words)
}

fn is_task_of(job: &Job, app: &str) -> bool {
    job.labels().get(job::LABEL).is_some_and(|owner| owner == app)
}

fn version(template: &PodTemplateSpec) -> Option<&String> {
    template.metadata.as_ref()?.labels.as_ref()?.get(REVISION_LABEL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_syntax_is_rejected_unless_it_is_quoted() {
        assert_eq!(split("sh -c 'a && b'").unwrap(), ["sh", "-c", "a && b"]);
        assert!(split("a && b").unwrap_err().contains("without a shell"));
        assert!(split("a 'b").is_err());
    }
}
