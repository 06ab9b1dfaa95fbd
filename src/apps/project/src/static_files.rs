//! The static files of `coracle run` and `coracle image push`, which must give the same image.

use std::{
    io,
    path::{Path, PathBuf},
};

use build_context::{Filter, Pattern};
use images::{
    ImageError,
    package::{Artifact, Assets, AssetsError, IGNORE_FILE, Omission, PackageError},
};

use crate::{
    Error, Progress, Reporter, Warning,
    build::with_outputs,
    detect::marker_files,
    event::SHOWN_MAX,
    file::{
        FILE_NAME,
        settings::{Glob, Settings},
    },
    init::wrangler::Wrangler,
    shipped,
    skipped::Skipped,
};

/// Describes the static files in `directory`. Without `handler_first`, the wrangler configuration of their project decides that.
/// Without `include`, its project file does.
///
/// # Errors
/// Fails if that configuration or a project file above `directory` is invalid, or if it restricts the files in a way that cannot be enforced.
pub fn select(
    directory: &Path,
    fallback: Option<String>,
    handler_first: Option<Vec<String>>,
    include: Option<Vec<Pattern>>,
) -> Result<Assets, Error> {
    let project = Wrangler::of_assets(directory, None)?;
    let handler_first = match (handler_first, &project) {
        (Some(patterns), _) => patterns,
        (None, Some((dir, wrangler))) => wrangler.handler_first(dir)?,
        (None, None) => Vec::new(),
    };
    let handler_first = handler_first.try_into()?;

    // An entry module stays private even if only the static files, or another environment, are deployed.
    let mut private = Vec::new();
    let files = project_files(directory)?;
    for (dir, top_level) in &files {
        for settings in top_level.environments.values().chain([top_level]) {
            private.extend(settings.build.entry.iter().map(|entry| dir.join(&entry.0)));
        }
    }
    if let Some((dir, wrangler)) = &project {
        private.extend(wrangler.entry_modules().map(|path| dir.join(path)));
    }

    let mut filter = filter_of(directory, &files);
    filter.include = include.unwrap_or(filter.include);
    Ok(Assets { directory: directory.to_owned(), fallback, handler_first, private, filter: with_outputs(&filter) })
}

/// Returns the filter of the project that has `path`, without `build.exclude`.
///
/// # Errors
/// Fails if a project file above `path` is invalid.
pub fn enclosing_filter(path: &Path) -> Result<Filter, Error> {
    Ok(filter_of(path, &project_files(path)?))
}

/// `files` are the [`project_files`] of `path`.
fn filter_of(path: &Path, files: &[(PathBuf, Settings)]) -> Filter {
    if let Some((dir, settings)) = files.first() {
        return Filter { include: Glob::patterns(settings.build.include.as_deref()), ..Filter::new(dir) };
    }

    let path = dunce::canonicalize(path).unwrap_or_default();
    let has_marker = |dir: &&Path| marker_files().iter().any(|name| dir.join(name).exists());
    let mut dirs = path.ancestors().filter(|dir| dir.is_dir());
    dirs.clone().find(has_marker).or(dirs.next()).map(Filter::new).unwrap_or_default()
}

/// Returns the project files above `directory` with their directories, from the closest.
fn project_files(directory: &Path) -> Result<Vec<(PathBuf, Settings)>, Error> {
    let mut files = Vec::new();
    for dir in dunce::canonicalize(directory).unwrap_or_default().ancestors() {
        let path = dir.join(FILE_NAME);
        let unchecked = |cause: &str| Error::PrivacyUnchecked(Box::new(Error::configuration(&path, cause)));
        let text = match fs_utils::text::read(&path) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => continue,
            text => text.map_err(|error| unchecked(&error.to_string()))?,
        };
        files.push((dir.to_owned(), toml::from_str(&text).map_err(|error| unchecked(error.message()))?));
    }
    Ok(files)
}

/// Whether `error` is about a framework's output without static files. Any other empty directory is probably a mistake.
pub(crate) fn is_only_configuration(assets: &Assets, error: &ImageError) -> bool {
    matches!(error, ImageError::Package { source: PackageError::Assets(AssetsError::Empty), .. })
        && [IGNORE_FILE, "_worker.js"].iter().any(|name| assets.directory.join(name).exists())
}

/// Describes the server in the files of a site without a handler. Cloudflare Pages sends it every request, so it may guard them.
pub(crate) fn skipped_worker(assets: &Assets, artifact: &Artifact) -> Option<Skipped> {
    let is_worker = |path: &str| path.rfind('/') == Some(0) && !path.ends_with(".map");
    let (path, _) =
        artifact.omitted.iter().find(|(path, omission)| **omission == Omission::Worker && is_worker(path))?;
    let name = path.trim_start_matches('/');

    // Only Workers read the ignore file, and they run no server from the static files.
    let (ignored, _) = ignore::gitignore::Gitignore::new(assets.directory.join(IGNORE_FILE));
    if ignored.matched(name, assets.directory.join(name).is_dir()).is_ignore() {
        return None;
    }
    let problem =
        format!("{name} does not run, so all static files are public; to run it, set `build.entry` to its module");
    Some(Skipped { name: name.to_owned(), problem })
}

/// Names the files and the rules that `artifact` lacks.
pub fn report_omissions(artifact: &Artifact, reporter: &Reporter) {
    for rule in artifact.skipped_rules.iter().take(SHOWN_MAX) {
        reporter.report(Warning::Unsupported(rule.to_string()));
    }
    if artifact.skipped_rules.len() > SHOWN_MAX {
        reporter.report(Warning::MoreRulesUnsupported(artifact.skipped_rules.len() - SHOWN_MAX));
    }

    // A framework writes the app's own handler there.
    let omitted =
        artifact.omitted.iter().filter(|(path, omission)| *path != "/_worker.js" || **omission != Omission::Source);
    let (listed, unexpected): (Vec<_>, Vec<_>) =
        omitted.partition(|(_, omission)| matches!(omission, Omission::Ignored | Omission::Filtered(_)));
    shipped::by_reason(listed).for_each(|omitted| reporter.report(Progress::NotPublished(omitted)));
    shipped::by_reason(unexpected).for_each(|omitted| reporter.report(Warning::NotPublished(omitted)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_of_a_static_site_is_skipped_unless_the_ignore_file_lists_it() {
        let skipped = |ignored: &str| {
            let files = [("index.html", ""), ("_worker.js/index.js", ""), (IGNORE_FILE, ignored)];
            let (_, dir) = crate::detect::Sources::of(&files);
            let assets = select(dir.path(), None, None, None).unwrap();
            skipped_worker(&assets, &Artifact::from_assets(&assets).unwrap()).map(|part| part.name)
        };

        assert_eq!(skipped("drafts").as_deref(), Some("_worker.js"));
        assert_eq!(skipped("_worker.js"), None);
    }

    #[test]
    fn invalid_project_file_above_the_assets_is_an_error() {
        let project = tempfile::tempdir().unwrap();
        let assets = project.path().join("public");
        std::fs::create_dir(&assets).unwrap();
        std::fs::write(project.path().join(FILE_NAME), "typo = 1\n[build]\nentry = 'public/server.js'").unwrap();

        let Err(error) = select(&assets, None, None, None) else { panic!("the entry module would be published") };

        assert!(error.to_string().contains(FILE_NAME), "{error}");
    }
}
