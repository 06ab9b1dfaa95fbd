//! `coracle run`: from a Wasm binary or a project to a URL.
//!
//! ```text
//!   project ─► build ─► manifests ─► removals ─► push ─► objects ─► observer ─► rollout ─► node_port, port_forward or ingress; logs
//!      ▲
//!   sources (--watch)
//! ```
//!
//! `session` drives the steps from `manifests` on. Stdout carries only the URL and the app's logs.

mod build;
mod data_defaults;
mod error;
mod ingress;
mod logs;
mod manifests;
mod mounts;
mod node_port;
mod objects;
mod observer;
mod port_forward;
mod project;
mod removals;
mod rollout;
mod secrets;
mod session;
mod sources;

use std::{path::PathBuf, pin::pin};

use clap::Args;
use futures::{Stream, StreamExt, stream};
use images::package::Artifact;
use kube::Client;
use runtime_ipc::keyvalue;
use serde_json::json;
use tokio::time::Instant;

pub use self::{
    build::BuildError, error::RunError, ingress::Served, logs::copy as copy_log, objects::Objects,
    observer::is_app_event, removals::between_templates as template_removals,
};
use self::{
    manifests::{Kind, WorkloadOptions},
    project::Project,
    session::Session,
    sources::SourceWatcher,
};
use crate::{
    CliError,
    cluster::ClusterOptions,
    local_cluster,
    output::{print_error, print_hint, print_line},
    push, shutdown, values,
};

