//! The rules that decide by a file's path.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    ops::Bound,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use fs_utils::data_dir::{AGENT_LOCK, SERVER_LOCK};
use glob::Pattern;

use crate::{Error, Filter, Omission, ignore_files::IgnoreFiles};

/// The histories of version control, and the files in which tools keep passwords and tokens. All `.env` files count too.
const PRIVATE_NAMES: &str = ".aws .azure .docker .envrc .flaskenv .git .git-credentials .gnupg .hg .jj .kube .netrc \
    .pgpass .pypirc .ssh .svn .terraform .wrangler";
/// These may have tokens too. A Dockerfile gets them, because its package manager would otherwise use the public registry.
const REGISTRY_SETTINGS: [&str; 3] = [".npmrc", ".yarnrc", ".yarnrc.yml"];
/// Each also covers its variants, such as `.env.local`.
const ENV_FILES: [&str; 2] = [".env", ".dev.vars"];
/// The only dot directory with a public meaning.
const WELL_KNOWN: &str = ".well-known";

/// The rules for the files below one directory.
pub struct Rules<'a> {
    filter: &'a Filter,
    root: &'a Path,
    ignore_files: IgnoreFiles,
    /// The files in Git's index. It is empty without a repository, or without Git.
    tracked: BTreeSet<PathBuf>,
}

impl<'a> Rules<'a> {
    pub fn read(filter: &'a Filter, root: &'a Path) -> Result<Self, Error> {
        let tracked = tracked_files(root);
        // A `.gitkeep` is no source.
        let has_sources = tracked.iter().any(|path| !is_hidden(path));
        Ok(Self { filter, root, ignore_files: IgnoreFiles::read(filter, root, has_sources)?, tracked })
    }

    /// Returns the rule that excludes `path`. For the target of a symlink outside the root, only its name counts.
    pub fn omission(&mut self, path: &Path, is_dir: bool) -> Result<Option<Omission>, Error> {
        let Self { filter, root, .. } = *self;
        if filter.is_private(root, path) || (is_dir && is_data_dir(path)) {
            return Ok(Some(Omission::Private));
        }
        if self.matches(&filter.exclude, path) {
            return Ok(Some(Omission::Excluded));
        }
        if !path.starts_with(root) || self.is_output(path)? || self.matches(&filter.include, path) {
            return Ok(None);
        }

        // Git ignores no file that it tracks.
        let is_tracked = has_at_or_below(&self.tracked, path);
        if !(is_tracked && matches!(self.ignore_files, IgnoreFiles::Git(_)))
            && let Some(file) = self.ignore_files.find(path, is_dir)?
        {
            return Ok(Some(Omission::Ignored(file)));
        }

        let is_untracked = !is_tracked && !self.tracked.is_empty() && own_parts(root, path).any(is_hidden);
        Ok((is_untracked && !is_registry_setting(path)).then_some(Omission::Untracked))
    }

    fn is_output(&mut self, path: &Path) -> Result<bool, Error> {
        let filter = self.filter;
        for dir in path.ancestors().filter(|dir| filter.output_dirs.contains(*dir)) {
            if self.ignore_files.ignores_all_in(dir)? {
                return Ok(true);
            }
        }
        Ok(path.ancestors().any(|part| filter.outputs.contains(part)))
    }

    /// Whether `build.include` may match a file below `dir`.
    fn may_include_below(&self, dir: &Path) -> bool {
        let dir = format!("{}/", self.filter.name(dir));
        self.filter.include.iter().any(|pattern| {
            let pattern = pattern.as_str().trim_start_matches('/');
            let literal = pattern.split(['*', '?', '[']).next().unwrap_or_default();
            literal.starts_with(&dir) || (literal != pattern && dir.starts_with(literal))
        })
    }

