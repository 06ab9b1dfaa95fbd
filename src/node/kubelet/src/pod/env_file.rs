//! Reads the value of a `fileKeyRef` from a file that another container has written to an `emptyDir`.
//!
//! ```text
//!   # A comment
//!   KEY='a literal value,
//!   which may span lines' # Another comment
//! ```
//!
//! The first assignment of a key counts, and nothing after it is parsed. An empty value is the same as none.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use fs_utils::confined_dir::{ConfinedDir, Symlinks, proc_fd_path, read_regular_file};
use k8s_openapi::api::core::v1::FileKeySelector;
use kubelet_volumes::PodVolumes;
use rustix::fs::OFlags;

/// Upstream's limit, which is that of Go's `bufio.Scanner`. It includes the newline.
const LINE_BYTES_MAX: usize = 64 << 10;
/// A container chooses the size of the file, which is read into the kubelet's memory.
const FILE_BYTES_MAX: u64 = 1 << 20;
const BLANKS: [char; 2] = [' ', '\t'];

/// An error resolving a `fileKeyRef`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileKeyError {
    /// No container mounts the volume.
    #[error("cannot find the volume {0:?} referenced by FileKeyRef")]
    NoVolume(String),
    /// The file is missing or malformed. As upstream, the cause is only logged.
    #[error("couldn't parse env file")]
    Unreadable,
    /// The file does not assign a value to the key.
    #[error("environment variable key {key:?} not found in file {path:?}")]
    NoKey { key: String, path: PathBuf },
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid environment variable format at line {line}: {problem}")]
struct SyntaxError {
    line: usize,
    problem: &'static str,
}

/// Returns the value that `selector` refers to, or `None` if it is optional and the file or the key does not exist.
pub(super) fn value(selector: &FileKeySelector, volumes: &PodVolumes) -> Result<Option<String>, FileKeyError> {
    let FileKeySelector { key, optional, path, volume_name } = selector;
    let is_optional = optional.unwrap_or(false);
    let volume = volumes.volumes.get(volume_name).ok_or_else(|| FileKeyError::NoVolume(volume_name.clone()))?;

    let value = match read(&volume.path, Path::new(path)).and_then(|text| find(&text, key).map_err(io::Error::other)) {
        Ok(value) => value,
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_optional => None,
        Err(error) => {
            tracing::warn!(%error, volume = volume_name, path, "failed to parse env file");
            return Err(FileKeyError::Unreadable);
        }
    };

    if value.is_none() && !is_optional {
        return Err(FileKeyError::NoKey { key: key.clone(), path: volume.path.join(path.trim_start_matches('/')) });
    }
    Ok(value)
}

/// Reads a file of a volume that containers can write to. Symlinks resolve as if the volume were `/`.
fn read(volume: &Path, path: &Path) -> io::Result<String> {
    let file = ConfinedDir::open(volume, Symlinks::InRoot)?.open_at(path, OFlags::PATH)?;
    // Opening a device can have side effects.
    if !fs::metadata(proc_fd_path(&file))?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }

    let bytes = read_regular_file(&proc_fd_path(&file), FILE_BYTES_MAX + 1)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("the file has more than {FILE_BYTES_MAX} bytes")));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn find(text: &str, key: &str) -> Result<Option<String>, SyntaxError> {
    let mut lines = text.split_terminator('\n').zip(1..).map(|(text, line)| {
        if text.len() >= LINE_BYTES_MAX {
            return Err(SyntaxError { line, problem: "line is too long" });
        }
        Ok((text.strip_suffix('\r').unwrap_or(text), line))
    });

    while let Some((text, line)) = lines.next().transpose()? {
        if is_blank_or_comment(text) {
            continue;
        }

        let invalid = |problem| SyntaxError { line, problem };
        let (name, rest) = text.trim_start_matches(BLANKS).split_once('=').ok_or(invalid("missing '='"))?;
        if name.is_empty() {
            return Err(invalid("empty variable name"));
        }
        if name.ends_with(BLANKS) {
            return Err(invalid("whitespace before '=' is not allowed"));
        }

        // As in a shell, a blank after the `=` assigns an empty value.
        let mut value = String::new();
        if !rest.starts_with(BLANKS) {
            let mut quoted = rest.strip_prefix('\'').ok_or(invalid("value must be enclosed in single quotes"))?;
            let mut last_line = line;
            let (end, after) = loop {
                if let Some(parts) = quoted.split_once('\'') {
                    break parts;
                }
                value.extend([quoted, "\n"]);
                (quoted, last_line) = lines.next().ok_or(invalid("unclosed single quote"))??;
            };

            value.push_str(end);
            if !is_blank_or_comment(after) {
                return Err(SyntaxError { line: last_line, problem: "unexpected content after closing quote" });
            }
        }

        if name == key {
            return Ok(Some(value).filter(|value| !value.is_empty()));
        }
    }
    Ok(None)
}

