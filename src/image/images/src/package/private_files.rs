//! The rules by which a file that the [`Filter`] would ship is still not published.

use std::{
    collections::BTreeSet,
    fmt, io,
    path::{Path, PathBuf},
};

use build_context::Filter;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::assets::AssetsError;
use crate::assets::{HeaderRules, Redirects};

/// The file at the top of an assets directory that lists private files, in the syntax of `.gitignore`.
pub const IGNORE_FILE: &str = ".assetsignore";
pub(super) const PROJECT_FILE: &str = "coracle.toml";
/// These are skipped in a directory with a `coracle.toml`, `package.json` or `wrangler.*`.
const PROJECT_ENTRIES: &str = "bun.lock bun.lockb coracle.toml dockerfile makefile migrations node_modules \
    package-lock.json package.json pnpm-lock.yaml target tsconfig.json worker-configuration.d.ts \
    wrangler.json wrangler.jsonc wrangler.toml yarn.lock";
const PROJECT_MARKERS: [&str; 5] = [PROJECT_FILE, "package.json", "wrangler.json", "wrangler.jsonc", "wrangler.toml"];
/// Frameworks write their server into the assets directory under one of these names, as a file or a directory.
const WORKER_NAMES: [&str; 4] = ["_worker.bundle", "_worker.js", "_worker.mjs", "_worker.ts"];
/// At the top of the directory, these become a part of the index.
const RULE_FILES: [&str; 2] = [HeaderRules::FILE_NAME, Redirects::FILE_NAME];
pub(super) const NETLIFY_CONFIG: &str = "netlify.toml";
/// Cloudflare Pages reads this at the top of the directory.
const PAGES_ROUTES: &str = "_routes.json";

/// The reason that a file is not published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Omission {
    /// It is a dotfile, or belongs to the project's tools.
    Tooling,
    /// [`IGNORE_FILE`] lists it.
    Ignored,
    /// The app's code was built from it or into it.
    Source,
    /// It is a framework's server, and not this app's handler.
    Worker,
    /// It configures another platform.
    Configuration,
    /// No image may have it.
    Filtered(build_context::Omission),
}

impl fmt::Display for Omission {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tooling => "a file of the project's tools",
            Self::Ignored => "listed in .assetsignore",
            Self::Source => {
                "part of the server's code. If browsers need a file too, give them a copy. List any other private files there in \
                 .assetsignore"
            },
            Self::Worker => "server code, which does not run here, and so guards no other file",
            Self::Configuration => "rules for Cloudflare, which do not apply here",
            Self::Filtered(omission) => return omission.fmt(formatter),
        })
    }
}

/// Reads a file of rules, which is empty if it does not exist. A dangling symlink is an error.
pub(super) fn read_optional(path: &Path) -> Result<String, AssetsError> {
    match fs_utils::text::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => Ok(String::new()),
        text => text.map_err(AssetsError::read(path)),
    }
}

/// The rules for one directory. All paths are canonical.
pub(super) struct PrivateFiles<'a> {
    root: &'a Path,
    filter: &'a Filter,
    ignored: Gitignore,
    sources: BTreeSet<PathBuf>,
}

impl<'a> PrivateFiles<'a> {
    /// Reads the ignore file of `root`. A line that does not parse is an error, because its files would be published.
    pub fn read(root: &'a Path, filter: &'a Filter, sources: &[PathBuf]) -> Result<Self, AssetsError> {
        let text = read_optional(&root.join(IGNORE_FILE))?;

        // wrangler ignores case too.
        let mut builder = GitignoreBuilder::new(root);
        builder.allow_unclosed_class(false).case_insensitive(true)?;
        for line in text.lines() {
            builder.add_line(None, line)?;
        }

        let sources = sources.iter().filter_map(|source| dunce::canonicalize(source).ok()).collect();
        Ok(Self { root, filter, ignored: builder.build()?, sources })
    }

    /// Returns the rule that excludes the last component of `path`, if there is one.
    pub fn check(&self, path: &Path) -> Option<Omission> {
        let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return Some(Omission::Tooling) };
        let name = name.to_string_lossy().to_ascii_lowercase();
        let is_tooling = self.is_tooling(dir, &name) && !self.filter.names(path);
        if is_tooling || (dir == self.root && RULE_FILES.contains(&name.as_str())) {
            Some(Omission::Tooling)
        } else if dir == self.root && name == PAGES_ROUTES {
            Some(Omission::Configuration)
        } else if self.is_source(path) {
            Some(Omission::Source)
        } else if WORKER_NAMES.contains(&name.trim_end_matches(".map")) {
            let is_handler = self.sources.iter().any(|source| source.starts_with(path));
            Some(if is_handler { Omission::Source } else { Omission::Worker })
        } else {
            self.ignored.matched(path, path.is_dir()).is_ignore().then_some(Omission::Ignored)
        }
    }

    /// Whether the ignore file lists a URL path, which differs from the file's own below a symlink.
    pub fn ignores_url(&self, url_path: &str, is_dir: bool) -> bool {
        self.ignored.matched(url_path.trim_start_matches('/'), is_dir).is_ignore()
    }

    /// Whether the file is a source, or is named after one, as a source map, a compressed copy and an editor's backup are.
    fn is_source(&self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let mut stems = name.match_indices(['.', '~']).map(|(index, _)| &name[..index]).filter(|stem| !stem.is_empty());
        self.sources.contains(path) || stems.any(|stem| self.sources.contains(&path.with_file_name(stem)))
    }

    fn is_tooling(&self, dir: &Path, name: &str) -> bool {
        if name.starts_with('.') {
            return name != ".well-known";
        }

        // Some bundlers write a `node_modules` further down, which the site needs.
        if ["node_modules", NETLIFY_CONFIG].contains(&name) && dir == self.root {
            return true;
        }
        let is_project_entry = PROJECT_ENTRIES.split(' ').any(|entry| entry == name);
        is_project_entry && PROJECT_MARKERS.iter().any(|marker| dir.join(marker).exists())
    }
}
