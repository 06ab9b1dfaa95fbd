//! `coracle run` and `coracle deploy`: from a Wasm binary or a project to a URL.
//!
//! `project` builds each version, and `session` hands it to `rollout`. Stdout carries only the URL and the app's logs.

mod channel;
mod flags;
mod image;
pub(crate) mod port_forward;
mod session;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, pin::pin};

use clap::{Arg, Args};
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    heading, local_cluster,
    output::{print_error, print_hint, print_line},
    shutdown, values,
};
use futures::{StreamExt, stream};
use project::{Build, Existing, Image, Overrides, Pipeline, Plan, Project, Target};
use rollout::{AppClient, Owner, deploy::MIN_READY_SECONDS, objects::Objects, secret, task::release};
use serde_json::json;

use self::{flags::WorkloadFlags, session::Session};
use crate::{ClientError, channel::PublishOptions, events, push, table::print_table};

/// Arguments of `coracle run`.
#[derive(Debug, Args)]
pub struct Run {
    /// A .wasm file, a coracle.toml, a spin.toml, the directory of a project or a static site, or an image reference
    /// with a tag or digest. Defaults to the current project
    path: Option<PathBuf>,
    /// Name of the app's objects. Defaults to that in coracle.toml, or the name of the file or directory
    #[arg(long, value_parser = project::values::app_name)]
    name: Option<String>,
    /// Namespace to run in. Defaults to that in coracle.toml, or of the kubeconfig's context
    #[arg(short, long, value_parser = values::namespace)]
    namespace: Option<String>,
    /// Environment of coracle.toml to apply
    #[arg(long, value_name = "NAME", help_heading = heading::WORKLOAD)]
    environment: Option<String>,
    #[command(flatten)]
    workload: WorkloadFlags,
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
    /// Deploy without confirmation, even if that removes the settings of omitted options, leaves data behind, or takes over
    /// the app of another project
    #[arg(short, long)]
    yes: bool,
    /// How long to wait for the app to become ready
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
    /// How long a Linux app or a Wasm command must keep running once it is ready. A crash in that time undoes the deployment.
    /// The sites of a channel always use the default
    #[arg(long, env = "CORACLE_MIN_READY", default_value_t = MIN_READY_SECONDS, value_name = "SECONDS")]
    #[arg(help_heading = heading::WORKLOAD)]
    min_ready: u32,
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

impl Deploy {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        let Self { run, channel, publish } = self;
        if run.watch || run.rm || run.workload.port_forward.is_some() {
            return Err(CliError::Usage("--watch, --rm and --port-forward need `coracle run`".to_owned()).into());
        }
        match channel {
            Some(channel) => Box::pin(channel::publish(&run, &channel, &publish)).await,
            None if publish.needs_channel() => {
                Err(CliError::Usage("--no-wait, --allow-secrets and the options of waves need --channel".to_owned())
                    .into())
            }
            None => Run { detach: true, ..run }.run().await,
        }
    }
}

impl Run {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        let default_namespace = || self.cluster.default_namespace();
        let (mut pipeline, plan) = Pipeline::new(self.overrides(), default_namespace, events::build_reporter())?;
        if self.list_files {
            print_files(&pipeline.build().await?);
            return Ok(());
        }
        if self.dry_run {
            return self.print_manifests(&pipeline.target, &pipeline.build().await?);
        }

        // Fails before the build, which may take minutes.
        self.cluster.select()?;

        let mut connected = None;
        let mut is_interrupted = false;
        let result = tokio::select! {
            result = self.develop(&mut pipeline, &plan, &mut connected) => result,
            () = shutdown::listen()? => {
                is_interrupted = true;
                Err(CliError::Exit(shutdown::INTERRUPTED).into())
            }
        };