    /// Whether an omitted directory may have files that are shipped.
    pub fn may_ship_below(&self, dir: &Path, omission: Omission) -> bool {
        let has_exceptions = || self.ignore_files.has_exceptions() || has_at_or_below(&self.filter.outputs, dir);
        match omission {
            Omission::Ignored(_) | Omission::Untracked => self.may_include_below(dir) || has_exceptions(),
            Omission::Private => !is_data_dir(dir) && self.may_include_below(dir),
            Omission::Excluded | Omission::Target | Omission::Credential(_) => false,
        }
    }

    /// Whether a pattern matches `path`, or a directory above it.
    fn matches(&self, patterns: &[Pattern], path: &Path) -> bool {
        let Ok(relative) = path.strip_prefix(&self.filter.project) else { return false };
        let parts = || relative.ancestors().filter(|part| !part.as_os_str().is_empty());
        // As in an ignore file, a leading slash stands for the project.
        let spellings = || parts().flat_map(|part| [part.to_owned(), Path::new("/").join(part)]);
        patterns.iter().any(|pattern| spellings().any(|part| pattern.matches_path(&part)))
    }
}

impl Filter {
    /// Whether the project declares a file as its own: Git tracks it, `build.include` matches it, or it is a build's output.
    ///
    /// # Errors
    /// Fails if an ignore file is unreadable or invalid.
    pub fn declares(&self, path: &Path) -> Result<bool, Error> {
        let mut rules = Rules::read(self, &self.project)?;
        Ok(rules.tracked.contains(path) || rules.matches(&self.include, path) || rules.is_output(path)?)
    }

    /// Whether `path`, or a directory between it and `root`, has the name of a credential store that `build.include` lacks.
    pub fn is_private(&self, root: &Path, path: &Path) -> bool {
        let is_store = |part: &Path| has_private_name(part) || (is_registry_setting(part) && self.dockerfile.is_none());
        own_parts(root, path).any(|part| is_store(part) && !self.names(part)) && !self.names(path)
    }
}

/// Lists `path` and the directories above it that it does not share with `root`.
fn own_parts<'a>(root: &'a Path, path: &'a Path) -> impl Iterator<Item = &'a Path> {
    path.ancestors().take_while(move |part| !root.starts_with(part))
}

pub fn is_registry_setting(path: &Path) -> bool {
    REGISTRY_SETTINGS.iter().any(|name| path.ends_with(name))
}

fn has_private_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let is_variant = |file| name.strip_prefix(file).is_some_and(|rest| !rest.starts_with(char::is_alphabetic));
    name.ends_with(".env") || ENV_FILES.into_iter().any(is_variant) || PRIVATE_NAMES.split(' ').any(|it| it == name)
}

fn is_hidden(path: &Path) -> bool {
    let is_dot_file = |name: &OsStr| name.as_encoded_bytes().starts_with(b".") && name != WELL_KNOWN;
    path.file_name().is_some_and(is_dot_file)
}

/// Whether `dir` has the state of a server or of a node.
fn is_data_dir(dir: &Path) -> bool {
    [SERVER_LOCK, AGENT_LOCK].iter().any(|lock| dir.join(lock).exists())
}

fn has_at_or_below(paths: &BTreeSet<PathBuf>, dir: &Path) -> bool {
    let first = paths.range::<Path, _>((Bound::Included(dir), Bound::Unbounded)).next();
    first.is_some_and(|path| path.starts_with(dir))
}

fn tracked_files(dir: &Path) -> BTreeSet<PathBuf> {
    if !dir.ancestors().any(|dir| dir.join(".git").exists()) {
        return BTreeSet::new();
    }

    git(dir, &["ls-files", "-z", "--recurse-submodules"]).split_terminator('\0').map(|name| dir.join(name)).collect()
}

/// Returns Git's output, which is empty if Git fails or is not installed.
pub fn git(dir: &Path, arguments: &[&str]) -> String {
    let output = Command::new("git").args(arguments).current_dir(dir).stdin(Stdio::null()).output();
    String::from_utf8_lossy(&output.map(|output| output.stdout).unwrap_or_default()).into_owned()
}
