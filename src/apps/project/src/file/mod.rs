//! Reads `coracle.toml`, the shorthand for an app's objects. The cluster never sees the file.

mod address;
mod inherited_data;
pub mod root_volume;
#[expect(missing_docs, reason = "docs/reference/project-file.md describes the keys")]
pub mod settings;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    env, mem,
    path::{Path, PathBuf},
};

use component_base::errors::printable;
use serde::de::DeserializeOwned;
use serde_json::json;

use self::{
    inherited_data::Environment,
    settings::{Build, BuildTarget, FilePath, Settings},
};
use crate::{
    Error,
    detect::{Project, derive_name, marker_files},
    init::{self, wrangler::generated::Generated},
    values,
};

/// The name of a project file.
pub const FILE_NAME: &str = "coracle.toml";

/// A project file, with the selected environment applied.
#[derive(Debug)]
pub struct ProjectFile {
    dir: PathBuf,
    /// The app's name. It is `None` if neither the file nor its directory gives a valid one.
    pub name: Option<String>,
    /// Its keys.
    pub settings: Settings,
    /// `None` for the top level.
    environment: Option<Environment>,
}

/// The app of the current directory.
#[derive(Debug, PartialEq, Eq)]
pub struct CurrentApp {
    /// The name of its objects.
    pub name: String,
    /// `None` selects the namespace of the kubeconfig's context.
    pub namespace: Option<String>,
}

/// Returns the app that `coracle run` deploys without a path.
///
/// # Errors
/// Fails outside a project, if its file is invalid, or if it lacks `environment`.
pub fn current_app(environment: Option<&str>) -> Result<CurrentApp, Error> {
    let dir = current_project()?;
    let path = dir.join(FILE_NAME);
    if path.exists() {
        let file = ProjectFile::read(&path, environment)?;
        return Ok(CurrentApp { name: file.app_name()?, namespace: file.settings.namespace.map(|name| name.0) });
    }

    reject_environment(environment)?;
    let project = Project::detect(&dir, false).map_err(|_| Error::OutsideProject(dir.clone()))?;
    Ok(CurrentApp { name: project.default_name()?, namespace: None })
}

/// Returns the current directory if it is the root of a project, and otherwise the nearest parent with a project file.
/// Without such a parent, it returns the current directory too.
///
/// # Errors
/// Fails if the current directory has been deleted.
pub fn current_project() -> Result<PathBuf, Error> {
    let current =
        env::current_dir().map_err(|source| Error::System { action: "find the current directory", source })?;
    if marker_files().iter().any(|marker| current.join(marker).exists()) {
        return Ok(current);
    }
    Ok(current.ancestors().find(|dir| dir.join(FILE_NAME).exists()).unwrap_or(&current).to_owned())
}

/// Checks `--environment` for a project without a file.
///
/// # Errors
/// Fails if it was given.
pub fn reject_environment(environment: Option<&str>) -> Result<(), Error> {
    match environment {
        Some(_) => Err(Error::EnvironmentWithoutFile),
        None => Ok(()),
    }
}

impl ProjectFile {
    /// Reads the file at the absolute `path`, and applies `environment` and the project's defaults.
    ///
    /// # Errors
    /// Fails if any part of the file is invalid, or if it lacks `environment`.
    pub fn read(path: &Path, environment: Option<&str>) -> Result<Self, Error> {
        let mut file = Self::read_without_defaults(path, environment)?;
        // A project that cannot be built may still have a deployed app. Its next build reports the error.
        let _ = file.add_defaults(false);
        Ok(file)
    }

    /// Returns the file of the current project, if it has one that describes `app`.
    ///
    /// # Errors
    /// Fails like [`Self::read`].
    pub fn of_app(app: &str, environment: Option<&str>) -> Result<Option<Self>, Error> {
        let path = current_project().ok().map(|dir| dir.join(FILE_NAME)).filter(|path| path.exists());
        let file = path.map(|path| Self::read(&path, environment)).transpose()?;
        Ok(file.filter(|file| file.name.as_deref() == Some(app)))
    }

    /// Like [`Self::read`], without [`Self::add_defaults`].
    ///
    /// # Errors
    /// Fails like [`Self::read`].
    pub fn read_without_defaults(path: &Path, environment: Option<&str>) -> Result<Self, Error> {
        Self::parse(path, &fs_utils::text::read(path).map_err(Error::file(path))?, environment)
    }

    /// Returns the file that a project without one behaves as if it had, if its own configuration implies any settings.
    ///
    /// # Errors
    /// Fails if that configuration is invalid.
    pub fn implied(dir: &Path, has_assets: bool) -> Result<Option<Self>, Error> {
        let mut file = Self::parse(&dir.join(FILE_NAME), "", None)?;
        file.add_defaults(has_assets)?;
        Ok((file.settings.build.is_set() || file.settings.assets.is_some()).then_some(file))
    }

    /// Completes the settings from the project's own configuration. `has_assets` is whether `--assets` is given.
    ///
    /// # Errors
    /// Fails if that configuration is invalid, or builds a server that cannot run.
    pub fn add_defaults(&mut self, has_assets: bool) -> Result<(), Error> {
        if let Some(defaults) = init::defaults(&self.dir, &self.settings, has_assets)? {
            self.settings = defaults.with_overrides(mem::take(&mut self.settings));
        }
        Ok(())
    }

