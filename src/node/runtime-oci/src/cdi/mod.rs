//! The Container Device Interface (CDI): spec files in which a vendor lists the edits that give a container a device.
//!
//! [`resolve`] reads the spec directories on each call. Nothing is cached or watched, so a spec that a driver has just written is
//! always seen, and a node without CDI devices pays nothing.

mod edits;
mod spec;

use std::{
    collections::HashSet,
    fs, io,
    path::{Path, PathBuf},
};

pub use edits::{ContainerEdits, DeviceNode, Hook, HookName, Mount, NodeType};
pub use spec::is_qualified_name;
use spec::{Device, InvalidSpec, Spec};

/// The standard spec directories, in ascending priority.
pub const SPEC_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// A failure of [`resolve`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// No valid spec defines these devices, or several specs of one directory do. The message is containerd's.
    #[error("unresolvable CDI devices {}", .0.join(", "))]
    Unresolvable(Vec<String>),
    /// A device needs an edit that no container supports.
    #[error("CDI device {device} uses {edit}, which is not supported")]
    Unsupported {
        /// The qualified name of the device.
        device: String,
        /// The field of the spec.
        edit: &'static str,
    },
}

#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Invalid(#[from] InvalidSpec),
}

struct SpecFile {
    path: PathBuf,
    spec: Spec,
}

/// Returns the edits for the devices `names` (`vendor.com/class=name`), from the specs in `dirs`. A later directory overrides an
/// earlier one. Invalid files are logged and skipped. Blocks on disk I/O.
///
/// # Errors
/// Fails if a device is unknown, ambiguous or unsupported.
pub fn resolve(dirs: &[PathBuf], names: &[String]) -> Result<ContainerEdits, ResolveError> {
    let dirs: Vec<_> = dirs.iter().map(|dir| load_dir(dir)).collect();
    let mut found = Vec::new();
    let mut unresolved = Vec::new();
    for name in names {
        match find(&dirs, name) {
            Some((file, device)) => found.push((name, file, device)),
            None => unresolved.push(name.clone()),
        }
    }
    if !unresolved.is_empty() {
        return Err(ResolveError::Unresolvable(unresolved));
    }

    let mut all = ContainerEdits::default();
    let mut used_files = HashSet::new();
    for (name, file, device) in found {
        // The spec's own edits apply once, before those of its first device.
        let common = used_files.insert(&file.path).then_some(&file.spec.container_edits);
        for edits in common.into_iter().chain([&device.container_edits]) {
            if let Some(edit) = edits.unsupported() {
                return Err(ResolveError::Unsupported { device: name.clone(), edit });
            }
            all.append(edits);
        }
    }
    Ok(all)
}

/// Finds the definition of a device in the last directory that has one.
fn find<'a>(dirs: &'a [Vec<SpecFile>], name: &str) -> Option<(&'a SpecFile, &'a Device)> {
    for files in dirs.iter().rev() {
        let mut definitions = files.iter().filter_map(|file| Some((file, file.spec.device(name)?)));
        let Some((file, device)) = definitions.next() else { continue };
        if let Some((other, _)) = definitions.next() {
            tracing::warn!(device = name, specs = ?[&file.path, &other.path], "conflicting CDI device");
            return None;
        }
        return Some((file, device));
    }
    None
}

fn load_dir(dir: &Path) -> Vec<SpecFile> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            tracing::warn!(%error, dir = %dir.display(), "failed to list CDI specs");
            return Vec::new();
        }
    };

    let is_spec = |path: &PathBuf| path.extension().is_some_and(|it| it == "json" || it == "yaml") && path.is_file();
    let mut files = Vec::new();
    for path in entries.flatten().map(|entry| entry.path()).filter(is_spec) {
        match load(&path) {
            Ok(spec) => files.push(SpecFile { path, spec }),
            Err(error) => tracing::warn!(%error, path = %path.display(), "failed to load CDI spec"),
        }
    }
    files
}