/// Arguments of `coracle run`.
#[derive(Debug, Args)]
pub struct Run {
    /// A .wasm file, a spin.toml, the directory of a Spin, Rust, JavaScript, Python or Go project, or an image
    /// reference with a tag or digest
    #[arg(default_value = ".")]
    path: PathBuf,
    /// Name of the app's objects. Defaults to the name of the file or directory
    #[arg(long, value_parser = values::app_name)]
    name: Option<String>,
    /// Namespace to run in. Defaults to that of the kubeconfig's context
    #[arg(short, long, value_parser = values::namespace)]
    namespace: Option<String>,
    #[command(flatten)]
    workload: WorkloadOptions,
    /// Deploy the existing binaries of a Spin application, without running its build commands
    #[arg(long)]
    no_build: bool,
    /// Rebuild and redeploy whenever a source file changes
    #[arg(short, long)]
    watch: bool,
    /// Exit once the app is ready, instead of following its logs
    #[arg(short, long, conflicts_with_all = ["watch", "rm"])]
    detach: bool,
    /// Delete the app's objects on exit
    #[arg(long)]
    rm: bool,
    /// Remove the settings of omitted options from an existing app without confirmation
    #[arg(short, long)]
    yes: bool,
    /// How long to wait for the app to become ready
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
    /// Build and print the manifests, without contacting a cluster
    #[arg(long, conflicts_with_all = ["watch", "detach", "rm"])]
    dry_run: bool,
    /// Output format of --dry-run [default: yaml]
    #[arg(short, long, requires = "dry_run", value_parser = ["yaml", "json"])]
    output: Option<String>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// The namespace and name of an app's objects.
struct Target {
    namespace: String,
    name: String,
}

/// A packaged build.
struct Build {
    image: Image,
    kind: Kind,
    /// When the build tools exited.
    finished: Instant,
}

enum Image {
    /// `output` is the Wasm binary or the Spin manifest.
    Built {
        output: PathBuf,
        artifact: Box<Artifact>,
    },
    Reference(String),
}

impl Image {
    /// Returns the reference that the Pods use. A built image has it once it is pushed.
    fn reference(&self, target: &Target) -> Result<String, CliError> {
        match self {
            Self::Built { artifact, .. } => push::reference(artifact, &target.repository()),
            Self::Reference(reference) => Ok(reference.clone()),
        }
    }
}

impl Target {
    /// The app's repository in the cluster registry.
    fn repository(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

impl Run {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), CliError> {
        let project = Project::detect(&self.path)?;
        let project = if self.no_build { project.without_build()? } else { project };
        let target = Target {
            namespace: self.namespace.clone().unwrap_or_else(|| self.cluster.default_namespace()),
            name: self.name.clone().map_or_else(|| project.default_name(), Ok)?,
        };
        if self.dry_run {
            return self.print_manifests(&target, &self.build(&project).await?);
        }

        // Fails before the build, which may take minutes.
        self.cluster.select()?;

        let mut connected = None;
        let result = tokio::select! {
            result = self.develop(&project, &target, &mut connected) => result,
            () = shutdown::listen()? => Err(CliError::Exit(shutdown::INTERRUPTED)),
        };

        let Target { namespace, name } = &target;
        match connected {
            Some(client) if self.rm => {
                let deleted = Objects::new(client, namespace, name).delete().await;
                result.and(deleted.map(drop))
            }
            Some(_) if matches!(result, Err(CliError::Exit(shutdown::INTERRUPTED))) => {
                print_hint(&format!(
                    "\n{name} stays in the cluster. Delete it with\n  coracle delete {name} -n {namespace}{}",
                    self.cluster.flags()
                ));
                result
            }
            _ => result,
        }
    }

    /// Builds and deploys. Sets `connected` before it changes the app, and after any confirmation.
    async fn develop(
        &self,
        project: &Project,
        target: &Target,
        connected: &mut Option<Client>,
    ) -> Result<(), CliError> {
        let mut builds = pin!(self.builds(project)?);
        let first = loop {
            match builds.next().await {
                Some(Ok(build)) => break build,
                Some(Err(error)) if self.watch => print_error(&error),
                Some(Err(error)) => return Err(error),
                None => return Err(CliError::Exit(1)),
            }
        };

        let (client, started) = self.connect().await?;
        let mut session = Session::start(self, target, client, connected).await?;
        if started {
            session.expect_cluster_start_up();
        }
        session.run(first, builds).await
    }

    /// Yields one build and, with `--watch`, another after each change.
    fn builds(&self, project: &Project) -> Result<impl Stream<Item = Result<Build, CliError>>, CliError> {
        let failed = |source| CliError::System { action: "watch the source files", source };
        // The watcher starts first, so that it sees edits made during the first build.
        let watcher = self.watch.then(|| SourceWatcher::new(|| project.sources())).transpose().map_err(failed)?;

        let rebuilds = stream::unfold(watcher, move |watcher| async move {
            let mut watcher = watcher?;
            Some(match watcher.changed().await {
                Ok(()) => (self.build(project).await, Some(watcher)),
                Err(error) => (Err(failed(error)), None),
            })
        });
        Ok(stream::once(self.build(project)).chain(rebuilds).fuse())
    }

    async fn build(&self, project: &Project) -> Result<Build, CliError> {
        let output = match build::build(project).await? {
            build::Built::Reference(reference) => {
                let image = Image::Reference(reference);
                return Ok(Build { image, kind: self.workload.kind(None)?, finished: Instant::now() });
            }
            build::Built::File(output) => output,
        };
        let finished = Instant::now();
        let artifact = Box::new(Artifact::from_path(&output)?);
        let exports = match &artifact.app {
            Some(app) if app.serves_http() => Some(images::Kind::Http),
            Some(app) if app.is_command() => Some(images::Kind::Command),
            Some(_) => Some(images::Kind::Events),
            None => artifact.interfaces.values().next().and_then(images::Interface::kind),
        };
        if exports.is_none() {
            return Err(RunError::NoEntryPoint(output).into());
        }
        Ok(Build { image: Image::Built { output, artifact }, kind: self.workload.kind(exports)?, finished })
    }

    /// Starts the local cluster if it is selected and not running. Returns a client, and whether it was started.
    async fn connect(&self) -> Result<(Client, bool), CliError> {
        let started = match self.cluster.local_cluster()? {
            Some(local) => local.start().await?,
            None => false,
        };

        let client = self.cluster.client()?;
        print_hint(&format!("Deploying to {}", self.cluster.describe()?));
        if started {
            local_cluster::wait_for_node(&client).await?;
        }
        Ok((client, started))
    }

    fn print_manifests(&self, target: &Target, build: &Build) -> Result<(), CliError> {
        let image = build.image.reference(target)?;
        let scope = data_defaults::new_scope(&build.image, &target.name).map(|scope| scope.to_string());
        let mut defaults = vec![(runtime_ipc::sqlite::ANNOTATION, runtime_ipc::sqlite::CLUSTER)];
        defaults.extend(scope.as_deref().map(|scope| (keyvalue::ANNOTATION, scope)));

        let objects = self.workload.workload(build.kind, target, &image, &target.name, &defaults).objects;
        if self.output.as_deref() == Some("json") {
            print_line(&format!("{:#}", json!({"apiVersion": "v1", "kind": "List", "items": objects})));
        } else {
            let documents = objects.iter().map(|object| yaml::to_string(object).expect("JSON is valid YAML"));
            print_line(documents.collect::<Vec<_>>().join("---\n").trim_end());
        }

        if let Image::Built { output, .. } = &build.image {
            print_hint("Unless this version has run before, push its image first:");
            print_hint(&format!("  coracle image push {} {}", output.display(), target.repository()));
        }
        Ok(())
    }
}

#[cfg(test)]
fn parse_workload(arguments: &[&str]) -> WorkloadOptions {
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        run: Run,
    }

    TestCli::parse_from([&["run"], arguments].concat()).run.workload
}
