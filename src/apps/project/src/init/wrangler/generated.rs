//! The configuration that a framework's build generates. It describes the build's output, and wrangler deploys that instead.

use std::{
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
};

use serde::Deserialize;

use super::{Binding, Wrangler};
use crate::{
    Error,
    detect::{javascript::depends_on, read_package},
    init::files,
};

/// The file that names the generated configuration.
const REDIRECT: &str = ".wrangler/deploy/config.json";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Redirect {
    /// Relative to the directory of [`REDIRECT`].
    config_path: PathBuf,
}

/// A generated configuration.
pub struct Generated {
    /// Its path in the project.
    pub path: PathBuf,
    /// Its paths are relative to the project. It lacks the variables, bindings and crons of `source`, which the project file has had
    /// the chance to drop.
    pub wrangler: Wrangler,
    /// The project's own configuration.
    pub source: Wrangler,
}

/// Whether only the build can tell what the project in `dir` deploys.
pub fn is_expected(dir: &Path) -> bool {
    files(dir, "cloudflare.config.*").next().is_some()
        || read_package(dir).is_ok_and(|package| depends_on(&package, "@cloudflare/vite-plugin"))
}

impl Generated {
    /// Reads the result of the last build in `dir`, unless there is none or it has been deleted.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let redirect = dir.join(REDIRECT);
        if !redirect.exists() {
            return Ok(None);
        }
        let text = fs_utils::text::read(&redirect).map_err(Error::file(&redirect))?;
        let Redirect { config_path } =
            serde_json::from_str(&text).map_err(|error| Error::configuration(&redirect, error))?;

        let path = beside(Path::new(REDIRECT), &config_path);
        if !dir.join(&path).exists() {
            return Ok(None);
        }
        let mut wrangler = Wrangler::read_file(&dir.join(&path))?;
        let source = Wrangler::read(dir)?.unwrap_or_default();
        wrangler.rebase(dir, &path);
        wrangler.subtract(&source);
        Ok(Some(Self { path, wrangler, source }))
    }
}

impl Wrangler {
    /// Makes the paths of the configuration at `path` relative to the project's directory.
    fn rebase(&mut self, dir: &Path, path: &Path) {
        let rebased = |relative: &str| beside(path, Path::new(relative)).to_string_lossy().replace('\\', "/");
        let assets = self.assets.as_mut().and_then(|assets| assets.directory.as_mut());
        for relative in [self.main.as_mut(), assets, self.pages_build_output_dir.as_mut()].into_iter().flatten() {
            *relative = rebased(relative);
        }

        // Some frameworks copy this key without adjusting it.
        for relative in self.d1_databases.iter_mut().filter_map(|database| database.migrations_dir.as_mut()) {
            if dir.join(rebased(relative)).is_dir() {
                *relative = rebased(relative);
            }
        }
    }

    fn subtract(&mut self, source: &Self) {
        self.vars.retain(|name, _| !source.vars.contains_key(name));
        self.triggers.crons.retain(|cron| !source.triggers.crons.contains(cron));
        self.secrets.required.retain(|name| !source.secrets.required.contains(name));

        let known = BTreeSet::from_iter(source.bindings().map(|(name, _)| name));
        for (bindings, own) in
            [(&mut self.d1_databases, &source.d1_databases), (&mut self.kv_namespaces, &source.kv_namespaces)]
        {
            bindings.retain(|Binding { binding, .. }| !known.contains(binding.as_str()));
            for binding in bindings {
                binding.is_secondary = !own.is_empty();
            }
        }
    }
}

/// Resolves a path that is relative to the directory of `file`, without following symlinks.
fn beside(file: &Path, relative: &Path) -> PathBuf {
    let mut path = file.parent().unwrap_or(file).to_owned();
    for component in relative.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if path.file_name().is_some() => {
                path.pop();
            }
            other => path.push(other),
        }
    }
    path
}