        let Some(app) = connected else { return result };
        if self.rm {
            let deleted = Objects::new(&app).delete().await;
            return result.and(deleted.map(drop).map_err(ClientError::from));
        }
        if is_interrupted {
            self.print_interruption(&app).await;
        }
        result
    }

    fn overrides(&self) -> Overrides {
        Overrides {
            path: self.path.clone(),
            name: self.name.clone(),
            namespace: self.namespace.clone(),
            environment: self.environment.clone(),
            no_build: self.no_build,
            workload: self.workload.clone().into(),
        }
    }

    /// Builds and deploys. Sets `connected` before it changes the app, and after any confirmation.
    async fn develop(
        &self,
        pipeline: &mut Pipeline,
        plan: &Plan,
        connected: &mut Option<AppClient>,
    ) -> Result<(), ClientError> {
        let owner = pipeline.owner().await;

        // A missing secret is reported before the build, even if the local cluster has to start for that. A Linux image
        // depends on the nodes.
        let mut connection = None;
        if !plan.options.required_secrets.is_empty() || matches!(plan.project, Project::Linux(_)) {
            let (app, started) = self.connect(&pipeline.target, owner.as_ref()).await?;
            secret::check(&app, &plan.options.required_secrets).await?;
            pipeline.cluster = Some(app.client.clone());
            connection = Some((app, started));
        }

        let builds =
            if self.watch { pipeline.watch()?.left_stream() } else { stream::once(pipeline.build()).right_stream() };
        let mut builds = pin!(builds);
        let first = loop {
            match builds.next().await {
                Some(Ok(build)) => break build,
                Some(Err(error)) if self.watch => print_error(&error),
                Some(Err(error)) => return Err(error.into()),
                None => return Err(CliError::Exit(1).into()),
            }
        };

        let (app, started) = match connection {
            Some(connection) => connection,
            None => self.connect(&pipeline.target, owner.as_ref()).await?,
        };
        Session::start(self, &pipeline.target, owner, app, started, connected).await?.run(first, builds).await
    }

    async fn print_interruption(&self, app: &AppClient) {
        let AppClient { namespace, name, .. } = app;
        if release::is_running(app).await {
            print_hint(&format!(
                "\nThe release command continues in the cluster, and {name} keeps its version. To finish the deployment, repeat \
                 the command"
            ));
        } else if events::print_interruption(app).await {
            print_hint("To finish the deployment, repeat the command");
        } else if !self.detach {
            let flags = self.cluster.flags();
            print_hint(&format!(
                "\n{name} stays in the cluster. Delete it with\n  coracle delete {name} -n {namespace}{flags}"
            ));
        }
    }

    /// Starts the local cluster if it is selected and not running, and checks that no other project than `owner` has the app.
    /// Returns a client, and whether the cluster was started.
    async fn connect(&self, target: &Target, owner: Option<&Owner>) -> Result<(AppClient, bool), ClientError> {
        let started = match self.cluster.local_cluster()? {
            Some(local) => local.start().await?,
            None => false,
        };

        let client = self.cluster.client()?;
        print_hint(&format!("Deploying to {}", self.cluster.describe()?));
        if started {
            local_cluster::wait_for_node(&client).await?;
        }

        let app = events::app_client(client, &target.namespace, &target.name);
        if let Some(owner) = owner.filter(|_| !self.yes) {
            owner.check(&app.name, Owner::read(&app).await?)?;
        }
        Ok((app, started))
    }

    fn print_manifests(&self, target: &Target, build: &Build) -> Result<(), ClientError> {
        build.reject_local_variables(&[])?;
        let objects =
            build.manifests(target, &image::reference(&build.image, target)?, &target.name, &Existing::default());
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
        let assets = build.assets()?;
        print_hint(&format!("  {}", push::command(&output, assets.as_ref(), &target.repository())));
        Ok(())
    }
}

/// Lists the paths in the project that only the app can read, and the URL paths that anybody can.
fn print_files(build: &Build) {
    let private = build.private_files().into_iter().map(|path| ["private".to_owned(), path]);
    let public = build.public_files().iter().map(|path| ["public".to_owned(), path.clone()]);
    print_table(&["ACCESS", "PATH"], private.chain(public));
}

/// Hides the options that concern a command which stays attached to the app.
fn hide_if_attached(option: Arg) -> Arg {
    if ["watch", "detach", "rm", "port_forward"].contains(&option.get_id().as_str()) {
        option.hide(true)
    } else {
        option
    }
}
