//! Combines the path, the flags and the project file into the inputs of one build.

use std::path::{Path, PathBuf};

use build_context::Filter;
use images::package::IGNORE_FILE;
use pod_annotations::{KEY_VALUE, key_value};

use super::{
    Run,
    manifests::WorkloadOptions,
    project::{Adapter, Project, marker_files, parent},
    sources::Source,
};
use crate::{
    CliError,
    init::wrangler::{Wrangler, generated::Generated},
    project_file::{self, FILE_NAME, ProjectFile, settings::Glob},
};

/// The meaning of the path argument, which stays the same while `--watch` runs.
pub enum Origin {
    /// `entry` is the directory of `file`, or the manifest in it that the argument names.
    ProjectFile {
        file: PathBuf,
        entry: PathBuf,
    },
    Detected(Project),
}

/// The inputs of one build.
pub struct Plan {
    pub project: Project,
    pub name: String,
    pub namespace: Option<String>,
    pub options: WorkloadOptions,
    /// It lacks the build's outputs.
    pub filter: Filter,
    /// The configuration from the last run of the project's build command, which the other fields follow.
    pub generated: Option<Generated>,
}

impl Origin {
    /// Resolves the path argument.
    ///
    /// # Errors
    /// Fails if it names no project.
    pub fn locate(run: &Run) -> Result<Self, CliError> {
        let given = run.path.clone().map_or_else(project_file::current_project, Ok)?;
        if let Some(origin) = Self::with_project_file(&given) {
            return Ok(origin);
        }

        let project = Project::detect(&given, run.workload.assets.is_some())?;
        project_file::reject_environment(run.environment.as_deref())?;
        Ok(Self::Detected(project))
    }

    /// A manifest stands for its directory, so the project file beside it applies. A binary does not.
    fn with_project_file(given: &Path) -> Option<Self> {
        let is_manifest = given.is_file()
            && (given.extension().is_some_and(|extension| extension == "toml")
                || marker_files().iter().any(|marker| given.ends_with(marker)));
        let absolute = std::path::absolute(given).ok()?;
        let dir = dunce::canonicalize(if is_manifest { parent(&absolute) } else { absolute.as_path() }).ok()?;

        let file = dir.join(FILE_NAME);
        let entry = if is_manifest && !given.ends_with(FILE_NAME) { dir.join(given.file_name()?) } else { dir };
        file.exists().then_some(Self::ProjectFile { file, entry })
    }

    /// Reads the project file, if there is one, and applies the flags.
    ///
    /// # Errors
    /// Fails if the file is invalid or contradicts a flag.
    pub fn plan(&self, run: &Run) -> Result<Plan, CliError> {
        let mut plan = match self {
            Self::Detected(project) => match implied_file(project, run)? {
                Some(file) => Plan::from_file(run, file, None)?,
                None => Plan {
                    project: project.clone(),
                    name: run.name.clone().map_or_else(|| project.default_name(), Ok)?,
                    namespace: run.namespace.clone(),
                    options: run.workload.clone(),
                    filter: project.dir().or(project.main_file().map(parent)).map(Filter::new).unwrap_or_default(),
                    generated: None,
                },
            },
            Self::ProjectFile { file, entry } => {
                let mut file = ProjectFile::read_without_defaults(file, run.environment.as_deref())?;
                // Any other file is a Spin manifest, which describes the whole app.
                if entry.is_dir() || marker_files().iter().any(|marker| entry.ends_with(marker)) {
                    file.add_defaults(run.workload.assets.is_some())?;
                }
                Plan::from_file(run, file, Some(entry))?
            }
        };

        if run.no_build {
            plan.project = plan.project.without_build()?;
        }
        if let Some(dir) = plan.project.site() {
            plan.options.assets.get_or_insert_with(|| dir.to_owned());
        }
        plan.options.add_release_default(&plan.project);
        plan.keep_files_private()?;
        Ok(plan)
    }

    /// Returns the project's directory. A binary or an image has none.
    pub fn dir(&self) -> Option<&Path> {
        match self {
            Self::ProjectFile { file, .. } => Some(parent(file)),
            Self::Detected(project) => project.dir(),
        }
    }

