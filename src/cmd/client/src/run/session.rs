//! Deploys each build, and stays attached to the app in between.

use std::{future::pending, net::SocketAddr, time::Duration};

use cli_base::{
    CliError,
    output::{print_error, print_hint, print_line},
};
use component_base::errors::printable;
use futures::{Stream, StreamExt};
use project::{Build, Target};
use rollout::{
    AppClient, Owner,
    deploy::{Deployer, Outcome, Version},
    guards::Review,
    objects::Objects,
    secret, written_files,
};

use super::{Run, image, port_forward::PortForward};
use crate::{ClientError, files, prompt};

/// The connection to the cluster, and the state that outlives one rollout.
pub struct Session<'a> {
    options: &'a Run,
    target: &'a Target,
    /// Recorded with the first change.
    owner: Option<Owner>,
    app: AppClient,
    /// Set before the first change of the app. Until then, `--rm` must not delete it.
    connected: &'a mut Option<AppClient>,
    deployer: Deployer,
    port_forward: Option<PortForward>,
    /// The last URL that was printed.
    url: Option<String>,
}

impl<'a> Session<'a> {
    /// Starts watching the app's objects. `is_cluster_starting` is whether this command has started the cluster.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or rejects the watches.
    pub async fn start(
        options: &'a Run,
        target: &'a Target,
        owner: Option<Owner>,
        app: AppClient,
        is_cluster_starting: bool,
        connected: &'a mut Option<AppClient>,
    ) -> Result<Self, ClientError> {
        let mut deployer = Deployer::start(&app, Duration::from_secs(options.timeout.into()), !options.detach).await?;
        if is_cluster_starting {
            deployer.expect_cluster_start_up();
        }
        Ok(Self { options, target, owner, app, connected, deployer, port_forward: None, url: None })
    }

    /// Deploys `build` and then each of `builds`, until the Job has exited, `--detach` is satisfied or something fails.
    /// With `--watch`, failures are printed, and it returns only if the user declines the removals.
    ///
    /// # Errors
    /// Fails with [`CliError::Exit`] if the Job fails.
    pub async fn run(
        mut self,
        mut build: Build,
        mut builds: impl Stream<Item = Result<Build, project::Error>> + Unpin,
    ) -> Result<(), ClientError> {
        loop {
            let version = self.prepare(&build).await;
            let local_port = build.options.port_forward.unwrap_or(0);
            // A newer build interrupts the rollout, which the next one recovers from like any other interruption.
            build = tokio::select! {
                biased;
                result = Box::pin(self.serve(version, local_port)) => return result,
                build = next_build(&mut builds) => build,
            };
        }
    }

    /// Checks a build, confirms its removals and pushes its image. The app keeps its version.
    async fn prepare(&mut self, build: &Build) -> Result<Version, ClientError> {
        let app = &self.app;
        let image = image::reference(&build.image, self.target)?;
        let objects = Objects::new(app);
        let (deployed, secrets) =
            tokio::try_join!(async { Ok(objects.read().await?) }, secret::check(app, &build.options.required_secrets))?;
        let has_secrets = secrets.is_some();
        let is_new = deployed.template().is_none();
        if is_new && !has_secrets && !self.options.yes {
            build.reject_local_database()?;
        }
        build.reject_local_variables(&secrets.unwrap_or_default())?;

        let mut workload = build.workload(app, &image, &deployed, has_secrets).await?;
        written_files::attach_to_workload(app, &mut workload, self.timeout()).await?;
        let review = Review::of(app, &deployed, &workload).await?;
        self.confirm(&review).await?;

        *self.connected = Some(app.clone());
        if is_new {
            objects.create_namespace().await?;
            objects.wait_for_service_account().await;
        }
        if let Some(owner) = &self.owner {
            owner.claim(app).await?;
            self.owner = None;
        }
        image::push(&build.image, &app.client, self.target).await?;
        Ok(Version { image, workload, review, commit: build.commit.clone(), built_at: build.finished })
    }

    /// Prints the removals and the risks. A risk needs `--yes` or a confirmation. So does any removal at a terminal, before the
    /// session's first change.
    async fn confirm(&self, Review { removals, risks, .. }: &Review) -> Result<(), ClientError> {
        for removal in removals.iter().chain(risks.iter().filter(|risk| !removals.contains(risk))) {
            print_hint(&printable(&format!("warning: this run {removal}")));
        }

        let confirms_removals = !removals.is_empty() && self.connected.is_none() && prompt::is_at_terminal();
        if self.options.yes || (risks.is_empty() && !confirms_removals) {
            return Ok(());
        }

        let question = format!("Deploy {} with these changes?", self.target.name);
        if prompt::confirm_at_terminal(question).await { Ok(()) } else { Err(ClientError::Declined) }
    }

    /// Deploys a version. It returns only when the command is done.
    async fn serve(&mut self, version: Result<Version, ClientError>, local_port: u16) -> Result<(), ClientError> {
        let result = async { self.deploy(&version?, local_port).await }.await;
        match result {
            Ok(true) if !self.options.detach => {}
            Err(ClientError::Declined) => return result.map(drop),
            _ if !self.options.watch => return result.map(drop),
            Ok(_) | Err(ClientError::Cli(CliError::Exit(_))) => print_hint("Waiting for changes"),
            Err(error) => print_error(&error),
        }
        Ok(self.deployer.follow().await?)
    }

    /// Prints the URL, unless it is that of the previous version, and then watches for crashes. Returns whether the app still runs.
    async fn deploy(&mut self, version: &Version, local_port: u16) -> Result<bool, ClientError> {
        let timeout = self.timeout();
        let deploy = async || Ok(self.deployer.deploy(version).await?);
        let url = match files::with_offer(&self.app, timeout, deploy).await? {
            Outcome::Served(url) => Some(url),
            Outcome::Unreachable => self.forward(local_port).await?.map(|address| version.workload.kind.url(address)),
            Outcome::Ready => None,
            Outcome::Exited(exit) if exit.code == 0 => return Ok(false),
            Outcome::Exited(exit) => {
                print_hint(&format!("{} {}", self.target.name, exit.description));
                return Err(CliError::Exit(u8::try_from(exit.code).unwrap_or(u8::MAX)).into());
            }
        };

        if let Some(url) = url.as_ref().filter(|_| url != self.url) {
            print_line(url);
        }
        self.url = url;

        self.deployer.watch_for_crashes(Duration::from_secs(self.options.min_ready.into())).await?;
        Ok(true)
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(self.options.timeout.into())
    }

    /// Returns the address of a forwarded port, unless the command is about to exit.
    async fn forward(&mut self, local_port: u16) -> Result<Option<SocketAddr>, CliError> {
        if let Some(forward) = &self.port_forward {
            return Ok(Some(forward.address));
        }
        if self.options.detach {
            print_hint("To forward a local port instead, use `coracle run` without --detach");
            return Ok(None);
        }

        let client = self.options.cluster.direct_client()?;
        let forward = PortForward::start(client, self.target.namespace.clone(), local_port, self.deployer.backends())
            .await
            .map_err(|source| CliError::System { action: "listen on the port to forward", source })?;
        print_hint("Forwarding a local port while this command runs");
        Ok(Some(self.port_forward.insert(forward).address))
    }
}

/// Waits for a successful build, and prints the errors of others.
async fn next_build(builds: &mut (impl Stream<Item = Result<Build, project::Error>> + Unpin)) -> Build {
    while let Some(build) = builds.next().await {
        match build {
            Ok(build) => return build,
            Err(error) => print_error(&error),
        }
    }
    pending().await
}
