//! `coracle task`: runs a command once, attached to this process's standard streams.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use clap::Args;
use component_base::{Entropy, OsEntropy};
use k8s_openapi::api::{batch::v1::Job, core::v1::PodTemplateSpec};
use kube::{
    Api, Client, ResourceExt,
    api::{LogParams, PostParams},
};
use tokio::time::Instant;

use super::{attach::attach, job};
use crate::{
    CliError,
    apps::{Target, update::get_deployment},
    output::{print_hint, printable},
    rollout::{Goal, Milestone, Monitor, Rollout, logs, pods::Exit, revisions::Revisions},
    shutdown,
};

/// The Job of a client that was killed is stopped after this time.
const DEADLINE_SECONDS: i64 = 24 * 60 * 60;
/// It is deleted this long after it has finished.
const TTL_SECONDS: i32 = 10 * 60;
const SUFFIX_LENGTH: usize = 5;

/// Arguments of `coracle task`.
#[derive(Debug, Args)]
pub struct Task {
    /// How long to wait for the command to start
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
    #[command(flatten)]
    target: Target,
    /// Command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Task {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), CliError> {
        let (namespace, app) = self.target.resolve()?;
        let client = self.target.scope.cluster.client()?;
        let template = serving_template(&client, &namespace, &app).await?;
        // A terminal merges stderr into stdout and changes line endings, which would corrupt redirected output.
        let tty = io::stdin().is_terminal() && io::stdout().is_terminal();

        let api = Api::<Job>::namespaced(client.clone(), &namespace);
        let name = job::name(&app, &format!("task-{}", OsEntropy.suffix(SUFFIX_LENGTH)));
        let mut monitor = job::monitor(&client, &namespace, &name, None).await?;
        let interrupted = shutdown::listen()?;
        let job = api.create(&PostParams::default(), &manifest(&name, &app, &template, &self.command, tty)).await?;
        let result = tokio::select! {
            result = self.follow(&mut monitor, &job, tty) => result,
            () = interrupted => Err(CliError::Exit(shutdown::INTERRUPTED)),
        };

        job::stop(&mut monitor, &job).await;
        exit_status(result?)
    }

    async fn follow(&self, monitor: &mut Monitor, job: &Job, tty: bool) -> Result<Exit, CliError> {
        let namespace = &monitor.namespace.clone();
        let goal = Goal { timeout: Duration::from_secs(self.timeout.into()), ..Goal::default() };
        let mut rollout = Rollout::of_job(job.uid().unwrap_or_default(), goal, Instant::now());
        let milestone = monitor.next(&mut rollout).await?;
        let pod = rollout.pods(&monitor.observation()).first().map(|pod| pod.name_any()).unwrap_or_default();

        // A CRI runtime of another project does not wait for the client. The monitor prints the log of a failure.
        if let Milestone::Exited(exit) = milestone {
            if exit.code == 0 {
                let pods = Api::namespaced(monitor.client.clone(), namespace);
                let copied = logs::copy(&pods, &pod, &LogParams::default(), "").await;
                copied.map_err(|source| CliError::System { action: "read the task's log", source })?;
            }
            return Ok(exit);
        }

        monitor.omit_logs();
        let direct_client = self.target.scope.cluster.direct_client()?;
        let attached = attach(&direct_client, namespace, &pod, tty);
        let ((), exit) = tokio::try_join!(attached, wait_for_exit(monitor, &mut rollout))?;
        Ok(exit)
    }
}

/// Returns the template of the revision that serves, which during a rollout is not the Deployment's.
async fn serving_template(client: &Client, namespace: &str, app: &str) -> Result<PodTemplateSpec, CliError> {
    let revisions = Revisions::read(client, get_deployment(client, namespace, app).await?).await?;
    Ok(revisions.fallback().unwrap_or_else(|| revisions.spec()).template)
}

fn manifest(name: &str, app: &str, template: &PodTemplateSpec, command: &[String], tty: bool) -> Job {
    let mut job = job::manifest(name, app, template, command);
    let spec = job.spec.get_or_insert_default();
    spec.active_deadline_seconds = Some(DEADLINE_SECONDS);
    spec.ttl_seconds_after_finished = Some(TTL_SECONDS);

    let pod = spec.template.spec.get_or_insert_default();
    for container in &mut pod.containers {
        container.stdin = Some(true);
        container.stdin_once = Some(true);
        container.tty = Some(tty);
    }
    job
}

async fn wait_for_exit(monitor: &mut Monitor, rollout: &mut Rollout) -> Result<Exit, CliError> {
    loop {
        if let Milestone::Exited(exit) = monitor.next(rollout).await? {
            return Ok(exit);
        }
    }
}

fn exit_status(exit: Exit) -> Result<(), CliError> {
    if exit.code == 0 {
        return Ok(());
    }

    // The description also has the cause of a trap or of an OOM kill.
    print_hint(&printable(&format!("error: the task {}", exit.description)));
    Err(CliError::Exit(u8::try_from(exit.code).unwrap_or(u8::MAX)))
}