    /// Lists the files whose changes require a new version.
    pub fn sources(&self, run: &Run) -> Vec<Source> {
        let mut sources = Vec::new();
        let plan = self.plan(run);
        if let Ok(plan) = &plan {
            sources.extend(plan.project.sources());
            sources.extend(plan.options.paths().into_iter().map(Source::Path));
        }

        if let Self::ProjectFile { file, .. } = self {
            sources.push(Source::Path(file.clone()));
        }
        // The build reports the error, whose fix may be in any file.
        sources.extend(self.dir().filter(|_| plan.is_err()).map(|dir| Source::Project(dir.to_owned())));
        sources
    }
}

impl Plan {
    /// The project is detected at `entry`, or else in the file's directory.
    fn from_file(run: &Run, mut file: ProjectFile, entry: Option<&Path>) -> Result<Self, CliError> {
        let generated = file.add_generated()?;
        let name = run.name.clone().map_or_else(|| file.app_name(), Ok)?;
        file.check_inherited_data(|key| match key {
            project_file::RUNTIME_CONFIG => !run.workload.mounts.has_runtime_config_flag(),
            annotation => run.workload.annotation(annotation).is_none(),
        })?;

        let mut options = run.workload.with_project_file(&file, &name)?;
        if run.environment.is_some() && options.annotation(KEY_VALUE.key).is_none() {
            // A component would otherwise share the namespace's store with the other environments.
            options.annotation.push((KEY_VALUE.key.to_owned(), key_value::Scope::App(&name).to_string()));
        }

        let project = Project::configured(&file, entry.unwrap_or(file.dir()), options.assets.is_some())?;
        let adapter = match project.innermost() {
            Project::Adapted { adapter, .. } => Some(*adapter),
            _ => None,
        };
        // A framework generates no Worker while all of its pages are static.
        if !options.bindings.is_empty() && adapter != Some(Adapter::JavaScript) && generated.is_none() {
            return Err(CliError::Usage(format!("`bindings` in {FILE_NAME} need a JavaScript handler")));
        }
        let filter = Filter {
            include: Glob::patterns(file.settings.build.include.as_deref()),
            exclude: Glob::patterns(file.settings.build.exclude.as_deref()),
            ..Filter::new(file.dir())
        };
        if let Project::Linux(_) = project {
            options.add_linux_defaults()?;
        } else if !filter.exclude.is_empty() && !matches!(adapter, Some(Adapter::Python | Adapter::Go)) {
            return Err(CliError::Usage(format!(
                "`build.exclude` in {FILE_NAME} needs a Python or Go app, or the Linux target"
            )));
        }

        let namespace = run.namespace.clone().or_else(|| Some(file.settings.namespace.clone()?.0));
        Ok(Self { project, name, namespace, options, filter, generated })
    }

    /// Applies the parts of a wrangler configuration that restrict access to the static files. They also hold if the project file
    /// replaces the others, or if the path names only the directory of those files.
    fn keep_files_private(&mut self) -> Result<(), CliError> {
        let options = &mut self.options;
        let Some(assets) = &options.assets else { return Ok(()) };
        if let Some((dir, wrangler)) = Wrangler::of_assets(assets, self.project.dir())?
            && options.handler_first.is_none()
        {
            options.handler_first = Some(wrangler.handler_first(&dir)?);
        }

        // The bundler reports its own inputs, but those of a command are unknown.
        if let Project::Command { dir, .. } = &self.project
            && self.project.site().is_none()
            && dunce::canonicalize(assets)
                .is_ok_and(|assets| dir.starts_with(&assets) && !assets.join(IGNORE_FILE).exists())
        {
            return Err(CliError::Usage(format!(
                "the static files include the sources of `build.command`; put them in a directory of their own, or list the \
                 sources in {IGNORE_FILE}"
            )));
        }
        Ok(())
    }
}

/// Returns the settings that a project's own configuration implies. `--assets` selects a site as it is, without a build.
fn implied_file(project: &Project, run: &Run) -> Result<Option<ProjectFile>, CliError> {
    let has_assets = run.workload.assets.is_some();
    let dir = project.dir().filter(|_| project.site().is_none() || !has_assets);
    dir.map_or(Ok(None), |dir| ProjectFile::implied(dir, has_assets))
}

#[cfg(test)]
mod tests;
