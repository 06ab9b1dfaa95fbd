//! The static files of `coracle run` and `coracle image push`, which must give the same image.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use images::package::{Artifact, Assets, Omission};

use crate::{
    CliError,
    init::wrangler::Wrangler,
    output::{print_hint, printable},
    project_file::{FILE_NAME, settings::Settings},
};

/// The number of paths that a message names.
const SHOWN_MAX: usize = 10;

/// Describes the static files in `directory`. Without `handler_first`, the wrangler configuration of their project decides that.
///
/// # Errors
/// Fails if that configuration is invalid, or restricts the files in a way that cannot be enforced.
pub fn select(
    directory: &Path,
    fallback: Option<String>,
    handler_first: Option<Vec<String>>,
) -> Result<Assets, CliError> {
    let project = Wrangler::of_assets(directory, None)?;
    let handler_first = match (handler_first, &project) {
        (Some(patterns), _) => patterns,
        (None, Some((dir, wrangler))) => wrangler.handler_first(dir)?,
        (None, None) => Vec::new(),
    };
    let handler_first = handler_first.try_into().map_err(|error| CliError::Usage(format!("{error}")))?;

    // An entry module stays private even if only the static files, or another environment, are deployed.
    let mut private = entry_modules(directory);
    if let Some((dir, wrangler)) = &project {
        private.extend(wrangler.entry_modules().map(|path| dir.join(path)));
    }
    Ok(Assets { directory: directory.to_owned(), fallback, handler_first, private })
}

/// Returns the `build.entry` of each environment in the project files above `directory`.
fn entry_modules(directory: &Path) -> Vec<PathBuf> {
    let mut entries = Vec::new();
    for dir in dunce::canonicalize(directory).unwrap_or_default().ancestors() {
        let text = fs_utils::text::read(&dir.join(FILE_NAME)).unwrap_or_default();
        let Ok(top_level) = toml::from_str::<Settings>(&text) else { continue };
        for settings in top_level.environments.values().chain([&top_level]) {
            entries.extend(settings.build.entry.iter().map(|entry| dir.join(&entry.0)));
        }
    }
    entries
}

/// Names the files that `artifact` lacks.
pub fn print_omissions(artifact: &Artifact) {
    let mut paths = BTreeMap::<Omission, Vec<&str>>::new();
    for (path, omission) in &artifact.omitted {
        paths.entry(*omission).or_default().push(path);
    }

    for (omission, paths) in paths {
        let mut names = paths[..paths.len().min(SHOWN_MAX)].join(", ");
        if paths.len() > SHOWN_MAX {
            names += &format!(" and {} more", paths.len() - SHOWN_MAX);
        }
        let prefix = if omission == Omission::Ignored { "Not" } else { "warning: not" };
        print_hint(&printable(&format!("{prefix} publishing {names}: {omission}")));
    }
}
