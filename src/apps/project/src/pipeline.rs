//! Builds a project once, or again after each change of its sources.

use std::{io, path::Path};

use futures::{Stream, StreamExt, stream};
use kube::Client;
use rollout::Owner;

use crate::{
    Build, Error, Origin, Overrides, Plan, Project, Reporter, Target, Warning, architectures, build,
    detect::{marker_files, parent},
    file::FILE_NAME,
    init,
    package::package,
    sources::SourceWatcher,
};

/// The builds of one app. Each reads the project file again.
pub struct Pipeline {
    /// The app that is built. Its name and namespace must not change between builds.
    pub target: Target,
    /// The cluster whose nodes select the architectures of a Linux image.
    pub cluster: Option<Client>,
    /// The architectures of a Linux image whose project names none, in place of the nodes'.
    pub default_architectures: Vec<String>,
    origin: Origin,
    overrides: Overrides,
    reporter: Reporter,
}

impl Pipeline {
    /// Locates the project, and also returns its current plan. `default_namespace` applies unless the plan has one.
    ///
    /// # Errors
    /// Fails if there is no project, or its file is invalid or contradicts `overrides`.
    pub fn new(
        overrides: Overrides,
        default_namespace: impl FnOnce() -> String,
        reporter: Reporter,
    ) -> Result<(Self, Plan), Error> {
        let origin = Origin::locate(&overrides)?;
        let plan = origin.plan(&overrides)?;
        for warning in init::warnings(&plan.project, &plan.options)? {
            reporter.report(Warning::Unsupported(warning));
        }

        let target =
            Target { namespace: plan.namespace.clone().unwrap_or_else(default_namespace), name: plan.name.clone() };
        Ok((Self { target, cluster: None, default_architectures: Vec::new(), origin, overrides, reporter }, plan))
    }

    /// Identifies the project. That of a binary is the nearest directory with a project's manifest, or else the binary's own. An image
    /// reference has none, nor has a binary for which the user has named the app.
    pub async fn owner(&self) -> Option<Owner> {
        let dir = match &self.origin {
            Origin::Detected(Project::Binary(_)) if self.overrides.name.is_some() => return None,
            Origin::Detected(project) if let Some(file) = project.main_file() => {
                let file = dunce::canonicalize(file).ok()?;
                let markers = [marker_files(), vec![FILE_NAME]].concat();
                let has_manifest = |dir: &&Path| markers.iter().any(|marker| dir.join(marker).exists());
                file.ancestors().find(has_manifest).unwrap_or(parent(&file)).to_owned()
            }
            origin => origin.dir()?.to_owned(),
        };
        Some(Owner::of(&dir).await)
    }

    /// Builds and packages the project.
    ///
    /// # Errors
    /// Fails if a tool is missing or fails, or an option does not apply to the result.
    pub async fn build(&self) -> Result<Build, Error> {
        self.build_and(|_| Ok(())).await
    }

    /// Yields one build now, and another after each change.
    ///
    /// # Errors
    /// Fails if the sources cannot be watched.
    pub fn watch(&self) -> Result<impl Stream<Item = Result<Build, Error>>, Error> {
        // The watcher starts first, so that it sees edits made during the first build.
        let watcher = SourceWatcher::new(move || self.origin.sources(&self.overrides)).map_err(watch_failed)?;

        // The state is `None` once the watcher has failed.
        let builds = stream::unfold(Some((watcher, true)), move |state| async move {
            let (mut watcher, is_first) = state?;
            if !is_first && let Err(error) = watcher.changed().await {
                return Some((Err(watch_failed(error)), None));
            }

            // Otherwise a build that generates assets would trigger itself.
            let build = self.build_and(|dir| watcher.skip_changes(dir)).await;
            Some((build, Some((watcher, false))))
        });
        Ok(builds.fuse())
    }

    /// Calls `after_tools` with each directory that is packaged, once the build tools have exited.
    async fn build_and(&self, mut after_tools: impl FnMut(&Path) -> io::Result<()>) -> Result<Build, Error> {
        let Self { target, origin, overrides, reporter, .. } = self;
        let mut plan = origin.plan(overrides)?;
        if plan.name != target.name || plan.namespace.as_ref().is_some_and(|namespace| *namespace != target.namespace) {
            return Err(Error::Renamed);
        }

        let commit = async { rollout::describe_commit(origin.dir()?).await };
        let build = async {
            if build::run_command(&plan.project, reporter).await? {
                // The command may have generated a configuration.
                plan = origin.plan(overrides)?;
            }
            if let Some(generated) = &plan.generated {
                generated.report(reporter);
            }

            let options = &mut plan.options;
            options.read_files()?;
            if let Project::Linux(_) = plan.project {
                let configured =
                    if options.architectures.is_empty() { &self.default_architectures } else { &options.architectures };
                options.architectures = architectures::select(self.cluster.as_ref(), configured, reporter).await?;
            }
            build::build(&plan.project, &target.name, options, &plan.filter, reporter).await
        };
        let (commit, built) = tokio::join!(commit, build);

        plan.options.packaged_dirs().try_for_each(|dir| after_tools(&dir)).map_err(watch_failed)?;
        Ok(Build { commit, ..package(built?, plan.options, plan.filter, reporter)? })
    }
}

fn watch_failed(source: io::Error) -> Error {
    Error::System { action: "watch the source files", source }
}