fn load(path: &Path) -> Result<Spec, LoadError> {
    Ok(Spec::parse(&fs_utils::text::read(path)?)?)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Two spec directories, of which only the first exists at first.
    struct Dirs(tempfile::TempDir);

    impl Dirs {
        fn new() -> Self {
            Self(tempfile::tempdir().expect("a temporary directory"))
        }

        fn write(&self, name: &str, text: &str) {
            let path = self.0.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("create directory");
            fs::write(path, text).expect("write spec");
        }

        /// Writes a spec whose devices each set the variable of their name to the file's name.
        fn define(&self, file: &str, devices: &[&str]) {
            let device = |name: &&str| json!({"name": name, "containerEdits": {"env": [format!("{name}={file}")]}});
            let devices: Value = devices.iter().map(device).collect();
            let common = json!({"env": [format!("common={file}")]});
            let spec = json!({"cdiVersion": "0.6.0", "kind": "v.io/c", "devices": devices, "containerEdits": common});
            self.write(file, &spec.to_string());
        }

        fn env(&self, devices: &[&str]) -> Result<String, String> {
            let dirs = ["etc", "run"].map(|name| self.0.path().join(name));
            let names: Vec<_> = devices.iter().map(|name| format!("v.io/c={name}")).collect();
            resolve(&dirs, &names).map(|edits| edits.env.join(" ")).map_err(|error| error.to_string())
        }
    }

    #[test]
    fn edits_of_a_spec_apply_once_and_later_directory_wins() {
        let dirs = Dirs::new();
        dirs.define("etc/1.json", &["a", "b"]);
        assert_eq!(dirs.env(&["b", "a"]).as_deref(), Ok("common=etc/1.json b=etc/1.json a=etc/1.json"));

        dirs.define("run/2.yaml", &["b"]);
        assert_eq!(
            dirs.env(&["a", "b"]).as_deref(),
            Ok("common=etc/1.json a=etc/1.json common=run/2.yaml b=run/2.yaml")
        );
    }

    #[test]
    fn conflicts_and_invalid_files_affect_only_their_own_devices() {
        let dirs = Dirs::new();
        dirs.define("etc/low.json", &["twice"]);
        dirs.define("run/1.json", &["a", "twice"]);
        dirs.define("run/2.json", &["twice"]);
        dirs.define("run/invalid.json", &["b", "-"]);
        dirs.define("run/partial.tmp", &["c"]);
        dirs.define("run/nested.json/3.json", &["d"]);
        dirs.write("run/broken.yaml", "{");

        assert_eq!(dirs.env(&["a"]).as_deref(), Ok("common=run/1.json a=run/1.json"));
        let error = dirs.env(&["twice", "a", "b", "c", "d"]).expect_err("four are unresolvable");
        assert_eq!(error, "unresolvable CDI devices v.io/c=twice, v.io/c=b, v.io/c=c, v.io/c=d");
    }

    #[test]
    fn unsupported_edit_rejects_only_its_device() {
        let dirs = Dirs::new();
        let spec = "cdiVersion: 1.1.0\nkind: v.io/c\ndevices:
- {name: plain, containerEdits: {env: [A=1], netDevices: []}}
- {name: intelRdt, containerEdits: {intelRdt: {closID: x}}}
- {name: netDevices, containerEdits: {netDevices: [{hostInterfaceName: eth1, name: net1}]}}
- {name: poststop, containerEdits: {hooks: [{hookName: poststop, path: /bin/true}]}}";
        dirs.write("etc/1.yaml", spec);

        assert_eq!(dirs.env(&["plain"]).as_deref(), Ok("A=1"));
        for name in ["intelRdt", "netDevices", "poststop"] {
            let error = dirs.env(&["plain", name]).expect_err("unsupported");
            assert!(error.starts_with(&format!("CDI device v.io/c={name} uses {name}")), "{error}");
        }
    }
}
