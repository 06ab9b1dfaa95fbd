//! `coracle run` and `coracle deploy`: from a Wasm binary or a project to a URL.
//!
//! ```text
//!   plan ─► build ─► manifests ─► removals ─► push ─► release command ─► rollout ─► node_port, port_forward or ingress
//!      ▲
//!   sources (--watch)
//! ```
//!
//! `session` drives the steps from `manifests` on. Stdout carries only the URL and the app's logs.

mod autoscaler;
mod build;
mod channel;
mod data_defaults;
mod error;
mod foreign_fields;
mod hosts;
mod ingress;
mod linux_pod;
mod manifests;
mod mounts;
mod node_port;
mod objects;
mod overrides;
mod plan;
pub(crate) mod port_forward;
mod project;
mod removals;
mod session;
mod sources;
mod volume_sources;

use std::{io, path::PathBuf, pin::pin};

use build_context::Filter;
use clap::{Arg, Args};
use futures::{Stream, StreamExt, stream};
use images::package::{Artifact, Assets};
use kube::Client;
use pod_annotations::{KEY_VALUE, SQLITE, sqlite::CLUSTER};
use serde_json::{Value, json};
use tokio::time::Instant;

pub use self::{
    build::BuildError, error::RunError, ingress::Served, objects::Objects,
    removals::between_templates as template_removals,
};
use self::{
    build::{Built, linux::LinuxImage},
    manifests::{Existing, Kind, WorkloadOptions},
    plan::{Origin, Plan},
    session::Session,
    sources::{Source, SourceWatcher},
};
pub(crate) use self::{
    build::{
        check_wasm,
        linux::{default_base, download_image},
        list_files, with_outputs,
    },
    linux_pod::{ARCHITECTURES, is_linux_target},
    manifests::{APP_LABEL, DEFAULT_PORT, REVISION_LABEL, VARIABLE_PREFIX, escape, push_item},
    objects::{delete_object, is_managed},
    overrides::variable_env,
    project::{
        Adapter, Language, Project, Sources, data_paths, derive_name, is_image_reference, javascript, linux, listener,
        marker_files, read_package, read_spin_manifest,
    },
};
use crate::{
    CliError,
    channel::PublishOptions,
    cluster::ClusterOptions,
    heading, init, local_cluster,
    output::{print_error, print_hint, print_line},
    push::{self, Payload},
    rollout, secret, shipped, shutdown, static_files,
    task::release,
    values,
};

/// Arguments of `coracle run`.
#[derive(Debug, Args)]
pub struct Run {
    /// A .wasm file, a coracle.toml, a spin.toml, the directory of a project or a static site, or an image reference
    /// with a tag or digest. Defaults to the current project
    path: Option<PathBuf>,
    /// Name of the app's objects. Defaults to that in coracle.toml, or the name of the file or directory
    #[arg(long, value_parser = values::app_name)]
    name: Option<String>,
    /// Namespace to run in. Defaults to that in coracle.toml, or of the kubeconfig's context
    #[arg(short, long, value_parser = values::namespace)]
    namespace: Option<String>,
    /// Environment of coracle.toml to apply
    #[arg(long, value_name = "NAME", help_heading = heading::WORKLOAD)]
    environment: Option<String>,
    #[command(flatten)]
    workload: WorkloadOptions,
    /// Deploy the existing files, without running the build commands of spin.toml or coracle.toml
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
    /// Deploy without confirmation, even if that removes the settings of omitted options
    #[arg(short, long)]
    yes: bool,
    /// How long to wait for the app to become ready
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
    /// Build and print the manifests, without contacting a cluster
    #[arg(long, conflicts_with_all = ["watch", "detach", "rm"])]
    dry_run: bool,
    /// Build and list the project's files that a deployment would ship, without contacting a cluster
    #[arg(long, conflicts_with_all = ["watch", "detach", "rm", "dry_run"])]
    list_files: bool,
    /// Output format of --dry-run [default: yaml]
    #[arg(short, long, requires = "dry_run", value_parser = ["yaml", "json"])]
    output: Option<String>,
    #[command(flatten)]
    cluster: ClusterOptions,
    /// Those of a Linux image whose project names none, in place of the nodes'.
    #[arg(skip)]
    default_architectures: Vec<String>,
}

/// Arguments of `coracle deploy`.
#[derive(Debug, Args)]
#[command(mut_args = hide_if_attached)]
pub struct Deploy {
    #[command(flatten)]
    run: Run,
    /// Publish the app to a channel for the sites of this hub, instead of running it here. NAME defaults to the app's
    #[arg(long, value_name = "[NAME:]TAG", conflicts_with_all = ["dry_run", "list_files"], help_heading = heading::FLEET)]
    channel: Option<String>,
    #[command(flatten)]
    publish: PublishOptions,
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
    /// See [`rollout::describe_commit`].
    commit: Option<String>,
    /// The flags, merged with the project file as it was read for this build.
    options: WorkloadOptions,
    filter: Filter,
}

