//! Tells an app's data from its temporary files and logs, by their paths.

use std::{io, path::Path, sync::LazyLock};

use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// The limit on an app's own patterns, which are compiled in the runtime.
const BYTES_MAX: usize = 4096;

/// These are deleted. A stale cache could hide a new version's code. The patterns must not match the files that an app's users upload.
const TEMPORARY: &str = "\
/app/.next
/app/node_modules/.cache
/dev
/etc/hostname
/etc/hosts
/etc/resolv.conf
/home/app/.cache
/home/app/.npm
/run
/var/cache
/var/run
**/__pycache__/*.pyc
.coracle-copy";

/// Everything in these is temporary, except for SQLite databases. Some apps put theirs here by default.
const SCRATCH_DIRS: [&str; 2] = ["tmp", "var/tmp"];

/// Logs and caches that are no reason to keep a layer. They stay in one that has data, of which they may be a part.
const INCIDENTAL: &str = "\
/app/*.log
/app/*.log.[0-9]*
/app/*.pid
/app/tmp/pids/*
/var/log/**
**/.cache/**
**/.config/configstore/update-notifier-*
**/.config/nextjs-nodejs/*
**/.npm/**
**/log/**/*.log*
**/logs/**/*.log*
.*_history";

static DEFAULT_TEMPORARY: LazyLock<Gitignore> = LazyLock::new(|| compile(TEMPORARY).expect("valid patterns"));
static DEFAULT_INCIDENTAL: LazyLock<Gitignore> = LazyLock::new(|| compile(INCIDENTAL).expect("valid patterns"));

/// The value of [`pod_annotations::written_files::TEMPORARY_FILES`], which takes precedence over the defaults.
pub struct Patterns(Gitignore);

impl Patterns {
    /// # Errors
    /// Fails if a pattern is invalid, or they are too long.
    pub fn new(temporary: &str) -> io::Result<Self> {
        let invalid = |cause: String| io::Error::new(io::ErrorKind::InvalidInput, format!("temporary files: {cause}"));
        if temporary.len() > BYTES_MAX {
            return Err(invalid(format!("the patterns exceed {BYTES_MAX} bytes")));
        }
        compile(temporary).map(Self).map_err(|error| invalid(error.to_string()))
    }

    /// Whether a file, or a whole directory, is deleted when a container starts. `path` is relative to the container's root.
    pub(super) fn is_temporary(&self, path: &Path, is_dir: bool) -> bool {
        self.0.matched(path, is_dir).or(DEFAULT_TEMPORARY.matched(path, is_dir)).is_ignore()
    }

    /// Whether a path is temporary unless it has a database.
    pub(super) fn is_scratch(&self, path: &Path, is_dir: bool) -> bool {
        SCRATCH_DIRS.iter().any(|dir| path.starts_with(dir))
            && !self.0.matched_path_or_any_parents(path, is_dir).is_whitelist()
    }

    /// Whether a file is no reason to keep its layer.
    pub(super) fn is_incidental(&self, path: &Path) -> bool {
        self.0.matched(path, false).or(DEFAULT_INCIDENTAL.matched(path, false)).is_ignore()
    }
}

fn compile(lines: &str) -> Result<Gitignore, ignore::Error> {
    let mut builder = GitignoreBuilder::new(".");
    for line in lines.lines() {
        builder.add_line(None, line)?;
    }
    builder.build()
}
