//! The release command: a task that must succeed before its version gets traffic.
//!
//! An app has one such Job. Its name keeps two deployments from running their commands at once, and once it has succeeded, it is the record
//! that its version needs no further run with the same secrets. Other secrets may select another database.

use k8s_openapi::api::{batch::v1::Job, core::v1::PodTemplateSpec};
use kube::{Api, Client, ResourceExt, api::PostParams};
use tokio::time::{Instant, timeout};

use super::job;
use crate::{
    CliError,
    apps::data::annotations,
    output::{print_hint, printable},
    rollout::{Goal, Milestone, Monitor, Rollout, STATE_TIMEOUT, logs::Sink},
    run::{REVISION_LABEL, RunError, delete_object},
    secret,
};

/// The annotation of a Pod template with its version's command line. Only the client reads it.
pub const ANNOTATION: &str = "coracle.dev/release-command";
/// The annotation of the Job with the [checksum](secret::checksum) of the secrets that it has run with.
const SECRETS_ANNOTATION: &str = "coracle.dev/secrets-checksum";
const SUFFIX: &str = "release-command";
const SHELL_OPERATORS: [&str; 8] = ["&&", "||", ";", "|", "&", "<", ">", ">>"];

/// Validates a command line. An empty one means none.
pub fn validate(line: &str) -> Result<String, String> {
    split(line).map(|_| line.trim().to_owned())
}

/// Runs the release command of `template`, if it has one that has not yet succeeded with the current secrets. Its output goes to stderr.
pub async fn run(
    client: &Client,
    namespace: &str,
    app: &str,
    template: &PodTemplateSpec,
    goal: Goal,
) -> Result<(), CliError> {
    let Some(line) = annotations(template).get(ANNOTATION) else { return Ok(()) };
    let command = split(line).map_err(|reason| CliError::Usage(format!("invalid release command: {reason}")))?;
    let name = job::name(app, SUFFIX);
    let api = Api::<Job>::namespaced(client.clone(), namespace);
    let mut monitor = job::monitor(client, namespace, &name, Some(Sink::Stderr)).await?;

    let secrets = secret::checksum(client, namespace, app).await?;
    let mut manifest = job::manifest(&name, app, template, &command);
    manifest.annotations_mut().extend(secrets.clone().map(|checksum| (SECRETS_ANNOTATION.to_owned(), checksum)));

    let job = loop {
        let Some(earlier) = api.get_opt(&name).await? else {
            // The Pod of a deleted Job runs until its grace period has passed.
            let running = RunError::ReleaseRunning { namespace: namespace.to_owned(), job: name.clone() };
            timeout(goal.timeout, monitor.wait_until_stopped()).await.map_err(|_| running)?;
            match api.create(&PostParams::default(), &manifest).await {
                Err(kube::Error::Api(status)) if status.code == 409 => continue,
                result => break result?,
            }
        };
        if !is_task_of(&earlier, app) {
            return Err(
                RunError::ForeignObject { kind: "Job".to_owned(), namespace: namespace.to_owned(), name }.into()
            );
        }

        let is_same_version = earlier.spec.as_ref().is_some_and(|spec| version(&spec.template) == version(template));
        let has_same_secrets = earlier.annotations().get(SECRETS_ANNOTATION) == secrets.as_ref();
        if wait_for_earlier(&mut monitor, &earlier, goal).await? && is_same_version && has_same_secrets {
            return Ok(());
        }
        delete_object(&api, &earlier).await?;
    };

    print_hint(&printable(&format!("Running the release command: {line}")));
    let description = match wait(&mut monitor, &job, goal).await? {
        Outcome::Succeeded => return Ok(()),
        Outcome::Failed(description) => description,
        Outcome::Running => format!("was stopped after {} s; raise --timeout", goal.timeout.as_secs()),
    };
    job::stop(&mut monitor, &job).await;
    Err(RunError::ReleaseFailed { name: app.to_owned(), description }.into())
}

/// Deletes the record of the last run, because the data that it has changed is replaced.
pub async fn reset(client: &Client, namespace: &str, app: &str) -> kube::Result<()> {
    let api = Api::<Job>::namespaced(client.clone(), namespace);
    match api.get_opt(&job::name(app, SUFFIX)).await? {
        Some(job) if is_task_of(&job, app) => delete_object(&api, &job).await,
        _ => Ok(()),
    }
}

/// Whether the app's release command has yet to finish. Errors and delays count as `false`.
pub async fn is_running(client: &Client, namespace: &str, app: &str) -> bool {
    let api = Api::<Job>::namespaced(client.clone(), namespace);
    let Ok(Ok(job)) = timeout(STATE_TIMEOUT, api.get(&job::name(app, SUFFIX))).await else { return false };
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
async fn wait_for_earlier(monitor: &mut Monitor, job: &Job, goal: Goal) -> Result<bool, CliError> {
    let status = job.status.clone().unwrap_or_default();
    if status.succeeded > Some(0) || status.failed > Some(0) {
        return Ok(status.succeeded > Some(0));
    }

    print_hint("Waiting for an earlier release command");
    match wait(monitor, job, goal).await? {
        Outcome::Succeeded => Ok(true),
        Outcome::Failed(_) => Ok(false),
        // Its own deployment may have a longer timeout.
        Outcome::Running => {
            Err(RunError::ReleaseRunning { namespace: monitor.namespace.clone(), job: job.name_any() }.into())
        }
    }
}

async fn wait(monitor: &mut Monitor, job: &Job, goal: Goal) -> Result<Outcome, CliError> {
    let mut rollout = Rollout::of_job(job.uid().unwrap_or_default(), goal, Instant::now());
    let mut milestone = monitor.next(&mut rollout).await;
    if let Ok(Milestone::Ready) = milestone {
        milestone = timeout(goal.timeout, monitor.next(&mut rollout)).await.unwrap_or(milestone);
    }

    match milestone {
        Ok(Milestone::Ready) => Ok(Outcome::Running),
        Ok(Milestone::Exited(exit)) if exit.code == 0 => Ok(Outcome::Succeeded),
        Ok(Milestone::Exited(exit)) => Ok(Outcome::Failed(exit.description)),
        Err(CliError::Run(RunError::RolloutFailed { description, .. })) => Ok(Outcome::Failed(description)),
        Err(CliError::Run(RunError::RolloutTimeout { seconds, .. })) => {
            Ok(Outcome::Failed(format!("has not started after {seconds} s")))
        }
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