enum Image {
    /// `output` is the Wasm binary, the Spin manifest, the list of an adapted app's files, or the directory of a static site.
    Built {
        output: PathBuf,
        artifact: Box<Artifact>,
    },
    Linux(Box<LinuxImage>),
    Reference(String),
}

impl Build {
    /// Returns the objects for a cluster that is not known, with the data locations of a new app.
    fn manifests(&self, target: &Target, secret: &str, existing: &Existing) -> Result<Vec<Value>, CliError> {
        let image = self.image.reference(target)?;
        let scope = data_defaults::new_scope(&self.image, &target.name).map(|scope| scope.to_string());
        let mut defaults = Vec::from_iter((!self.options.is_linux_target()).then_some((SQLITE.key, CLUSTER)));
        defaults.extend(scope.as_deref().map(|scope| (KEY_VALUE.key, scope)));

        Ok(self.options.workload(self.kind, target, &image, secret, &defaults, existing).objects)
    }

    fn print_files(&self) {
        match &self.image {
            Image::Built { artifact, .. } => {
                let files = shipped::own_files(&self.filter, artifact);
                shipped::print_list(files.iter().map(|path| self.filter.name(path)), &artifact.published);
            }
            Image::Linux(image) => shipped::print_list(image.files.clone(), &[]),
            Image::Reference(_) => shipped::print_list([], &[]),
        }
    }
}

impl Image {
    /// Returns the reference that the Pods use. A built image has it once it is pushed.
    fn reference(&self, target: &Target) -> Result<String, CliError> {
        match self {
            Self::Reference(reference) => Ok(reference.clone()),
            Self::Built { artifact, .. } => push::reference(&Payload::from(&**artifact), &target.repository()),
            Self::Linux(image) => push::reference(&image.content, &target.repository()),
        }
    }

    /// Pushes the image to the cluster registry, if it was built.
    async fn push(&self, client: &Client, target: &Target) -> Result<(), CliError> {
        let payload = match self {
            Self::Reference(_) => return Ok(()),
            Self::Built { artifact, .. } => &Payload::from(&**artifact),
            Self::Linux(image) => &image.content,
        };
        push::push(client, payload, &target.repository()).await
    }
}

impl Target {
    /// The app's repository in the cluster registry.
    fn repository(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

impl Deploy {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), CliError> {
        let Self { run, channel, publish } = self;
        if run.watch || run.rm || run.workload.port_forward.is_some() {
            return Err(CliError::Usage("--watch, --rm and --port-forward need `coracle run`".to_owned()));
        }
        match channel {
            Some(channel) => Box::pin(channel::publish(run, &channel, &publish)).await,
            None if publish.needs_channel() => Err(CliError::Usage("--no-wait needs --channel".to_owned())),
            None => Run { detach: true, ..run }.run().await,
        }
    }
}

impl Run {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), CliError> {
        let origin = Origin::locate(&self)?;
        let Plan { project, name, namespace, options, .. } = origin.plan(&self)?;
        let target = Target { namespace: namespace.unwrap_or_else(|| self.cluster.default_namespace()), name };
        for warning in init::warnings(&project) {
            print_hint(&format!("warning: {warning}"));
        }
        if self.dry_run || self.list_files {
            let build = self.build(&origin, &target, None, None::<&mut SourceWatcher<fn() -> _>>).await?;
            if self.list_files {
                build.print_files();
                return Ok(());
            }
            return self.print_manifests(&target, &build);
        }

        // Fails before the build, which may take minutes.
        self.cluster.select()?;

        let mut connected = None;
        let result = tokio::select! {
            result = self.develop(&origin, &target, &project, &options.required_secrets, &mut connected) => result,
            () = shutdown::listen()? => Err(CliError::Exit(shutdown::INTERRUPTED)),
        };

        let Target { namespace, name } = &target;
        match connected {
            Some(client) if self.rm => {
                let deleted = Objects::new(client, namespace, name).delete().await;
                result.and(deleted.map(drop))
            }
            Some(client) if matches!(result, Err(CliError::Exit(shutdown::INTERRUPTED))) => {
                if release::is_running(&client, namespace, name).await {
                    print_hint(&format!(
                        "\nThe release command continues in the cluster, and {name} keeps its version. To finish the \
                         deployment, repeat the command"
                    ));
                } else if rollout::print_interruption(&client, namespace, name).await {
                    print_hint("To finish the deployment, repeat the command");
                } else if !self.detach {
                    print_hint(&format!(
                        "\n{name} stays in the cluster. Delete it with\n  coracle delete {name} -n {namespace}{}",
                        self.cluster.flags()
                    ));
                }
                result
            }
            _ => result,
        }
    }

