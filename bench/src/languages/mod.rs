//! `bench languages`: the edit loop and the request rates of the project templates, and of an application with state.
//!
//! Each language gets a fresh cluster and an empty `CORACLE_CACHE_DIR`. The caches of npm, pip, Cargo and Go are left
//! as they are. The steps are:
//!
//! 1. The first build, with `coracle run --dry-run`. It runs outside the testbed, which reaches no package registry.
//!    A Linux image must then have the same digest when it is built again with an empty cache.
//! 2. The first deploy, from starting `coracle run --watch` to the first response at the URL that it prints.
//! 3. The request rates at that URL, and those of the peer. Then the measurements of [`pause`] and [`instances`].
//! 4. Edits of one string, each from saving the file to the new response at that URL, which is polled every 20 ms. The client
//!    reaches the API server through a relay, which counts the bytes that it sends.
//! 5. A `coracle agent` joins, and the Deployment moves to it. The time runs from that update to the first response of
//!    the new Pod. The agent's CPU time, which includes its exited children, shows whether it compiled.

mod app;
mod instances;
mod language;
mod linux;
mod pause;
mod project;
mod rates;
mod relay;

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use k8s_openapi::api::apps::v1::Deployment;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use self::app::App;
pub use self::{
    language::Language,
    project::{GREETING, Project},
};
use crate::{
    Arguments,
    agent::Agent,
    cluster::{Cluster, PodWatch, core_path},
    deadline::with_timeout,
    error::{BenchError, try_all},
    load,
    report::{Report, progress},
    testbed::{Role, Testbed, on_new_thread, with_testbed},
};

/// The groups of figures that `plot` reads. Their names are `languages, LANGUAGE: GROUP, SYSTEM`.
pub const DEPLOY: &str = "deploy";
pub const REQUESTS: &str = "requests";
/// The limit on a step that builds or compiles a guest.
const BUILD_TIMEOUT: Duration = Duration::from_secs(600);
const FURTHER_NODE: &str = "further-node";

/// A part of `languages`. The variant names are the command-line values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The first build and deploy, the time and bytes of an edit, and a deploy on a further node
    Deploy,
    /// Requests per second, compared with `wasmtime serve`, workerd, gunicorn, uvicorn or a native build
    Requests,
    /// With `requests`, the memory of React Router, FastAPI and their peers, and their first request after ten minutes
    Pause,
    /// A memory limit, a burst after a pause, probes and messages, for JavaScript and Python
    Instances,
}

/// A fresh cluster, and one language's built project.
struct Setup<'a> {
    arguments: &'a Arguments,
    testbed: &'a Testbed<'a>,
    cluster: &'a Cluster,
    project: &'a Project,
}

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    try_all(arguments.languages.iter().copied(), |language| {
        if language.is_linux() && !arguments.has_kernel_datapath() {
            progress(&format!("languages: skipping {language}, which needs the kernel datapath"));
            return Ok(());
        }

        progress(&format!("languages: building {language}"));
        let project = &on_new_thread(async || Project::create(arguments, language).await)?;
        let build_time = on_new_thread(async || project.build(arguments).await)?;
        if arguments.language_parts.contains(&Part::Deploy) && arguments.build_cache.is_none() {
            report.record(deploy_figure(language, "first build"), "s", build_time.as_secs_f64());
        }
        if language.is_linux() {
            on_new_thread(async || project.check_reproducible(arguments).await)?;
        }

        with_testbed(arguments, async |testbed| {
            let work = async |cluster: &Cluster| Setup { arguments, testbed, cluster, project }.measure(report).await;
            testbed.run(Role::Up, &[], work).await
        })
    })
}

/// The name of a figure of `language`.
pub fn figure(language: Language, what: &str) -> String {
    format!("languages, {language}: {what}")
}

fn deploy_figure(language: Language, step: &str) -> String {
    figure(language, &format!("{DEPLOY}, Coracle, {step}"))
}

impl Setup<'_> {
    async fn measure(&self, report: &mut Report) -> Result<(), BenchError> {
        let language = self.project.language;
        progress(&format!("languages: deploying {language}"));
        let mut app = App::start(self.arguments, self.cluster, self.project).await?;

        if self.arguments.language_parts.contains(&Part::Requests) {
            rates::measure(self, app.address, report).await?;
        }
        if self.arguments.language_parts.contains(&Part::Instances) {
            instances::measure(self, &mut app, report).await?;
        }
        if self.arguments.language_parts.contains(&Part::Deploy) {
            report.record(deploy_figure(language, "first deploy"), "s", app.first_deploy.as_secs_f64());
            self.measure_edits(app, report).await?;
            self.measure_further_node(report).await?;
        }
        Ok(())
    }

    async fn measure_edits(&self, mut app: App<'_>, report: &mut Report) -> Result<(), BenchError> {
        let language = self.project.language;
        progress(&format!("languages: editing {language}"));

        let mut seconds = Vec::new();
        let mut kilobytes = Vec::new();
        for number in 1..=self.arguments.edit_rounds() {
            let edit = app.edit(number, "").await?;
            seconds.push(edit.time.as_secs_f64());
            kilobytes.push(edit.bytes_sent as f64 / 1e3);
        }

        report.record_rounds(deploy_figure(language, "edit to response"), "s", &seconds);
        report.record_rounds(figure(language, "sent to the cluster per edit"), "kB", &kilobytes);
        Ok(())
    }

    async fn measure_further_node(&self, report: &mut Report) -> Result<(), BenchError> {
        let language = self.project.language;
        progress(&format!("languages: moving {language} to a further node"));
        let agent = Agent::join(self.arguments, self.testbed, self.cluster, FURTHER_NODE, &[]).await?;
        agent.processes.until_idle().await;
        self.cluster.processes.until_idle().await;

        let cpu_before = agent.processes.cpu_with_exited_children();
        let moved = with_timeout(BUILD_TIMEOUT, "the Pod on the further node", self.move_to(FURTHER_NODE)).await;
        let time = moved.map_err(|error| agent.log.explain(error))?;
        agent.processes.until_idle().await;
        let cpu = agent.processes.cpu_with_exited_children() - cpu_before;

        report.record(deploy_figure(language, "on a further node"), "s", time.as_secs_f64());
        report.record(figure(language, "CPU of the further node for the deploy"), "s", cpu);
        // The agent must remove its Pod before it is killed.
        self.cluster.delete_namespace().await
    }

    /// Moves the app to `node`, and returns the time until its Pod there responds.
    async fn move_to(&self, node: &str) -> Result<Duration, BenchError> {
        let selector = format!("fieldSelector=spec.nodeName%3D{node}");
        let mut watch = PodWatch::open(&self.cluster.client, &core_path("pods"), &selector).await?;
        let patch = Patch::Merge(json!({"spec": {"template": {"spec": {"nodeName": node}}}}));

        let started = Instant::now();
        self.cluster.api::<Deployment>().patch(project::NAME, &PatchParams::default(), &patch).await?;
        let pod = loop {
            let pod = watch.next().await?;
            if pod.is_ready() {
                break pod;
            }
        };
        load::until_ok(SocketAddr::new(pod.ip()?, self.arguments.port), "/").await?;
        Ok(started.elapsed())
    }
}
