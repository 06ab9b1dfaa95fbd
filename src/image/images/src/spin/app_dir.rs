//! Resolves the sources and file patterns of a `spin.toml` against its directory.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use glob::{MatchOptions, Pattern};
use spin_app::{App, Component, FileMount, Source};

use super::{ContentError, RemoteSources, SpinError};
use crate::{
    files::{FILES_COUNT_MAX, PROGRAM_BYTES_MAX, read_bounded, strip_root},
    image_root,
};

const MANIFEST_BYTES_MAX: u64 = 1 << 20;
/// Bounds symlink cycles.
pub const DEPTH_MAX: usize = 32;

/// The directory of a Spin manifest.
#[derive(Debug)]
pub struct AppDir<'a> {
    root: &'a Path,
    /// Whether symlinks and `..` resolve inside `root`.
    confined: bool,
    /// The remaining directory entries that patterns may visit, over all components.
    budget: usize,
}

impl<'a> AppDir<'a> {
    /// A developer's directory, whose manifest may refer to files outside it.
    pub fn local(root: &'a Path) -> Self {
        Self { root, confined: false, budget: FILES_COUNT_MAX }
    }

    /// The root directory of an image.
    pub fn in_image(root: &'a Path) -> Self {
        Self { confined: true, ..Self::local(root) }
    }

    /// Reads and parses the manifest `name`.
    pub fn load(&self, name: &Path) -> Result<App, SpinError> {
        let text = (self.host_path(name))
            .and_then(|path| read_bounded(&path, MANIFEST_BYTES_MAX))
            .and_then(|bytes| fs_utils::text::decode(&bytes))
            .map_err(|source| SpinError::Read { subject: name.display().to_string(), source })?;
        Ok(App::from_manifest(&text)?)
    }

    /// Reads or downloads the binary of a component or a dependency.
    pub fn binary(&self, source: &Source, remote: &RemoteSources) -> Result<Vec<u8>, ContentError> {
        match source {
            Source::Path(path) => self.read_source(path),
            Source::Url { url, digest } => remote.url(url, digest),
            Source::Package { registry, package, version } => remote.package(registry.as_deref(), package, version),
            Source::Digest(_) => Err(ContentError::SourceNotAPath),
        }
    }

    fn read_source(&self, source: &str) -> Result<Vec<u8>, ContentError> {
        let hint = if self.confined { "copy it into the image" } else { "build it first" };
        let missing = || ContentError::SourceMissing { path: source.to_owned(), hint };

        let path = self.host_path(Path::new(source)).ok().filter(|path| path.is_file()).ok_or_else(missing)?;
        read_bounded(&path, PROGRAM_BYTES_MAX).map_err(ContentError::SourceUnreadable)
    }

    /// Returns the host paths of a component's files, by their path below the guest's root.
    pub fn files(&mut self, component: &Component) -> Result<BTreeMap<PathBuf, PathBuf>, SpinError> {
        let problem = SpinError::content(component);
        let excluded = component.exclude_files.iter().map(|text| parse_glob(text));
        let excluded = excluded.collect::<Result<Vec<_>, _>>().map_err(problem)?;

        let mut files = BTreeMap::new();
        for mount in &component.files {
            let found = match mount {
                FileMount::Pattern(pattern) if self.is_glob(pattern) => self.glob(pattern, &excluded),
                FileMount::Pattern(path) => self.place(path, path, &excluded),
                FileMount::Placement { source, destination } => self.place(source, destination, &excluded),
                FileMount::Blob { path, .. } | FileMount::Inline { path, .. } => {
                    Err(ContentError::NotLocal(path.clone()))
                }
            };
            for (guest, host) in found.map_err(problem)? {
                let invalid = || problem(ContentError::GuestPath(guest.clone()));
                let below = strip_root(&guest).filter(|below| below.file_name().is_some()).ok_or_else(invalid)?;
                files.insert(below, host);
            }
        }
        Ok(files)
    }

    /// A name with glob characters is literal if it exists.
    fn is_glob(&self, pattern: &str) -> bool {
        Pattern::escape(pattern) != pattern && self.host_path(Path::new(pattern)).is_err()
    }

    fn glob(&mut self, text: &str, excluded: &[Pattern]) -> Result<Vec<(PathBuf, PathBuf)>, ContentError> {
        let pattern = parse_glob(text)?;
        let segments: Vec<&str> = pattern.as_str().split('/').collect();
        let literal = segments.iter().take_while(|segment| Pattern::escape(segment) == **segment).count();
        let start = PathBuf::from(segments[..literal].join("/"));
        if !self.host_path(&start).is_ok_and(|start| start.is_dir()) {
            return Ok(Vec::new());
        }

        let depth = (!segments.contains(&"**")).then_some(segments.len() - literal);
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        let mut found = self.walk(&start, depth, excluded)?;
        found.retain(|(path, _)| pattern.matches_path_with(path, options));
        Ok(found)
    }