    /// Builds and deploys. Sets `connected` before it changes the app, and after any confirmation.
    async fn develop(
        &self,
        origin: &Origin,
        target: &Target,
        project: &Project,
        required_secrets: &[String],
        connected: &mut Option<Client>,
    ) -> Result<(), CliError> {
        // A missing secret is reported before the build, even if the local cluster has to start for that. A Linux image
        // depends on the nodes.
        let mut connection = None;
        if !required_secrets.is_empty() || matches!(project, Project::Linux(_)) {
            let (client, started) = self.connect().await?;
            secret::check(&client, &target.namespace, &target.name, required_secrets).await?;
            connection = Some((client, started));
        }

        let early_client = connection.as_ref().map(|(client, _)| client.clone());
        let mut builds = pin!(self.builds(origin, target, early_client.as_ref())?);
        let first = loop {
            match builds.next().await {
                Some(Ok(build)) => break build,
                Some(Err(error)) if self.watch => print_error(&error),
                Some(Err(error)) => return Err(error),
                None => return Err(CliError::Exit(1)),
            }
        };

        let (client, started) = match connection {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let mut session = Session::start(self, target, client, connected).await?;
        if started {
            session.expect_cluster_start_up();
        }
        session.run(first, builds).await
    }

    /// Yields one build and, with `--watch`, another after each change.
    fn builds(
        &self,
        origin: &Origin,
        target: &Target,
        client: Option<&Client>,
    ) -> Result<impl Stream<Item = Result<Build, CliError>>, CliError> {
        // The watcher starts first, so that it sees edits made during the first build.
        let watcher =
            self.watch.then(|| SourceWatcher::new(move || origin.sources(self))).transpose().map_err(watch_failed)?;

        // The state is `None` after the last build.
        let builds = stream::unfold(Some((watcher, true)), move |state| async move {
            let (mut watcher, is_first) = state?;
            if !is_first && let Err(error) = watcher.as_mut()?.changed().await {
                return Some((Err(watch_failed(error)), None));
            }
            let build = self.build(origin, target, client, watcher.as_mut()).await;
            Some((build, Some((watcher, false))))
        });
        Ok(builds.fuse())
    }

    async fn build(
        &self,
        origin: &Origin,
        target: &Target,
        client: Option<&Client>,
        watcher: Option<&mut SourceWatcher<impl Fn() -> Vec<Source>>>,
    ) -> Result<Build, CliError> {
        let mut plan = origin.plan(self)?;
        if plan.name != target.name || plan.namespace.as_ref().is_some_and(|namespace| *namespace != target.namespace) {
            return Err(CliError::Usage("the app's name or namespace has changed; run the command again".to_owned()));
        }

        let commit = async { rollout::describe_commit(origin.dir()?).await };
        let build = async {
            if build::run_command(&plan.project).await? {
                // The command may have generated a configuration.
                plan = origin.plan(self)?;
            }
            if let Some(generated) = &plan.generated {
                generated.report();
            }
            if matches!(plan.project, Project::Linux(_)) && plan.options.architectures.is_empty() {
                plan.options.architectures.clone_from(&self.default_architectures);
            }
            complete(&plan.project, &mut plan.options, client).await?;
            build::build(&plan.project, &target.name, &plan.options, &plan.filter).await
        };
        let (commit, built) = tokio::join!(commit, build);

        if let Some(watcher) = watcher {
            // Otherwise a build that generates assets would trigger itself.
            plan.options.packaged_dirs().try_for_each(|dir| watcher.skip_changes(&dir)).map_err(watch_failed)?;
        }
        Ok(Build { commit, ..package(built?, plan.options, plan.filter)? })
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
        let objects = build.manifests(target, &target.name, &Existing::default())?;
        if self.output.as_deref() == Some("json") {
            print_line(&format!("{:#}", json!({"apiVersion": "v1", "kind": "List", "items": objects})));
        } else {
            let documents = objects.iter().map(|object| yaml::to_string(object).expect("JSON is valid YAML"));
            print_line(documents.collect::<Vec<_>>().join("---\n").trim_end());
        }

        if let Some(command) = build.options.release_command() {
            print_hint(&format!(
                "warning: these manifests do not run the release command; run `coracle task -- {command}`"
            ));
        }

        let output = match &build.image {
            Image::Built { output, .. } => output.clone(),
            Image::Linux(image) => image.write_layout()?,
            Image::Reference(_) => return Ok(()),
        };
        print_hint("Unless this version has run before, push its image first:");
        let assets = assets_of(&build.options, &build.filter)?;
        print_hint(&format!("  {}", push::command(&output, assets.as_ref(), &target.repository())));
        Ok(())
    }
}

/// Adds the content of the files that `options` name, and the architectures of the Linux target.
async fn complete(project: &Project, options: &mut WorkloadOptions, client: Option<&Client>) -> Result<(), CliError> {
    options.read_files()?;
    if let Project::Linux(_) = project {
        options.architectures = linux_pod::select_architectures(client, &options.architectures).await?;
    }
    Ok(())
}

fn assets_of(options: &WorkloadOptions, filter: &Filter) -> Result<Option<Assets>, CliError> {
    let Some(directory) = &options.assets else { return Ok(None) };
    let include = options.has_project_file.then(|| filter.include.clone());
    static_files::select(directory, options.fallback.clone(), options.handler_first.clone(), include).map(Some)
}

/// Packages the output of a build, and checks that the options apply to it.
fn package(built: Built, mut options: WorkloadOptions, filter: Filter) -> Result<Build, CliError> {
    let finished = Instant::now();
    let unusable = |reason: &str| Err(CliError::Usage(reason.to_owned()));
    let assets = assets_of(&options, &filter)?;
    if let Built::Adapted(_, adapter) = built {
        options.add_adapter_defaults(adapter);
    }

    let (image, exports) = match (built, assets) {
        (_, None) if options.fallback.is_some() => return unusable("--fallback needs --assets"),
        (_, None) if options.handler_first.is_some() => return unusable("--handler-first needs --assets"),
        (Built::Reference(_), Some(_)) => return unusable("assets (--assets) cannot be added to an image reference"),
        (Built::Reference(reference), None) => (Image::Reference(reference), None),
        (Built::Linux(image), _) => (Image::Linux(image), None),
        (Built::Site, _) if options.has_migrations() || options.mounts.has_schema() || !options.triggers.is_empty() => {
            return unusable("migrations, a schema and triggers need a handler, and this app is a static site");
        }
        (Built::Site, None) => return unusable("a static site needs --assets"),
        (Built::Site, Some(assets)) => {
            let artifact = Box::new(Artifact::from_assets(&assets)?);
            (Image::Built { output: assets.directory, artifact }, Some(images::Kind::Http))
        }
        (Built::File(output) | Built::Adapted(output, _), assets) => {
            let mut artifact = Artifact::from_path(&output)?;
            if !options.triggers.is_empty() && artifact.app.is_some() {
                return unusable("a Spin application declares its triggers in spin.toml, not in coracle.toml");
            }
            let exports = entry_point(&artifact).ok_or_else(|| RunError::NoEntryPoint(output.clone()))?;
            if let Some(assets) = &assets {
                artifact = match artifact.with_assets(assets) {
                    Err(error) if static_files::is_only_configuration(assets, &error) => {
                        options.assets = None;
                        Artifact::from_path(&output)?
                    }
                    artifact => artifact?,
                };
            }
            (Image::Built { output, artifact: Box::new(artifact) }, Some(exports))
        }
    };

    if let Image::Built { artifact, .. } = &image {
        shipped::check(&filter, artifact)?;
        static_files::print_omissions(artifact);
    }

    let kind = options.kind(exports)?;
    if kind == Kind::Job && options.release_command().is_some() {
        return unusable("`release_command` (--release-command) needs a server or a handler, and this app is a Job");
    }
    options.may_be_linux = exports.is_none();
    options.check_health(kind)?;
    options.read_migrations()?;
    Ok(Build { image, kind, finished, commit: None, options, filter })
}

fn watch_failed(source: io::Error) -> CliError {
    CliError::System { action: "watch the source files", source }
}

fn entry_point(artifact: &Artifact) -> Option<images::Kind> {
    match &artifact.app {
        Some(app) if app.serves_http() => Some(images::Kind::Http),
        Some(app) if app.is_command() => Some(images::Kind::Command),
        Some(_) => Some(images::Kind::Events),
        None => artifact.interfaces.values().next().and_then(images::Interface::kind),
    }
}

/// Hides the options that concern a command which stays attached to the app.
fn hide_if_attached(option: Arg) -> Arg {
    if ["watch", "detach", "rm", "port_forward"].contains(&option.get_id().as_str()) {
        option.hide(true)
    } else {
        option
    }
}

#[cfg(test)]
fn parse_workload(arguments: &[&str]) -> WorkloadOptions {
    parse(arguments).workload
}

#[cfg(test)]
fn parse(arguments: &[&str]) -> Run {
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        run: Run,
    }

    TestCli::parse_from([&["run"], arguments].concat()).run
}
