//! Decides whether a running runtime has the binary and the settings that a new one would get.
//!
//! A runtime carries a hash of its settings in its environment. The hash covers files with credentials, so it must not be on the
//! command line, which every user can read.

use std::{
    ffi::{OsStr, OsString},
    fs::{self, File},
    io::{self, BufRead, BufReader},
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::Path,
};

use rustix::process::{Resource, getrlimit};
use sha2::{Digest, Sha256};

use super::RuntimeCommand;

/// The environment variable with the hash. Earlier releases did not set it.
pub const VARIABLE: &str = "CORACLE_RUNTIME_FINGERPRINT";
/// The inherited variables that affect image pulls, in either case. The log settings are left out: turning on debug logs must not
/// restart the Pods under investigation.
const INHERITED: [&str; 6] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"];

/// Hashes the arguments, the inherited environment, the files that either names, and the limit on open files.
pub fn of(command: &RuntimeCommand) -> String {
    // The Pod CIDR is only a default until the kubelet sends the Node's, and `coracle up` passes it only on its first start.
    let mut settings = RuntimeCommand { pod_cidr: None, ..command.clone() }.command_line();
    for name in INHERITED.into_iter().flat_map(|name| [name.to_owned(), name.to_lowercase()]) {
        settings.push(std::env::var_os(name).unwrap_or_default());
    }
    settings.push(format!("{:?}", getrlimit(Resource::Nofile).maximum).into());
    hash(&settings)
}

fn hash(settings: &[OsString]) -> String {
    let mut hasher = Sha256::new();
    for setting in settings {
        let content = Path::new(setting).is_file().then(|| fs::read(setting).ok()).flatten();
        hasher.update(Sha256::digest(setting.as_bytes()));
        hasher.update(Sha256::digest(content.unwrap_or_default()));
    }
    format!("{:x}", hasher.finalize())
}

/// Returns how the runtime `pid` differs from `command`, if it does.
///
/// # Errors
/// Fails if the process or one of the binaries cannot be read.
pub fn difference(pid: i32, command: &RuntimeCommand) -> io::Result<Option<&'static str>> {
    if !has_same_content(format!("/proc/{pid}/exe").as_ref(), &command.executable)? {
        return Ok(Some("binary"));
    }

    let has_same_settings = has_entry(pid, "environ", format!("{VARIABLE}={}", of(command)).as_ref())?;
    Ok((!has_same_settings).then_some("settings"))
}

/// Searches a NUL-separated list in `/proc/PID`.
///
/// # Errors
/// Fails if the list cannot be read.
pub fn has_entry(pid: i32, list: &str, entry: &OsStr) -> io::Result<bool> {
    Ok(fs::read(format!("/proc/{pid}/{list}"))?.split(|byte| *byte == 0).any(|found| found == entry.as_bytes()))
}

/// Reads the files only if a binary was replaced by one of the same size, as by reinstalling a package.
fn has_same_content(first: &Path, second: &Path) -> io::Result<bool> {
    let (first, second) = (File::open(first)?, File::open(second)?);
    let (first_stat, second_stat) = (first.metadata()?, second.metadata()?);
    if (first_stat.dev(), first_stat.ino()) == (second_stat.dev(), second_stat.ino()) {
        return Ok(true);
    }
    if first_stat.len() != second_stat.len() {
        return Ok(false);
    }

    let [mut first, mut second] = [first, second].map(|file| BufReader::with_capacity(1 << 20, file));
    loop {
        let (left, right) = (first.fill_buf()?, second.fill_buf()?);
        let length = left.len().min(right.len());
        if length == 0 || left[..length] != right[..length] {
            return Ok(left.is_empty() && right.is_empty());
        }
        first.consume(length);
        second.consume(length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_covers_word_boundaries_and_named_files() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let settings = ["--registry-ca".into(), file.path().into()];
        let before = hash(&settings);
        assert_eq!(hash(&settings), before);

        fs::write(file.path(), "another CA").expect("write succeeds");

        assert_ne!(hash(&settings), before);
        assert_ne!(hash(&["ab".into(), "c".into()]), hash(&["a".into(), "bc".into()]));
    }

    #[test]
    fn binaries_are_compared_by_content() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let write = |name: &str, tail: &[u8]| {
            fs::write(dir.path().join(name), [&vec![7; 3 << 20], tail].concat()).expect("write succeeds");
            dir.path().join(name)
        };
        let original = write("original", b"a");

        let others = [original.clone(), write("copy", b"a"), write("patched", b"b"), write("longer", b"aa")];

        assert_eq!(
            others.map(|other| has_same_content(&original, &other).expect("readable")),
            [true, true, false, false]
        );
    }
}
