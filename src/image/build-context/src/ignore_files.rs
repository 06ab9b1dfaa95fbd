//! Matches paths against a project's `.dockerignore` or `.gitignore` files, as Docker and Git do.

use std::{
    collections::HashMap,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::{Error, Filter, rules::git};

const GITIGNORE: &str = ".gitignore";
/// In order of precedence. A Dockerfile's own `NAME.dockerignore` precedes them.
const DOCKERIGNORE: [&str; 2] = [".containerignore", ".dockerignore"];
/// Compiled patterns take up to 2,000 times the size of their text.
const BYTES_MAX: usize = 128 << 10;
/// A name that only a pattern for all files of a directory matches.
const ANY_FILE: &str = "\u{1}";

/// The ignore files that apply to one directory.
pub enum IgnoreFiles {
    Docker(Gitignore),
    Git(GitIgnores),
}

/// The `.gitignore` files at and below one directory, which are read on first use.
pub struct GitIgnores {
    top: PathBuf,
    /// The exclusions of the repository and of the user, in order of precedence.
    excludes: Vec<Gitignore>,
    files: HashMap<PathBuf, Gitignore>,
    ignored_dirs: HashMap<PathBuf, bool>,
}

impl IgnoreFiles {
    /// Selects the rules for `root`, a directory of the project.
    ///
    /// A directory that is deployed although the rules above it ignore all of it, such as `dist`, is a build's output. Those
    /// rules then do not apply. `has_sources` is whether Git tracks files there.
    pub fn read(filter: &Filter, root: &Path, has_sources: bool) -> Result<Self, Error> {
        let project = if root.starts_with(&filter.project) && filter.project.is_dir() { &filter.project } else { root };
        let own = filter.dockerfile.iter().map(|dockerfile| dockerfile.with_added_extension("dockerignore"));
        if let Some(path) = own.chain(DOCKERIGNORE.map(|name| project.join(name))).find(|path| path.exists()) {
            let rules = read_docker(project, &path)?;
            if root == project || !rules.matched(root.join(ANY_FILE), false).is_ignore() {
                return Ok(Self::Docker(rules));
            }
        }

        let repository = root.ancestors().find(|dir| dir.join(".git").exists());
        let mut rules = GitIgnores::new(repository.unwrap_or(project))?;
        for dir in [project, root] {
            let is_below_top = dir != rules.top && dir.starts_with(&rules.top);
            if is_below_top && (rules.is_ignored(dir, true)? || (!has_sources && rules.ignores_all_in(dir)?)) {
                rules = GitIgnores::new(dir)?;
            }
        }
        Ok(Self::Git(rules))
    }

    /// Returns the name of the ignore file that lists `path`, if there is one.
    pub fn find(&mut self, path: &Path, is_dir: bool) -> Result<Option<&'static str>, Error> {
        Ok(match self {
            Self::Docker(rules) => rules.matched(path, is_dir).is_ignore().then_some(DOCKERIGNORE[1]),
            Self::Git(rules) => rules.is_ignored(path, is_dir)?.then_some(GITIGNORE),
        })
    }

    /// Whether `dir` is ignored, or has a pattern such as `dist/*`.
    pub fn ignores_all_in(&mut self, dir: &Path) -> Result<bool, Error> {
        Ok(self.find(&dir.join(ANY_FILE), false)?.is_some())
    }

    /// Whether a rule can bring back a file of an ignored directory, which only Docker allows.
    pub fn has_exceptions(&self) -> bool {
        matches!(self, Self::Docker(rules) if rules.num_whitelists() > 0)
    }
}

impl GitIgnores {
    fn new(top: &Path) -> Result<Self, Error> {
        let (user, _invalid_lines) = GitignoreBuilder::new(top).build_global();
        // In a worktree or a submodule, `.git` is a file that names the directory.
        let linked = top.join(".git").is_file().then(|| git(top, &["rev-parse", "--git-path", "info/exclude"]));
        let repository = linked.as_deref().map(str::trim_end).filter(|path| !path.is_empty());
        let excludes = vec![read_git(top, &top.join(repository.unwrap_or(".git/info/exclude")))?, user];
        Ok(Self { top: top.to_owned(), excludes, files: HashMap::new(), ignored_dirs: HashMap::new() })
    }

