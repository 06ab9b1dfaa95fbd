//! `coracle task`: runs a command once, attached to this process's standard streams.

use std::{
    io::{self, IsTerminal},
    ops::ControlFlow,
    time::Duration,
};

use clap::Args;
use cli_base::{CliError, output::print_hint, shutdown};
use component_base::{Entropy, OsEntropy, errors::printable};
use k8s_openapi::api::{batch::v1::Job, core::v1::PodTemplateSpec};
use kube::{
    ResourceExt,
    api::{LogParams, PostParams},
};
use rollout::{
    AppClient, Event, Exit, Goal, Milestone, Monitor, Rollout,
    logs::{self, Sink},
    revisions::Revisions,
    task::job,
    update::get_deployment,
};
use tokio::time::Instant;

use super::attach::attach;
use crate::{ClientError, apps::Target};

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
    pub async fn run(self) -> Result<(), ClientError> {
        let app = self.target.connect().await?;
        let template = serving_template(&app).await?;
        // A terminal merges stderr into stdout and changes line endings, which would corrupt redirected output.
        let tty = io::stdin().is_terminal() && io::stdout().is_terminal();

        let api = app.api::<Job>();
        let name = job::name(&app.name, &format!("task-{}", OsEntropy.suffix(SUFFIX_LENGTH)));
        let mut monitor = job::monitor(&app, &name, None).await?;
        let interrupted = shutdown::listen()?;
        let job =
            api.create(&PostParams::default(), &manifest(&name, &app.name, &template, &self.command, tty)).await?;
        let result = tokio::select! {
            result = self.follow(&mut monitor, &job, tty) => result,
            () = interrupted => Err(CliError::Exit(shutdown::INTERRUPTED).into()),
        };

        job::stop(&mut monitor, &job).await;
        exit_status(result?)
    }

    async fn follow(&self, monitor: &mut Monitor, job: &Job, tty: bool) -> Result<Exit, ClientError> {
        let namespace = &monitor.app.namespace.clone();
        let goal = Goal { timeout: Duration::from_secs(self.timeout.into()), ..Goal::default() };
        let mut rollout = Rollout::of_job(job.uid().unwrap_or_default(), goal, Instant::now());
        let milestone = monitor.next(&mut rollout).await?;
        let pod = rollout.pods(&monitor.observation()).first().map(|pod| pod.name_any()).unwrap_or_default();

        // A CRI runtime of another project does not wait for the client. The monitor prints the log of a failure.
        if let Milestone::Exited(exit) = milestone {
            if exit.code == 0 {
                let report = |line| {
                    monitor.app.report(Event::Log(Sink::Stdout, line));
                    ControlFlow::Continue(())
                };
                let copied = logs::read(&monitor.app.api(), &pod, &LogParams::default(), "", report).await;
                copied.map_err(|source| CliError::System { action: "read the task's log", source })?;
            }
            return Ok(exit);
        }

        monitor.omit_logs();
        let direct_client = self.target.scope.cluster.direct_client()?;
        let attached = attach(&direct_client, namespace, &pod, tty);
        let ((), exit) = tokio::try_join!(async { Ok(attached.await?) }, wait_for_exit(monitor, &mut rollout))?;
        Ok(exit)
    }
}

/// Returns the template of the revision that serves, which during a rollout is not the Deployment's.
async fn serving_template(app: &AppClient) -> Result<PodTemplateSpec, ClientError> {
    let revisions = Revisions::read(&app.client, get_deployment(app).await?).await?;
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

async fn wait_for_exit(monitor: &mut Monitor, rollout: &mut Rollout) -> Result<Exit, ClientError> {
    loop {
        if let Milestone::Exited(exit) = monitor.next(rollout).await? {
            return Ok(exit);
        }
    }
}

fn exit_status(exit: Exit) -> Result<(), ClientError> {
    if exit.code == 0 {
        return Ok(());
    }

    // The description also has the cause of a trap or of an OOM kill.
    print_hint(&printable(&format!("error: the task {}", exit.description)));
    Err(CliError::Exit(u8::try_from(exit.code).unwrap_or(u8::MAX)).into())
}
