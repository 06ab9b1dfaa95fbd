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
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::RuntimeCommand;

/// The environment variable with the hash.
pub const VARIABLE: &str = "CORACLE_RUNTIME_FINGERPRINT";
/// The inherited variables that affect image pulls, in either case. The log settings are left out: turning on debug logs must not
/// restart the Pods under investigation.
const INHERITED: [&str; 6] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"];

/// Hashes the arguments, the inherited environment, the files that either names, the limit on open files, and the mount namespace.
pub fn of(command: &RuntimeCommand) -> io::Result<String> {
    let mut command = command.clone();
    // The Pod CIDR is only a default until the kubelet sends the Node's, and `coracle up` passes it only on its first start.
    command.config.pod_cidr = None;
    let mut settings = command.command_line()?;

    // Any string of the config may name a file. Only this one is read again by a running runtime.
    command.config.private_registry_file = None;
    settings.extend(strings_in(serde_json::to_value(&command.config)?));

    for name in INHERITED.into_iter().flat_map(|name| [name.to_owned(), name.to_lowercase()]) {
        settings.push(std::env::var_os(name).unwrap_or_default());
    }
    settings.push(format!("{:?}", getrlimit(Resource::Nofile).maximum).into());
    // A runtime in another one would not see the agent's mounts, such as the tmpfs of Secret volumes.
    settings.push(fs::read_link("/proc/self/ns/mnt").unwrap_or_default().into());
    Ok(hash(&settings))
}

fn strings_in(value: Value) -> Vec<OsString> {
    match value {
        Value::String(string) => vec![string.into()],
        Value::Array(items) => items.into_iter().flat_map(strings_in).collect(),
        Value::Object(fields) => fields.into_values().flat_map(strings_in).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) => Vec::new(),
    }
}

fn hash(settings: &[OsString]) -> String {
    let mut hasher = Sha256::new();
    for setting in settings {
        let content = Path::new(setting).is_file().then(|| fs::read(setting).ok()).flatten();
        hasher.update(Sha256::digest(setting.as_bytes()));
        hasher.update(Sha256::digest(content.unwrap_or_default()));
    }
    hex::encode(hasher.finalize())
}

/// Returns how the runtime `pid` differs from `command`, if it does.
///
/// # Errors
/// Fails if the process or one of the binaries cannot be read.
pub fn difference(pid: i32, command: &RuntimeCommand) -> io::Result<Option<&'static str>> {
    if !has_same_content(format!("/proc/{pid}/exe").as_ref(), &command.executable)? {
        return Ok(Some("binary"));
    }

    let has_same_settings = has_entry(pid, "environ", format!("{VARIABLE}={}", of(command)?).as_ref())?;
    Ok((!has_same_settings).then_some("settings"))
}

/// Searches a NUL-separated list in `/proc/PID`.
///
/// # Errors
/// Fails if the list cannot be read.
pub fn has_entry(pid: i32, list: &str, entry: &OsStr) -> io::Result<bool> {
    Ok(fs::read(format!("/proc/{pid}/{list}"))?.split(|byte| *byte == 0).any(|found| found == entry.as_bytes()))
}

/// Returns an environment variable of the process `pid`.
pub fn variable(pid: i32, name: &str) -> Option<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut entries = environment.split(|byte| *byte == 0).filter_map(|entry| str::from_utf8(entry).ok());
    entries.find_map(|entry| Some(entry.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
}

/// Reads the files only if a binary was replaced by one of the same size, as by reinstalling a package.
fn has_same_content(first: &Path, second: &Path) -> io::Result<bool> {
    let first = File::open(first)?;
    let second = File::open(second)?;
    let first_stat = first.metadata()?;
    let second_stat = second.metadata()?;
    if (first_stat.dev(), first_stat.ino()) == (second_stat.dev(), second_stat.ino()) {
        return Ok(true);
    }
    if first_stat.len() != second_stat.len() {
        return Ok(false);
    }

    let [mut first, mut second] = [first, second].map(|file| BufReader::with_capacity(1 << 20, file));
    loop {
        let left = first.fill_buf()?;
        let right = second.fill_buf()?;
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
    use runtime_ipc::RuntimeConfig;

    use super::*;

    fn fingerprint(config: &RuntimeConfig) -> String {
        let command = RuntimeCommand {
            executable: "coracle".into(),
            root: "runtime".into(),
            socket: "runtime/cri.sock".into(),
            registry_socket: "runtime/images.sock".into(),
            end_containers: false,
            config: config.clone(),
        };
        of(&command).expect("all paths are UTF-8")
    }

    #[test]
    fn fingerprint_covers_the_config_except_for_the_pod_cidr() {
        let default = RuntimeConfig::default();

        assert_ne!(fingerprint(&RuntimeConfig { max_guests: Some(20), ..default.clone() }), fingerprint(&default));
        let with_cidr = RuntimeConfig { pod_cidr: Some("10.0.0.0/24".to_owned()), ..default.clone() };
        assert_eq!(fingerprint(&with_cidr), fingerprint(&default));
    }

    #[test]
    fn fingerprint_covers_the_content_of_files_that_are_read_only_at_the_start() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let read_once = RuntimeConfig { registry_ca_files: vec![file.path().into()], ..RuntimeConfig::default() };
        let read_again = RuntimeConfig { private_registry_file: Some(file.path().into()), ..RuntimeConfig::default() };
        let before = [&read_once, &read_again].map(fingerprint);

        fs::write(file.path(), "changed").expect("write succeeds");

        assert_ne!(fingerprint(&read_once), before[0]);
        assert_eq!(fingerprint(&read_again), before[1]);
        assert_ne!(before[1], fingerprint(&RuntimeConfig::default()), "its path is covered");
    }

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