    fn is_ignored(&mut self, path: &Path, is_dir: bool) -> Result<bool, Error> {
        let Some(parent) = path.parent().filter(|parent| parent.starts_with(&self.top)) else { return Ok(false) };
        if !self.ignored_dirs.contains_key(parent) {
            let is_ignored = self.is_ignored(parent, true)?;
            self.ignored_dirs.insert(parent.to_owned(), is_ignored);
        }
        Ok(self.ignored_dirs[parent] || self.matches(parent, path, is_dir)?)
    }

    /// Whether the files above `dir` have a pattern such as `dist/*`.
    fn ignores_all_in(&mut self, dir: &Path) -> Result<bool, Error> {
        self.matches(dir.parent().unwrap_or(dir), &dir.join(ANY_FILE), false)
    }

    /// Applies the closest file, from `start` upwards, that has a pattern for `path`.
    fn matches(&mut self, start: &Path, path: &Path, is_dir: bool) -> Result<bool, Error> {
        let dirs = Vec::from_iter(start.ancestors().take_while(|dir| dir.starts_with(&self.top)));
        for &dir in &dirs {
            if !self.files.contains_key(dir) {
                self.files.insert(dir.to_owned(), read_git(dir, &dir.join(GITIGNORE))?);
            }
        }

        let files = dirs.into_iter().map(|dir| &self.files[dir]).chain(&self.excludes);
        let closest = files.map(|rules| rules.matched(path, is_dir)).find(|matched| !matched.is_none());
        Ok(closest.is_some_and(|matched| matched.is_ignore()))
    }
}

/// `path` need not exist.
fn read_git(dir: &Path, path: &Path) -> Result<Gitignore, Error> {
    let text = match read_text(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Gitignore::empty());
        }
        text => text.map_err(Error::read(path))?,
    };

    let mut builder = GitignoreBuilder::new(dir);
    for line in text.lines() {
        // In Git, an invalid pattern matches nothing.
        let _ = builder.add_line(None, &escape_braces(line));
    }
    builder.build().map_err(|source| Error::IgnoreFile { path: path.to_owned(), source })
}

fn read_docker(project: &Path, path: &Path) -> Result<Gitignore, Error> {
    let text = read_text(path).map_err(Error::read(path))?;
    let invalid = |source| Error::IgnoreFile { path: path.to_owned(), source };

    let mut builder = GitignoreBuilder::new(project);
    builder.allow_unclosed_class(false);
    for line in text.lines().filter(|line| !line.starts_with('#')).map(str::trim) {
        let (negation, pattern) = line.strip_prefix('!').map_or(("", line), |rest| ("!", rest.trim_start()));
        // Docker's `**` also crosses directories at the start of a name, as in `**.log`.
        let names =
            pattern.split('/').filter(|name| !matches!(*name, "" | ".")).map(|name| match name.strip_prefix("**") {
                Some(rest) if !rest.is_empty() => format!("**/*{rest}"),
                _ => name.to_owned(),
            });
        let pattern = escape_braces(&Vec::from_iter(names).join("/"));

        // Every pattern is anchored, and the last one that matches a file or any directory above it counts.
        for suffix in ["", "/**"].into_iter().filter(|_| !pattern.is_empty()) {
            builder.add_line(None, &format!("{negation}/{pattern}{suffix}")).map_err(invalid)?;
        }
    }
    builder.build().map_err(invalid)
}

fn read_text(path: &Path) -> io::Result<String> {
    let text = fs_utils::text::read(path)?;
    if text.len() > BYTES_MAX {
        let problem = format!("it exceeds {} KiB; list directories instead of their files", BYTES_MAX >> 10);
        return Err(io::Error::new(ErrorKind::FileTooLarge, problem));
    }
    Ok(text)
}

/// Braces are alternatives for the `ignore` crate, but ordinary characters for Git and Docker.
fn escape_braces(pattern: &str) -> String {
    pattern.replace('{', "[{]").replace('}', "[}]")
}
