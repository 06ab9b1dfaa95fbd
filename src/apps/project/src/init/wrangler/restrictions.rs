//! The parts of a Cloudflare project that keep static files behind a Worker. They are enforced, or the project is rejected.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

use super::{Assets, WorkerFirst, Wrangler};
use crate::{Error, init::files};

/// A build's output is at most this many levels below its project, as in `.svelte-kit/cloudflare` or `dist/app/browser`.
const DEPTH_MAX: usize = 3;
/// Where Cloudflare's Vite plugin writes the static files by default, for which the configuration names no directory.
const VITE_OUTPUT: &str = "dist/client";

impl Wrangler {
    /// Returns the configuration that applies to the static files in `assets`, and its directory. That is the one in `project`, or
    /// else one nearby that names them.
    ///
    /// # Errors
    /// Fails if the one in `project` is unreadable or invalid. The same holds for one nearby, which may restrict the files.
    pub fn of_assets(assets: &Path, project: Option<&Path>) -> Result<Option<(PathBuf, Self)>, Error> {
        if let Some(dir) = project
            && let Some(wrangler) = Self::read(dir)?
        {
            return Ok(Some((dir.to_owned(), wrangler)));
        }

        let Ok(assets) = dunce::canonicalize(assets) else { return Ok(None) };
        let unchecked = |error| Error::PrivacyUnchecked(Box::new(error));
        for dir in assets.ancestors().take(DEPTH_MAX + 1) {
            let Some(wrangler) = Self::read(dir).map_err(unchecked)? else { continue };
            let named = wrangler.assets_directory().or(wrangler.assets.as_ref().map(|_| VITE_OUTPUT));
            let named = named.and_then(|named| dunce::canonicalize(dir.join(named)).ok());
            if named.as_ref() == Some(&assets) {
                return Ok(Some((dir.to_owned(), wrangler)));
            }
        }
        Ok(None)
    }

    /// Returns `main`, and that of each `env` section.
    pub fn entry_modules(&self) -> impl Iterator<Item = &str> {
        self.env_sections().filter_map(|(_, section)| section.get("main")?.as_str()).chain(self.main.as_deref())
    }

    fn env_sections(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.others.get("env").and_then(Value::as_object).into_iter().flatten()
    }

    /// Returns the patterns of the paths whose requests go to the Worker first. `dir` is the project's directory.
    ///
    /// # Errors
    /// Fails if code that does not run here comes first for further paths.
    pub fn handler_first(&self, dir: &Path) -> Result<Vec<String>, Error> {
        let patterns = self.assets.as_ref().map(Assets::worker_first).unwrap_or_default();
        let differs = |section: &Value| {
            let own = section.get("assets").map(|assets| Assets::deserialize(assets).map(|it| it.worker_first()).ok());
            own.is_some_and(|own| own.is_none_or(|own| !own.is_empty() && own != patterns))
        };
        let mut stricter = self.env_sections().filter(|(_, section)| differs(section));

        let is_pages = self.pages_build_output_dir.is_some();
        let cause = if let Some((name, _)) = stricter.next() {
            format!("wrangler's `env.{name}.assets.run_worker_first` does not apply")
        } else if let Some(file) = files(&dir.join("functions"), "**/_middleware.*").find(|_| is_pages) {
            format!("the middleware {} does not run", file.display())
        } else {
            return Ok(patterns);
        };
        Err(Error::Unguarded(cause))
    }
}

impl Assets {
    /// Returns the patterns of `run_worker_first`.
    pub(super) fn worker_first(&self) -> Vec<String> {
        match (&self.run_worker_first, self.serve_directly) {
            (Some(WorkerFirst::Paths(patterns)), _) => patterns.clone(),
            (Some(WorkerFirst::Always(true)), _) | (None, Some(false)) => vec!["/*".to_owned()],
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn invalid_configuration_above_the_assets_is_an_error() {
        for (name, text) in [
            ("wrangler.toml", "[assets\ndirectory = 'public'"),
            ("wrangler.jsonc", r#"{"assets": {"directory": "public", "run_worker_first": "/admin/*"}}"#),
        ] {
            let project = tempfile::tempdir().unwrap();
            let assets = project.path().join("public");
            fs::create_dir(&assets).unwrap();
            fs::write(project.path().join(name), text).unwrap();

            let Err(error) = Wrangler::of_assets(&assets, None) else { panic!("{name} was skipped") };
            assert!(error.to_string().contains(name), "{error}");
        }
    }
}