    /// Completes the settings from the wrangler configuration that `build.command` has generated, and takes the paths of the build's
    /// output from it.
    ///
    /// # Errors
    /// Fails if that configuration is invalid, or its restrictions cannot be enforced.
    pub(crate) fn add_generated(&mut self) -> Result<Option<Generated>, Error> {
        let Settings { build, target, .. } = &self.settings;
        if build.command.is_none() || build.output.is_some() || *target == Some(BuildTarget::Linux) {
            return Ok(None);
        }
        let Some(generated) = Generated::read(&self.dir)? else { return Ok(None) };
        // An entry other than the build's input is the user's own choice.
        if let Some((entry, main)) = build.entry.as_ref().zip(generated.source.main.as_ref())
            && self.resolve(entry) != self.dir.join(main)
        {
            return Ok(None);
        }

        let defaults = init::parse_derived(&self.dir, &generated.wrangler.describe(&self.dir))?;
        let mut given = mem::take(&mut self.settings);
        given.build.entry = None;
        if let Some((given, output)) = given.assets.as_mut().zip(defaults.assets.as_ref()) {
            given.directory = output.directory.clone();
        }
        self.settings = defaults.with_overrides(given);
        Ok(Some(generated))
    }

    fn parse(path: &Path, text: &str, environment: Option<&str>) -> Result<Self, Error> {
        let invalid = |offset: usize, reason: &str| Error::Syntax {
            path: path.to_owned(),
            line: line_number(text, offset),
            reason: printable(reason),
        };
        let mut settings: Settings = toml::from_str(text)
            .map_err(|error| invalid(error.span().unwrap_or_default().start, &explain(error.message())))?;

        let dir = path.parent().unwrap_or(path).to_owned();
        let name = settings.name.clone().map(|name| name.0).or_else(|| derive_name(dir.file_name()?).ok());
        let environments = mem::take(&mut settings.environments);
        let top_level = Self { dir, name, settings, environment: None };

        let mut owners = BTreeMap::from([(top_level.identity(), "the top level".to_owned())]);
        let mut files = BTreeMap::new();
        for (key, overrides) in environments {
            let offset = key.span().start;
            let key = key.into_inner();
            let file = top_level.with_environment(&key, overrides).map_err(|reason| invalid(offset, &reason))?;
            if let Some(owner) = owners.insert(file.identity(), format!("environment {key}")) {
                let reason = format!("environment {key} is the same app as {owner}; give it another name or namespace");
                return Err(invalid(offset, &reason));
            }
            files.insert(key, file);
        }

        let Some(environment) = environment else { return Ok(top_level) };
        let mut file = files.remove(environment).ok_or_else(|| Error::UnknownEnvironment {
            path: path.to_owned(),
            name: environment.to_owned(),
            known: files.into_keys().collect(),
        })?;

        let (namespace, _) = file.identity();
        if let Some(environment) = &mut file.environment {
            environment.shares_namespace = owners.keys().filter(|(other, _)| *other == namespace).count() > 1;
        }
        Ok(file)
    }

    /// Returns the app's name.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn app_name(&self) -> Result<String, Error> {
        self.name.clone().ok_or_else(|| Error::NoNameInFile(self.dir.clone()))
    }

    /// The directory that contains the file.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Makes a path of the file absolute.
    pub fn resolve(&self, path: &FilePath) -> PathBuf {
        self.dir.join(&path.0)
    }

    fn with_environment(&self, key: &str, overrides: Settings) -> Result<Self, String> {
        values::namespace(key).map_err(|reason| format!("invalid environment name {key:?}: {reason}"))?;
        if !overrides.environments.is_empty() {
            return Err("environments cannot be nested".to_owned());
        }

        let name = match (&overrides.name, &self.name) {
            (Some(name), _) => Some(name.0.clone()),
            (None, Some(name)) if overrides.namespace.is_none() => {
                let name = format!("{name}-{key}");
                Some(values::app_name(&name).map_err(|reason| format!("invalid name {name:?}: {reason}"))?)
            }
            (None, Some(name)) => Some(name.clone()),
            (None, None) => return Err("an environment needs a `name`, here or at the top level".to_owned()),
        };
        let settings = self.settings.clone().with_overrides(overrides.clone());
        let environment = Environment { name: key.to_owned(), own: overrides, shares_namespace: false };
        Ok(Self { dir: self.dir.clone(), name, settings, environment: Some(environment) })
    }

    /// The namespace and name. Most contexts select the namespace `default`.
    fn identity(&self) -> (String, Option<String>) {
        let namespace = self.settings.namespace.as_ref().map_or("default", |namespace| namespace.0.as_str());
        (namespace.to_owned(), self.name.clone())
    }
}

/// Adds the fix to a message of the parser. serde exposes the valid keys only as a part of its message.
fn explain(message: &str) -> String {
    let suggestion = unknown_key(message).and_then(|(key, expected)| {
        if has_key::<Settings>(key) {
            return Some(format!("`{key}` is a top-level key; move it above the first table"));
        }
        if has_key::<Build>(key) {
            return Some(format!("unknown key `{key}`; move it into `[build]`"));
        }

        let nearest = component_base::errors::nearest(key, expected.split('`').skip(1).step_by(2))?;
        Some(format!("unknown key `{key}`; the nearest valid key is `{nearest}`"))
    });
    match suggestion {
        Some(suggestion) => suggestion,
        None if message.starts_with("missing escaped value") => {
            "invalid escape; write a path with / or in single quotes".to_owned()
        }
        None => message.to_owned(),
    }
}

/// Returns the key that a message rejects, and its list of valid keys.
fn unknown_key(message: &str) -> Option<(&str, &str)> {
    message.strip_prefix("unknown field `")?.rsplit_once("`, expected ")
}

/// Whether the table `T` has `key`, with a value of any type.
fn has_key<T: DeserializeOwned>(key: &str) -> bool {
    let error = toml::from_str::<T>(&format!("{} = 0", json!(key))).err();
    error.is_none_or(|error| unknown_key(error.message()).is_none())
}

/// Returns the line of a byte offset, counted from 1.
pub fn line_number(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}
