//! Path lookups in the files of an image.
//!
//! The image's symlinks are untrusted, so they are resolved here and never by the kernel. The directory does not change
//! after extraction, so a resolved path stays inside it.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Component, Path, PathBuf},
};

use fs_utils::ignore_not_found;
use walkdir::WalkDir;

use crate::{
    entry_point::split_command,
    layout::{Format, detect_format},
};

/// Linux's limit for one lookup.
const SYMLINKS_MAX: usize = 40;
/// The `PATH` that container runtimes use for an image without one.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Resolves `path` as if `root` were `/`. The result is relative to `root` and contains no symlink or `..`. It need not
/// exist.
pub fn resolve(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::new();
    let mut symlinks_left = SYMLINKS_MAX;
    resolve_into(root, path, &mut resolved, &mut symlinks_left)?;
    Ok(resolved)
}

fn resolve_into(root: &Path, path: &Path, resolved: &mut PathBuf, symlinks_left: &mut usize) -> io::Result<()> {
    for component in path.components() {
        match component {
            Component::RootDir | Component::Prefix(_) => *resolved = PathBuf::new(),
            Component::CurDir => {}
            Component::ParentDir => {
                resolved.pop();
            }
            Component::Normal(name) => {
                let on_host = root.join(&*resolved).join(name);
                if ignore_not_found(fs::symlink_metadata(&on_host).map(|data| data.is_symlink()))? {
                    *symlinks_left = symlinks_left.checked_sub(1).ok_or(rustix::io::Errno::LOOP)?;
                    resolve_into(root, &fs::read_link(&on_host)?, resolved, symlinks_left)?;
                } else {
                    resolved.push(name);
                }
            }
        }
    }
    Ok(())
}

/// Returns the absolute paths of the regular files that `command` can mean, best first. See [`crate::Modules::find`].
pub fn locate(root: &Path, command: &str, working_dir: &str, path: Option<&str>) -> Vec<String> {
    let (command, _export) = split_command(command);
    let search_path = path.unwrap_or(DEFAULT_PATH).split(':').chain([".", "/"]);
    let dirs: Vec<&str> = if command.contains('/') { vec!["."] } else { search_path.collect() };
    dirs.into_iter()
        .filter_map(|dir| resolve(root, &Path::new(working_dir).join(dir).join(command)).ok())
        .filter(|found| root.join(found).is_file())
        .filter_map(|found| Some(format!("/{}", found.to_str()?)))
        .collect()
}

/// Lists the files that start with a Wasm header, as sorted absolute paths.
pub fn find_binaries(root: &Path) -> io::Result<Vec<String>> {
    let mut binaries = Vec::new();
    for entry in WalkDir::new(root) {
        let entry = entry?;
        // A command is UTF-8, so it cannot name any other file.
        let Some(path) = entry.path().strip_prefix(root).ok().and_then(Path::to_str) else { continue };
        if entry.file_type().is_file() && read_format(entry.path()).is_ok_and(|format| format.is_some()) {
            binaries.push(format!("/{path}"));
        }
    }

    binaries.sort();
    Ok(binaries)
}

/// Returns the location on the host of a resolved path in the image.
pub fn host_path(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

/// Detects the kind of a Wasm file from its header.
pub fn read_format(file: &Path) -> io::Result<Option<Format>> {
    let mut header = Vec::new();
    File::open(file)?.take(8).read_to_end(&mut header)?;
    Ok(detect_format(&header))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_resolve_inside_the_root() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let root = dir.path().join("root");
        fs::create_dir_all(root.join("bin")).expect("a directory");
        for file in [root.join("app"), dir.path().join("outside")] {
            fs::write(file, b"\0asm\x01\0\0\0").expect("write succeeds");
        }
        for (link, target) in [("bin/tool", "/app"), ("up", "../.."), ("out", "../outside"), ("loop", "loop")] {
            symlink(target, root.join(link)).expect("a link");
        }

        for (command, working_dir) in [("tool", ""), ("/up/app", "/bin"), ("../app", "/bin"), ("app", "/bin")] {
            assert_eq!(locate(&root, command, working_dir, None)[0], "/app", "{command}");
        }
        for command in ["/out", "../outside", "/loop", "/", "/bin", ""] {
            assert_eq!(locate(&root, command, "/", None), [""; 0], "{command}");
        }
        assert_eq!(locate(&root, "tool", "/", Some("/sbin")), [""; 0]);
        assert_eq!(find_binaries(&root).expect("readable"), ["/app"]);
    }
}
