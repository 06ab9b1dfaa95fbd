//! Selects the files of a project that may leave the developer's host. Static files and both targets use this one filter.
//!
//! [`Filter::walk`] decides by path. The first of these rules that applies to a file counts:
//!
//! | File | Result |
//! |---|---|
//! | It has the name of a credential store, such as `.env` or `.git` | Omitted, unless `build.include` has its exact path |
//! | `build.exclude` matches it | Omitted |
//! | `build.include` matches it, or it is a build's output | Shipped |
//! | `.dockerignore`, or else `.gitignore`, lists it | Omitted |
//! | It is a dot file that the project's Git repository does not track | Omitted |
//!
//! [`Filter::screen`] then decides by content, and [`Filter::check`] examines what other tools have built.

#![forbid(unsafe_code)]

mod credentials;
#[cfg(test)]
mod fuzz;
mod ignore_files;
mod rules;
#[cfg(all(test, unix))]
mod tests;
mod walk;

use std::{
    collections::BTreeSet,
    fmt, io,
    path::{Path, PathBuf},
};

pub use glob::Pattern;

pub use self::{
    credentials::Credential,
    walk::{Entry, File, Listing, Symlinks},
};

/// The settings of one project. All paths are canonical.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    /// The project's directory, to which `.dockerignore` and the patterns are relative.
    pub project: PathBuf,
    /// The patterns of `build.include`.
    pub include: Vec<Pattern>,
    /// The patterns of `build.exclude`.
    pub exclude: Vec<Pattern>,
    /// The files and directories that the project's build has written.
    pub outputs: BTreeSet<PathBuf>,
    /// Directories that are outputs if they are ignored as a whole, even if the build has found them up to date.
    pub output_dirs: BTreeSet<PathBuf>,
    /// The Dockerfile that builds the project, which may have an ignore file of its own.
    pub dockerfile: Option<PathBuf>,
}

/// The reason that a file is not shipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Omission {
    /// Files of this name hold credentials, or it is the data directory of a cluster.
    Private,
    /// `build.exclude` matches it.
    Excluded,
    /// The ignore file of this name lists it.
    Ignored(&'static str),
    /// It is a dot file that Git does not track.
    Untracked,
    /// It is a symlink whose target is not shipped.
    Target,
    /// It is the file of a credential.
    Credential(Credential),
}

/// The reason that a project cannot be shipped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or directory cannot be read.
    #[error("failed to read {path}: {source}")]
    Read {
        /// The host path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A pattern of an ignore file is invalid.
    #[error("failed to parse {path}: {source}")]
    IgnoreFile {
        /// The host path.
        path: PathBuf,
        /// The underlying error.
        source: ignore::Error,
    },
    /// A file that cannot be left out has a credential.
    #[error("failed to package {path}: it has {credential}; {}", credential.advice(path))]
    Credential {
        /// The path in the project, or in the image.
        path: String,
        /// The kind of credential.
        credential: Credential,
    },
    /// A compiler has embedded a file that is left out.
    #[error("failed to package the program, because it embeds {path}: {omission}")]
    Embedded {
        /// The path in the project.
        path: String,
        /// The rule that excludes it.
        omission: Omission,
    },
}

impl Filter {
    /// Returns the filter of a project that has no settings.
    pub fn new(project: &Path) -> Self {
        Self { project: dunce::canonicalize(project).unwrap_or_else(|_| project.to_owned()), ..Self::default() }
    }

    /// Returns the path of a host file as `build.include` names it. It is absolute for a file outside the project.
    pub fn name(&self, path: &Path) -> String {
        let name = path.strip_prefix(&self.project).unwrap_or(path).to_string_lossy();
        if cfg!(windows) { name.replace('\\', "/") } else { name.into_owned() }
    }

    /// Whether `build.include` has this very path. A glob or a directory is no consent to ship a secret.
    pub fn names(&self, path: &Path) -> bool {
        let literal = Pattern::escape(&self.name(path));
        self.include.iter().any(|pattern| pattern.as_str().trim_start_matches('/') == literal.trim_start_matches('/'))
    }
}

impl Error {
    fn read(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Read { path: path.to_owned(), source }
    }
}

impl fmt::Display for Omission {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Private => formatter.write_str("may have credentials"),
            Self::Excluded => formatter.write_str("listed in `build.exclude`"),
            Self::Ignored(file) => write!(formatter, "listed in {file} and not in `build.include`"),
            Self::Untracked => formatter.write_str("hidden, and not added to Git"),
            Self::Target => formatter.write_str("links to a file that is left out"),
            Self::Credential(credential) => write!(formatter, "has {credential}"),
        }
    }
}
