//! Lists a directory by the [`Rules`].

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use walkdir::WalkDir;

use crate::{Error, Filter, Omission, rules::Rules};

/// The treatment of symlinks in a walk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Symlinks {
    /// A symlink stands for its target, whose own path must pass the rules too.
    Follow,
    /// A symlink is listed as such.
    Keep,
}

/// An entry of a directory, with the result of the rules.
#[derive(Debug)]
pub struct Entry<'a> {
    /// Relative to the walked directory, with `/` as the separator.
    pub path: &'a str,
    /// The host path, in which all symlinks but the last name are resolved.
    pub host: &'a Path,
    /// `None` for a symlink that leads nowhere, or to a directory above it.
    pub metadata: Option<&'a fs::Metadata>,
    /// The rule that excludes it.
    pub omission: Option<Omission>,
}

/// A regular file.
#[derive(Debug, Clone)]
pub struct File {
    /// The path of its content.
    pub host: PathBuf,
    /// Its size.
    pub bytes: u64,
}

/// The result of a walk. Paths are as in [`Entry::path`].
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// The canonical path of the walked directory.
    pub root: PathBuf,
    /// The files to ship.
    pub files: BTreeMap<String, File>,
    /// The targets of the symlinks that [`Symlinks::Keep`] lists.
    pub symlinks: BTreeMap<String, PathBuf>,
    /// The directories to ship that have none of `files`.
    pub empty_dirs: Vec<String>,
    /// The entries that a rule excludes, without the content of such directories.
    pub omitted: BTreeMap<String, Omission>,
}

/// A directory above the current entry.
struct Ancestor {
    /// Its [`Entry::path`] with a final slash, or nothing for the root.
    prefix: String,
    resolved: PathBuf,
    is_omitted: bool,
}

impl Filter {
    /// Lists the content of `dir` by the rules for paths. [`Self::screen`] must follow before the files are shipped.
    ///
    /// `select` adds the caller's own rules and limits. If it returns false, the entry is neither shipped nor reported.
    ///
    /// # Errors
    /// Fails if `select` does, or if an ignore file or a shipped directory is unreadable.
    pub fn walk<E: From<Error>>(
        &self,
        dir: &Path,
        symlinks: Symlinks,
        mut select: impl FnMut(&Entry<'_>) -> Result<bool, E>,
    ) -> Result<Listing, E> {
        let root = dunce::canonicalize(dir).map_err(Error::read(dir))?;
        let mut rules = Rules::read(self, &root)?;
        let mut listing = Listing { root: root.clone(), ..Listing::default() };
        let mut ancestors = vec![Ancestor { prefix: String::new(), resolved: root.clone(), is_omitted: false }];

        let mut entries = WalkDir::new(&root).min_depth(1).follow_links(symlinks == Symlinks::Follow).into_iter();
        while let Some(result) = entries.next() {
            let (location, depth, metadata) = match result.and_then(|entry| Ok((entry.metadata()?, entry))) {
                Ok((metadata, entry)) => (entry.path().to_owned(), entry.depth(), Some(metadata)),
                Err(error) => match error.path() {
                    Some(link) if link.is_symlink() && (error.loop_ancestor().is_some() || !link.exists()) => {
                        (link.to_owned(), error.depth(), None)
                    }
                    // An ignored directory, such as that of a database, may belong to another user.
                    _ if ancestors.last().is_some_and(|dir| dir.is_omitted) => continue,
                    path => {
                        return Err(Error::Read { path: path.unwrap_or(dir).to_owned(), source: error.into() }.into());
                    }
                },
            };

            ancestors.truncate(depth);
            let Some((parent, name)) = ancestors.last().zip(location.file_name()) else { continue };
            let path = format!("{}{}", parent.prefix, name.to_string_lossy());
            let host = parent.resolved.join(name);
            let is_dir = metadata.as_ref().is_some_and(fs::Metadata::is_dir);
            let resolved = match symlinks {
                Symlinks::Follow if metadata.is_some() && host.is_symlink() => {
                    dunce::canonicalize(&host).map_err(Error::read(&host))?
                }
                _ => host.clone(),
            };

            let mut omission = rules.omission(&location, is_dir)?;
            // Projects link to the files of their packages, whose directory is ignored.
            let is_package = resolved.iter().any(|name| name == "node_modules");
            if omission.is_none() && resolved != location && !is_package {
                omission = rules.omission(&resolved, is_dir)?.map(|_| Omission::Target);
            }

            let is_selected = select(&Entry { path: &path, host: &host, metadata: metadata.as_ref(), omission })?;
            if is_dir && is_selected && omission.is_none_or(|omission| rules.may_ship_below(&location, omission)) {
                let prefix = format!("{path}/");
                ancestors.push(Ancestor { prefix, resolved: resolved.clone(), is_omitted: omission.is_some() });
            } else if is_dir {
                entries.skip_current_dir();
            }
            if is_selected && let Some(metadata) = metadata {
                listing.add(path, resolved, &metadata, omission)?;
            }
        }

        listing.summarize();
        Ok(listing)
    }
}

impl Listing {
    fn add(
        &mut self,
        path: String,
        host: PathBuf,
        metadata: &fs::Metadata,
        omission: Option<Omission>,
    ) -> Result<(), Error> {
        if let Some(omission) = omission {
            self.omitted.insert(path, omission);
        } else if metadata.is_dir() {
            self.empty_dirs.push(path);
        } else if metadata.is_symlink() {
            self.symlinks.insert(path, fs::read_link(&host).map_err(Error::read(&host))?);
        } else if metadata.is_file() {
            self.files.insert(path, File { host, bytes: metadata.len() });
        }
        Ok(())
    }

    /// Removes the directories with shipped files from `empty_dirs` and `omitted`, and the content of the other omitted ones.
    fn summarize(&mut self) {
        let has_files = |dir: &String| {
            let prefix = format!("{dir}/");
            self.files.range(prefix.clone()..).next().is_some_and(|(path, _)| path.starts_with(&prefix))
        };
        self.empty_dirs.retain(|dir| !has_files(dir));
        self.omitted.retain(|dir, _| !has_files(dir));

        let all = self.omitted.clone();
        self.omitted.retain(|path, _| path.rsplit_once('/').is_none_or(|(dir, _)| !all.contains_key(dir)));
    }
}