fn is_blank_or_comment(text: &str) -> bool {
    matches!(text.trim_start_matches(BLANKS).chars().next(), None | Some('#'))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use kubelet_volumes::HostVolume;
    use rustix::fs::{CWD, FileType, Mode};

    use super::*;

    #[test]
    fn values_are_literal_and_the_first_assignment_counts() {
        for (text, expected) in [
            ("# K='no'\n\n \tK='$a \\n \"b\" # c' # comment", Some("$a \\n \"b\" # c")),
            ("A='x\nK=1'\r\nK='one\r\n\n two'\r\n", Some("one\n\n two")),
            ("K='first'\nK='second'\nbroken", Some("first")),
            ("A= anything\nK='a=b'", Some("a=b")),
            ("K= 'x'\nK='y'", None),
            ("K=''", None),
            ("export K='x'", None),
        ] {
            assert_eq!(find(text, "K"), Ok(expected.map(str::to_owned)), "{text:?}");
        }
    }

    #[test]
    fn malformed_lines_are_rejected() {
        let long = format!("A='{}'", "x".repeat(LINE_BYTES_MAX));
        for (text, line, problem) in [
            ("\nK", 2, "missing '='"),
            (" ='x'", 1, "empty variable name"),
            ("K ='x'", 1, "whitespace before '=' is not allowed"),
            ("K=\"x\"", 1, "value must be enclosed in single quotes"),
            ("K=", 1, "value must be enclosed in single quotes"),
            ("K='x\ny\n", 1, "unclosed single quote"),
            ("K='x\ny'z", 2, "unexpected content after closing quote"),
            (long.as_str(), 1, "line is too long"),
        ] {
            assert_eq!(find(text, "K"), Err(SyntaxError { line, problem }));
        }
    }

    #[test]
    fn only_regular_files_inside_the_volume_are_read() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let volume = dir.path().join("volume");
        fs::create_dir(&volume).expect("a directory");
        fs::write(dir.path().join("env"), "K='host'").expect("a file");
        fs::write(volume.join("env"), "K='volume'").expect("a file");
        fs::write(volume.join("other"), "A='x'").expect("a file");
        fs::write(volume.join("large"), "K='x'\n".repeat(200_000)).expect("a file");
        symlink("../env", volume.join("relative")).expect("a symlink");
        symlink(dir.path().join("env"), volume.join("absolute")).expect("a symlink");
        rustix::fs::mknodat(CWD, volume.join("fifo"), FileType::Fifo, Mode::RWXU, 0).expect("a FIFO");

        let mut volumes = PodVolumes::default();
        volumes.volumes.insert("v".to_owned(), HostVolume { path: volume.clone(), read_only: false });
        let get = |path: &str, optional| {
            let key = "K".to_owned();
            value(
                &FileKeySelector { key, optional: Some(optional), path: path.into(), volume_name: "v".into() },
                &volumes,
            )
        };

        assert_eq!(get("relative", false), Ok(Some("volume".to_owned())));
        for path in ["absolute", "missing", "fifo", "large"] {
            assert_eq!(get(path, false), Err(FileKeyError::Unreadable), "{path}");
        }
        assert_eq!(get("other", false), Err(FileKeyError::NoKey { key: "K".to_owned(), path: volume.join("other") }));
        assert_eq!([get("other", true), get("missing", true)], [Ok(None), Ok(None)]);
    }
}

#[cfg(test)]
mod fuzz {
    use fuzzer::Fuzzer;

    #[test]
    fn env_file() {
        let seeds = ["# comment\r\n\n\tA='one\n\ntwo' # more\nB= x\nK='a=\u{e9}'\n", "A=''\nK ='x'\n='", "K=\"x\""];
        Fuzzer::new("env_file", seeds).run_text(|text| {
            let value = super::find(text, "K").map_err(|error| error.problem.to_owned())?;
            assert!(value.is_none_or(|value| value.len() < text.len() && !value.contains('\'')));
            Ok(())
        });
    }
}
