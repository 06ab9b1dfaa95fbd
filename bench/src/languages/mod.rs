//! `bench languages`: deploy times and request rates of the project templates, and of an application with state.
//!
//! Each language gets a fresh cluster, so its first deploy finds no compiled code. Builds are not timed. A deploy lasts from starting
//! `coracle run` on a built binary to the first 200 of that version from its Pod IP. The steps are:
//!
//! 1. The first deploy.
//! 2. A deploy of the same app, after one string in its source has changed.
//! 3. `wasmtime compile` of the first version, the peer of all deploy times.
//! 4. The request rates of the first version and its peers.
//! 5. A `coracle agent` joins, and the Deployment moves to it. The time runs from that update. The agent's CPU time, which includes
//!    its exited children, shows whether it compiled.

mod app;
mod language;
mod project;
mod rates;

use std::time::{Duration, Instant};

use clap::ValueEnum;
use tokio::process::Command;

pub use self::language::Language;
use self::{app::App, project::Project};
use crate::{
    Arguments,
    agent::Agent,
    cluster::Cluster,
    command,
    error::BenchError,
    report::{Better, Report, progress},
    testbed::{Role, Testbed, on_new_thread, with_testbed},
};

/// The groups of figures that `plot` reads. Their names are `languages, LANGUAGE: GROUP, SYSTEM`.
pub const DEPLOY: &str = "deploy";
pub const REQUESTS: &str = "requests";
/// The limit on a step that builds or compiles a guest.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(600);
const FURTHER_NODE: &str = "further-node";

/// A part of `languages`. The variant names are the command-line values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The first deploy, a deploy after a change, and one on a further node, compared with `wasmtime compile`
    Deploy,
    /// Requests per second, compared with `wasmtime serve`, workerd or a native build
    Requests,
}

/// A fresh cluster, and the first version of one language's project.
struct Setup<'a> {
    arguments: &'a Arguments,
    testbed: &'a Testbed<'a>,
    cluster: &'a Cluster,
    project: &'a Project,
}

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    for &language in &arguments.languages {
        // The toolchains download packages, which they cannot do in the testbed's network namespace.
        let [project, changed] = &on_new_thread(async || Project::build_versions(arguments, language).await)?;

        with_testbed(arguments, async |testbed| {
            let work =
                async |cluster: &Cluster| Setup { arguments, testbed, cluster, project }.measure(changed, report).await;
            testbed.run(Role::Up, &[], work).await
        })?;
    }
    Ok(())
}

/// The name of a figure of `language`.
pub fn figure(language: Language, what: &str) -> String {
    format!("languages, {language}: {what}")
}

impl Setup<'_> {
    async fn measure(&self, changed: &Project, report: &mut Report) -> Result<(), BenchError> {
        let language = self.project.language;
        let has_part = |part| self.arguments.language_parts.contains(&part);
        if !has_part(Part::Deploy) {
            return rates::measure(self, report).await;
        }

        progress(&format!("languages: deploying {language}"));
        let mut app = App::new(self.arguments, self.cluster, "app");
        let first = app.run(self.project, None).await?;
        let after_change = app.run(changed, None).await?;
        let compile_time = self.compile_with_wasmtime().await?;

        let record = |report: &mut Report, step: &str, time: Duration| {
            report.record(figure(language, &format!("{DEPLOY}, Coracle, {step}")), "s", time.as_secs_f64());
            let ratio = figure(language, &format!("{DEPLOY}, {step}, Coracle / wasmtime compile"));
            report.record_ratio(ratio, Better::Lower, time.div_duration_f64(compile_time));
        };
        report.record(figure(language, &format!("{DEPLOY}, wasmtime compile")), "s", compile_time.as_secs_f64());
        record(report, "first time", first.time);
        record(report, "after a change", after_change.time);

        // Until the agent joins, all Pods run on the first node.
        if has_part(Part::Requests) {
            rates::measure(self, report).await?;
        }

        progress(&format!("languages: moving {language} to a further node"));
        let agent = Agent::join(self.arguments, self.testbed, self.cluster, FURTHER_NODE).await?;
        agent.processes.until_idle().await;
        let cpu_before = agent.processes.cpu_with_exited_children();
        let moved = app.move_to(FURTHER_NODE, changed).await.map_err(|error| agent.log.explain(error))?;
        agent.processes.until_idle().await;

        record(report, "on a further node", moved.time);
        let cpu = agent.processes.cpu_with_exited_children() - cpu_before;
        report.record(figure(language, "CPU of the further node for the deploy"), "s", cpu);
        app.delete().await
    }

    /// Compiles the project to [`Project::precompiled`], and returns the wall time.
    async fn compile_with_wasmtime(&self) -> Result<Duration, BenchError> {
        let mut compile = Command::new(self.arguments.wasmtime());
        compile.args(["compile", "-Ccache=n", "-o"]).arg(self.project.precompiled()).arg(self.project.binary());

        self.cluster.processes.until_idle().await;
        let started = Instant::now();
        command::output_within(COMPILE_TIMEOUT, &mut compile).await?;
        Ok(started.elapsed())
    }
}