    fn place(
        &mut self,
        source: &str,
        destination: &str,
        excluded: &[Pattern],
    ) -> Result<Vec<(PathBuf, PathBuf)>, ContentError> {
        let start = Path::new(without_dot(source));
        let host = self
            .host_path(start)
            .map_err(|error| ContentError::FileMissing { path: source.to_owned(), source: error })?;
        if !host.is_dir() {
            return Ok(vec![(destination.into(), host)]);
        }

        let place = |(path, host): (PathBuf, PathBuf)| {
            (Path::new(destination).join(path.strip_prefix(start).unwrap_or(&path)), host)
        };
        Ok(self.walk(start, None, excluded)?.into_iter().map(place).collect())
    }

    /// Lists the files up to `depth` levels below `start`, as paths relative to the manifest and on the host.
    fn walk(
        &mut self,
        start: &Path,
        depth: Option<usize>,
        excluded: &[Pattern],
    ) -> Result<Vec<(PathBuf, PathBuf)>, ContentError> {
        let mut files = Vec::new();
        let mut dirs = vec![(start.to_owned(), 1)];
        while let Some((dir, level)) = dirs.pop() {
            let failed = ContentError::io("read", &dir);
            if level > DEPTH_MAX {
                return Err(ContentError::TooDeep(start.to_owned()));
            }

            for entry in self.host_path(&dir).and_then(fs::read_dir).map_err(failed)? {
                self.budget = self.budget.checked_sub(1).ok_or(ContentError::TooManyEntries)?;

                let path = dir.join(entry.map_err(failed)?.file_name());
                // Spin skips dangling symlinks too.
                let Ok(host) = self.host_path(&path) else { continue };
                if host.is_dir() && depth.is_none_or(|depth| level < depth) {
                    dirs.push((path, level + 1));
                } else if host.is_file() && !excluded.iter().any(|pattern| pattern.matches_path(&path)) {
                    files.push((path, host));
                }
            }
        }
        Ok(files)
    }

    /// Resolves the symlinks of an existing path that is relative to the manifest.
    fn host_path(&self, path: &Path) -> io::Result<PathBuf> {
        if self.confined {
            let resolved = self.root.join(image_root::resolve(self.root, path)?);
            fs::symlink_metadata(&resolved)?;
            Ok(resolved)
        } else {
            fs::canonicalize(self.root.join(path))
        }
    }
}

fn parse_glob(text: &str) -> Result<Pattern, ContentError> {
    Pattern::new(without_dot(text)).map_err(|error| ContentError::Glob { pattern: text.to_owned(), reason: error.msg })
}

fn without_dot(path: &str) -> &str {
    if path == "." { "" } else { path.trim_start_matches("./") }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Lists the guest paths of a component with the given settings.
    fn guest_paths(dir: &Path, settings: &str) -> Result<String, SpinError> {
        let manifest = format!(
            "spin_manifest_version = 2\napplication.name = 'a'\ntrigger.http = [{{ route = '/', component = 'c' }}]\n\
             [component.c]\nsource = 'c.wasm'\n{settings}"
        );
        let files = AppDir::in_image(dir).files(&App::from_manifest(&manifest)?.components[0])?;
        Ok(files.keys().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" "))
    }

    fn app_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir_all(dir.path().join("app/web/img")).expect("a directory");
        for file in ["secret", "app/top.txt", "app/web/a.txt", "app/web/b.md", "app/web/img/c.txt"] {
            fs::write(dir.path().join(file), "").expect("write succeeds");
        }
        symlink("../../secret", dir.path().join("app/web/leak.txt")).expect("a link");
        dir
    }

    #[test]
    fn patterns_and_placements_select_files() {
        let dir = app_dir();
        for (settings, expected) in [
            ("files = ['top.txt', 'web/img']", "top.txt web/img/c.txt"),
            ("files = ['./*', 'absent/*']", "top.txt"),
            ("files = ['web/*.txt']", "web/a.txt"),
            ("files = ['**/*.txt']\nexclude_files = ['web/img/*']", "top.txt web/a.txt"),
            ("files = [{ source = 'web/', destination = '/' }]\nexclude_files = ['**/*.md']", "a.txt img/c.txt"),
            ("files = [{ source = 'top.txt', destination = '/etc/motd' }]", "etc/motd"),
        ] {
            assert_eq!(guest_paths(&dir.path().join("app"), settings).expect(settings), expected, "{settings}");
        }
    }

    #[test]
    fn missing_and_escaping_paths_are_rejected() {
        let dir = app_dir();
        symlink(".", dir.path().join("app/web/img/cycle")).expect("a link");
        for (settings, message) in [
            ("files = ['absent']", "failed to find \"absent\""),
            ("files = [{ source = '../secret', destination = '/a' }]", "failed to find \"../secret\""),
            ("files = [{ source = 'top.txt', destination = '../a' }]", "not a file path below the guest's root"),
            ("files = ['web/***']", "invalid glob"),
            ("files = ['web']", "symlink cycle"),
        ] {
            let error = guest_paths(&dir.path().join("app"), settings).expect_err(settings).to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
