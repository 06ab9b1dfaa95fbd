//! Combines the path, the flags and the project file into the inputs of one build.

use std::path::{Path, PathBuf};

use build_context::Filter;
use images::package::IGNORE_FILE;

use crate::{
    Error,
    detect::{Adapter, Project, marker_files, parent},
    file::{self, FILE_NAME, ProjectFile, settings::Glob},
    init::wrangler::{Wrangler, generated::Generated},
    manifests::WorkloadOptions,
    sources::Source,
};

/// The choices of the command line, which override the project file.
#[derive(Debug, Default)]
pub struct Overrides {
    /// A project's directory or one of its manifests, a Wasm binary or an image reference. The default is the current project.
    pub path: Option<PathBuf>,
    /// The app's name.
    pub name: Option<String>,
    /// The app's namespace.
    pub namespace: Option<String>,
    /// The environment of the project file to apply.
    pub environment: Option<String>,
    /// Whether the existing files are packaged, without any build command.
    pub no_build: bool,
    /// The options of the app's objects.
    pub workload: WorkloadOptions,
}

/// The meaning of the path argument, which stays the same while `--watch` runs.
pub enum Origin {
    /// A project with a `coracle.toml`.
    ProjectFile {
        /// Its absolute path.
        file: PathBuf,
        /// The directory of `file`, or the manifest in it that the argument names.
        entry: PathBuf,
    },
    /// Anything else.
    Detected(Project),
}

/// The inputs of one build.
pub struct Plan {
    /// The kind of build.
    pub project: Project,
    /// The app's name.
    pub name: String,
    /// `None` leaves the namespace to the caller.
    pub namespace: Option<String>,
    /// The overrides, merged with the project file.
    pub options: WorkloadOptions,
    /// It lacks the build's outputs.
    pub filter: Filter,
    /// The configuration from the last run of the project's build command, which the other fields follow.
    pub(crate) generated: Option<Generated>,
}

impl Origin {
    /// Resolves the path argument.
    ///
    /// # Errors
    /// Fails if it names no project.
    pub fn locate(given: &Overrides) -> Result<Self, Error> {
        let path = given.path.clone().map_or_else(file::current_project, Ok)?;
        if let Some(origin) = Self::with_project_file(&path) {
            return Ok(origin);
        }

        let project = Project::detect(&path, given.workload.assets.is_some())?;
        file::reject_environment(given.environment.as_deref())?;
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
    pub fn plan(&self, given: &Overrides) -> Result<Plan, Error> {
        let mut plan = match self {
            Self::Detected(project) => match implied_file(project, given)? {
                Some(file) => Plan::from_file(given, file, None)?,
                None => Plan {
                    project: project.clone(),
                    name: given.name.clone().map_or_else(|| project.default_name(), Ok)?,
                    namespace: given.namespace.clone(),
                    options: given.workload.clone(),
                    filter: project.dir().or(project.main_file().map(parent)).map(Filter::new).unwrap_or_default(),
                    generated: None,
                },
            },
            Self::ProjectFile { file, entry } => {
                let mut file = ProjectFile::read_without_defaults(file, given.environment.as_deref())?;
                // Any other file is a Spin manifest, which describes the whole app.
                if entry.is_dir() || marker_files().iter().any(|marker| entry.ends_with(marker)) {
                    file.add_defaults(given.workload.assets.is_some())?;
                }
                Plan::from_file(given, file, Some(entry))?
            }
        };

        if given.no_build {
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
    pub(crate) fn sources(&self, given: &Overrides) -> Vec<Source> {
        let mut sources = Vec::new();
        let plan = self.plan(given);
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
    fn from_file(given: &Overrides, mut file: ProjectFile, entry: Option<&Path>) -> Result<Self, Error> {
        let generated = file.add_generated()?;
        let name = given.name.clone().map_or_else(|| file.app_name(), Ok)?;
        let mut options = given.workload.with_project_file(&file, &name)?;

        let project = Project::configured(&file, entry.unwrap_or(file.dir()), options.assets.is_some())?;
        file.check_inherited_data(&project, &given.workload)?;

        let adapter = match project.innermost() {
            Project::Adapted { adapter, .. } => Some(*adapter),
            _ => None,
        };
        // A framework generates no Worker while all of its pages are static.
        if !options.bindings.is_empty() && adapter != Some(Adapter::JavaScript) && generated.is_none() {
            return Err(Error::Inapplicable("`bindings` in coracle.toml need a JavaScript handler"));
        }
        let filter = Filter {
            include: Glob::patterns(file.settings.build.include.as_deref()),
            exclude: Glob::patterns(file.settings.build.exclude.as_deref()),
            ..Filter::new(file.dir())
        };
        if let Project::Linux(_) = project {
            options.add_linux_defaults()?;
        } else if !filter.exclude.is_empty() && !matches!(adapter, Some(Adapter::Python | Adapter::Go)) {
            return Err(Error::Inapplicable(
                "`build.exclude` in coracle.toml needs a Python or Go app, or the Linux target",
            ));
        }

        let namespace = given.namespace.clone().or_else(|| Some(file.settings.namespace.clone()?.0));
        Ok(Self { project, name, namespace, options, filter, generated })
    }

    /// Applies the parts of a wrangler configuration that restrict access to the static files. They also hold if the project file
    /// replaces the others, or if the path names only the directory of those files.
    fn keep_files_private(&mut self) -> Result<(), Error> {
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
            return Err(Error::PublicSources);
        }
        Ok(())
    }
}

/// Returns the settings that a project's own configuration implies. `--assets` selects a site as it is, without a build.
fn implied_file(project: &Project, given: &Overrides) -> Result<Option<ProjectFile>, Error> {
    let has_assets = given.workload.assets.is_some();
    let dir = project.dir().filter(|_| project.site().is_none() || !has_assets);
    dir.map_or(Ok(None), |dir| ProjectFile::implied(dir, has_assets))
}

#[cfg(test)]
mod tests;
