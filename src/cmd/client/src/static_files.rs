//! The static files of `coracle run` and `coracle image push`, which must give the same image.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use images::{
    ImageError,
    package::{Artifact, Assets, AssetsError, IGNORE_FILE, Omission, PackageError},
};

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
/// Fails if that configuration or a project file above `directory` is invalid, or if it restricts the files in a way that cannot be enforced.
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
    let mut private = entry_modules(directory)?;
    if let Some((dir, wrangler)) = &project {
        private.extend(wrangler.entry_modules().map(|path| dir.join(path)));
    }
    Ok(Assets { directory: directory.to_owned(), fallback, handler_first, private })
}

/// Returns the `build.entry` of each environment in the project files above `directory`.
fn entry_modules(directory: &Path) -> Result<Vec<PathBuf>, CliError> {
    let mut entries = Vec::new();
    for dir in dunce::canonicalize(directory).unwrap_or_default().ancestors() {
        let path = dir.join(FILE_NAME);
        let unchecked = |cause: &str| {
            CliError::Usage(format!(
                "failed to check which static files must stay private: {}: {cause}",
                path.display()
            ))
        };
        let text = match fs_utils::text::read(&path) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => continue,
            text => text.map_err(|error| unchecked(&error.to_string()))?,
        };

        let top_level: Settings = toml::from_str(&text).map_err(|error| unchecked(error.message()))?;
        for settings in top_level.environments.values().chain([&top_level]) {
            entries.extend(settings.build.entry.iter().map(|entry| dir.join(&entry.0)));
        }
    }
    Ok(entries)
}

/// Whether `error` is about a framework's output without static files. Any other empty directory is probably a mistake.
pub fn is_only_configuration(assets: &Assets, error: &ImageError) -> bool {
    matches!(error, ImageError::Package { source: PackageError::Assets(AssetsError::Empty), .. })
        && [IGNORE_FILE, "_worker.js"].iter().any(|name| assets.directory.join(name).exists())
}

/// Names the files and the rules that `artifact` lacks.
pub fn print_omissions(artifact: &Artifact) {
    for rule in artifact.skipped_rules.iter().take(SHOWN_MAX) {
        print_hint(&format!("warning: {rule}"));
    }
    if artifact.skipped_rules.len() > SHOWN_MAX {
        print_hint(&format!("warning: {} more lines do not apply", artifact.skipped_rules.len() - SHOWN_MAX));
    }

    let mut paths = BTreeMap::<Omission, Vec<&str>>::new();
    // A framework writes the app's own handler there.
    let omitted =
        artifact.omitted.iter().filter(|(path, omission)| *path != "/_worker.js" || **omission != Omission::Source);
    for (path, omission) in omitted {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_project_file_above_the_assets_is_an_error() {
        let project = tempfile::tempdir().unwrap();
        let assets = project.path().join("public");
        std::fs::create_dir(&assets).unwrap();
        std::fs::write(project.path().join(FILE_NAME), "typo = 1\n[build]\nentry = 'public/server.js'").unwrap();

        let Err(error) = select(&assets, None, None) else { panic!("the entry module would be published") };

        assert!(error.to_string().contains(FILE_NAME), "{error}");
    }
}
