//! Recognizes a data directory, and knows which of its entries are Coracle's.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use agent::HostNetwork;
use cli_base::process::LockHolder;
use fs_utils::{data_dir, repairs};
use rustix::process::Pid;

use super::{
    UninstallError,
    deletion::{self, Action, Layout, Reason, entries, is_below},
    io_error,
    step::Step,
};

const SERVER_MARKER: &str = "server/store/FORMAT";
/// Includes the files of the cluster that `coracle run` starts.
const SERVER_ENTRIES: [&str; 8] = [
    data_dir::SERVER,
    data_dir::ADMIN_KUBECONFIG,
    "etcd/ca.crt",
    "etcd/client.crt",
    "etcd/client.key",
    data_dir::LOCAL_CLUSTER_LOG,
    data_dir::LOCAL_CLUSTER_LOCK,
    data_dir::INTERFACES,
];
/// Deleted only if nothing else is in them. Snapshots are backups, so they outlive the installation.
const SERVER_DIRS: [&str; 2] = ["etcd", "snapshots"];

const RUNTIME_MARKER: &str = "runtime/format";
const NODE_MARKERS: [&str; 2] = [RUNTIME_MARKER, "identity/kubelet-client.pem"];
const NODE_ENTRIES: [&str; 7] = [
    data_dir::AGENT_LOCK,
    data_dir::INTERFACES,
    "encryption",
    data_dir::IDENTITY,
    data_dir::KUBELET,
    data_dir::OFFLINE_CACHE,
    data_dir::RUNTIME,
];
/// The agent creates this directory, but the archives in it are the user's.
const IMAGE_ARCHIVES: &str = "images";
/// Volumes are at `volumes/ID/pvc-UID`.
const VOLUMES: &str = "volumes";
const VOLUMES_ID_LENGTH: usize = 8;

/// The data directory of `coracle up`, `coracle server` or `coracle agent`.
#[derive(Debug, PartialEq, Eq)]
pub struct DataDir {
    /// The canonical path.
    path: PathBuf,
    pub has_server: bool,
    /// The directory itself for `coracle agent`, and `agent` in it for `coracle up`.
    nodes: Vec<PathBuf>,
}

impl DataDir {
    /// Returns `None` unless `path` has the state of a server or a node.
    ///
    /// # Errors
    /// Fails if the state is another user's, who could redirect the deletion with symlinks.
    pub fn find(path: &Path) -> Result<Option<Self>, UninstallError> {
        let path = match fs::canonicalize(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            resolved => resolved.map_err(io_error("open", path))?,
        };

        let has_server = has_marker(&path.join(SERVER_MARKER))?;
        let mut nodes = Vec::new();
        for dir in [path.clone(), path.join(data_dir::AGENT)] {
            if is_node_dir(&dir)? {
                nodes.push(dir);
            }
        }
        Ok((has_server || !nodes.is_empty()).then_some(Self { path, has_server, nodes }))
    }

    /// The lock files that exist. An agent comes before its runtime, which it would restart.
    fn lock_files(&self) -> Vec<PathBuf> {
        let nodes = self.nodes.iter().flat_map(|node| data_dir::node_locks(node));
        nodes
            .chain(self.has_server.then(|| self.path.join(data_dir::SERVER_LOCK)))
            .filter(|file| file.exists())
            .collect()
    }

    /// Lists the locked files with their holders.
    pub fn lock_holders(&self) -> Result<Vec<(PathBuf, Pid)>, UninstallError> {
        let mut holders = Vec::new();
        for file in self.lock_files() {
            let holder = LockHolder::find(&file).map_err(io_error("find the process that has locked", &file))?;
            holders.extend(holder.map(|holder| (file, holder.pid)));
        }
        Ok(holders)
    }

    /// Plans the steps that release everything except files.
    pub fn stop_steps(&self, plugin_dir: &Path) -> Result<Vec<Step>, UninstallError> {
        let holders = self.lock_holders()?;
        let mut steps = Vec::new();
        for file in self.lock_files() {
            let pid = holders.iter().find(|(locked, _)| *locked == file).map(|(_, pid)| *pid);
            steps.push(Step::StopProcess { file: file.clone(), pid });
            // The runtime's teardown takes that lock itself.
            steps.extend((!file.ends_with(data_dir::RUNTIME_LOCK)).then_some(Step::Lock(file)));
        }

        for node in &self.nodes {
            let root = node.join(data_dir::RUNTIME);
            let network = HostNetwork::of(node, &runtime::stored_blocks(&root));
            if node.join(RUNTIME_MARKER).exists() {
                // The mount table has canonical paths.
                let root = fs::canonicalize(&root).map_err(io_error("open", &root))?;
                steps.push(Step::StopPods { root, plugin_dir: plugin_dir.to_owned() });
            }
            steps.extend(pod_mount_dirs(node).map(Step::Unmount));
            steps.extend(network.map(|network| Step::RestoreNetwork(Box::new(network))));
        }
        Ok(steps)
    }

    /// Plans the deletion of logs outside the directory, which must precede that of the kubelet's record of them.
    pub fn log_steps(&self) -> impl Iterator<Item = Step> {
        self.nodes.iter().map(|node| Step::DeleteLogs(node.join(data_dir::KUBELET)))
    }

    /// Predicts what [`Self::delete`] does once the Pods' mounts have been removed.
    pub fn deletion(&self, delete_data: bool) -> Result<Vec<Action>, UninstallError> {
        let pod_mount_dirs: Vec<_> = self.nodes.iter().flat_map(|node| pod_mount_dirs(node)).collect();
        let mut mount_points = deletion::mount_points()?;
        mount_points.retain(|path| !pod_mount_dirs.iter().any(|dir| is_below(path, dir)));
        self.layout(delete_data, mount_points).plan(&self.path)
    }

    /// Deletes Coracle's files.
    pub fn delete(&self, delete_data: bool) -> Result<(), UninstallError> {
        // After a failure in the first pass, the directory is still recognized and locked.
        let markers = self.nodes.iter().flat_map(|node| NODE_MARKERS.map(|name| node.join(name)));
        let markers = markers.chain([self.path.join(SERVER_MARKER)]).chain(self.lock_files()).collect();

        for deferred in [markers, Vec::new()] {
            let mut layout = self.layout(delete_data, deletion::mount_points()?);
            layout.kept.extend(deferred.into_iter().map(|path| (path, Reason::Deferred)));
            layout.plan(&self.path)?.iter().try_for_each(Action::apply)?;
        }
        Ok(())
    }

    fn layout(&self, delete_data: bool, mount_points: Vec<PathBuf>) -> Layout {
        let mut layout = Layout::default();
        let upgrades = upgrade::Slots::new(&self.path);
        layout.owned.extend(upgrades.has_state().then(|| upgrades.dir().to_owned()));
        let repair_log = self.path.join(repairs::FILE);
        layout.owned.extend(repair_log.exists().then_some(repair_log));
        if self.has_server {
            layout.dirs.extend(SERVER_DIRS.map(|name| self.path.join(name)));
            layout.owned.extend(SERVER_ENTRIES.map(|name| self.path.join(name)));
            // A stopped server cannot save a last snapshot, and existing snapshots need its key.
            layout.kept.extend((!delete_data).then(|| (self.path.join(data_dir::SERVER), Reason::Server)));
        }

        for node in &self.nodes {
            layout.dirs.extend([node.clone(), node.join(IMAGE_ARCHIVES), node.join(VOLUMES)]);
            layout.owned.extend(NODE_ENTRIES.map(|name| node.join(name)));

            for id_dir in entries_named(&node.join(VOLUMES), |name| name.len() == VOLUMES_ID_LENGTH) {
                let volumes = entries_named(&id_dir, |name| name.starts_with("pvc-"));
                let markers = kubelet::VOLUME_MARKER_FILES.map(|name| id_dir.join(name));
                if delete_data || volumes.is_empty() {
                    layout.owned.extend(markers);
                }
                match delete_data {
                    true => layout.owned.extend(volumes),
                    false => layout.kept.extend(volumes.into_iter().map(|volume| (volume, Reason::Volume))),
                }
                layout.dirs.push(id_dir);
            }

            let written_files = node.join(VOLUMES).join(runtime::WRITTEN_FILES_DIR);
            let children = |dir: PathBuf| entries_named(&dir, |_| true);
            let has_layers =
                children(written_files.clone()).into_iter().flat_map(children).any(|app| !children(app).is_empty());
            if has_layers && !delete_data {
                layout.kept.insert(written_files, Reason::Volume);
            } else {
                layout.owned.extend(written_files.exists().then_some(written_files));
            }
        }

        let inside = mount_points.into_iter().filter(|path| path.starts_with(&self.path));
        layout.kept.extend(inside.map(|path| (path, Reason::MountPoint)));
        layout
    }
}

/// Every mount below these directories belongs to a Pod. The user may mount disks anywhere else.
fn pod_mount_dirs(node: &Path) -> impl Iterator<Item = PathBuf> {
    let dirs = runtime::mount_dirs(&node.join(data_dir::RUNTIME))
        .into_iter()
        .chain(kubelet::mount_dirs(&node.join(data_dir::KUBELET)));
    dirs.filter_map(|dir| fs::canonicalize(dir).ok())
}

fn entries_named(dir: &Path, matches: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let mut found = entries(dir).unwrap_or_default();
    found.retain(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(&matches));
    found
}

fn is_node_dir(dir: &Path) -> Result<bool, UninstallError> {
    for name in NODE_MARKERS {
        if has_marker(&dir.join(name))? {
            return Ok(true);
        }
    }

    // An agent that has never joined has no marker.
    let is_unjoined = entries_named(dir, |name| name != data_dir::AGENT_LOCK && name != data_dir::IDENTITY).is_empty();
    Ok(is_unjoined && has_marker(&dir.join(data_dir::AGENT_LOCK))?)
}

fn has_marker(path: &Path) -> Result<bool, UninstallError> {
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.is_file() => Ok(false),
        Ok(metadata) if metadata.uid() == rustix::process::geteuid().as_raw() => Ok(true),
        Ok(metadata) => Err(UninstallError::NotOwner { path: path.to_owned(), owner: metadata.uid() }),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(false),
        Err(error) => Err(io_error("read", path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    const UP: [&str; 5] =
        [SERVER_MARKER, "admin.kubeconfig", "agent/agent.lock", "agent/runtime/format", "agent/kubelet/pods/a/log"];
    const VOLUME: &str = "agent/volumes/bcdfghjk/pvc-1/table";

    fn create(files: &[&str]) -> TempDir {
        let dir = tempfile::tempdir().expect("create directory");
        for file in files {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().expect("a parent")).expect("create parents");
            fs::write(path, "").expect("write file");
        }
        dir
    }

    fn find(dir: &TempDir) -> DataDir {
        DataDir::find(dir.path()).expect("inspect directory").expect("a data directory")
    }

    /// Lists files, symlinks and empty directories.
    fn leaves(root: &Path) -> Vec<String> {
        let mut found = Vec::new();
        let mut pending = entries(root).unwrap_or_default();
        while let Some(path) = pending.pop() {
            let children = if path.is_symlink() { Vec::new() } else { entries(&path).unwrap_or_default() };
            if children.is_empty() {
                found.push(path.strip_prefix(root).expect("below root").display().to_string());
            }
            pending.extend(children);
        }
        found.sort();
        found
    }

    #[test]
    fn directory_without_markers_is_not_a_data_directory() {
        let dir = create(&["server/main.go", "runtime/main.go", "agent/agent.lock", "agent/notes", "admin.kubeconfig"]);
        for path in [dir.path(), &dir.path().join("missing"), &dir.path().join("admin.kubeconfig")] {
            assert_eq!(DataDir::find(path).expect("inspect directory"), None, "{path:?}");
        }
    }

    #[test]
    fn directory_without_unknown_files_is_deleted_whole_on_request() {
        for files in [
            &UP[..],
            &[data_dir::AGENT_LOCK, RUNTIME_MARKER, "memory/answers"],
            &[data_dir::AGENT_LOCK],
            &[SERVER_MARKER],
        ] {
            let dir = create(files);
            find(&dir).delete(true).expect("delete");
            assert!(!dir.path().exists(), "{:?}", leaves(dir.path()));
        }
    }

    #[test]
    fn data_is_deleted_only_on_request_and_unknown_files_never() {
        let unknown =
            ["agent/notes", "agent/volumes/lost+found/1", "agent/images/app.tar", "etcd/member/wal", "snapshots/1"];
        let data = [VOLUME, SERVER_MARKER, "server/store/guest-db/CURRENT", "server/encryption/keys"];
        for delete_data in [false, true] {
            let dir = create(&[&UP[..], &unknown, &data, &["etcd/client.key"]].concat());
            find(&dir).delete(delete_data).expect("delete");

            let mut expected: Vec<_> = unknown.into_iter().chain(data.into_iter().filter(|_| !delete_data)).collect();
            expected.sort_unstable();
            assert_eq!(leaves(dir.path()), expected);
        }
    }

    #[test]
    fn symlinks_are_not_followed() {
        let dir = create(&UP);
        let outside = create(&["bcdfghjk/pvc-1/table"]);
        for link in ["agent/kubelet/pods/a/link", "agent/volumes", "agent/memory"] {
            symlink(outside.path(), dir.path().join(link)).expect("create symlink");
        }

        find(&dir).delete(true).expect("delete");

        assert_eq!(leaves(dir.path()), ["agent/memory", "agent/volumes"]);
        assert_eq!(leaves(outside.path()), ["bcdfghjk/pvc-1/table"]);
    }

    #[test]
    fn mount_points_are_not_entered() {
        let dir =
            create(&[&UP[..], &["agent/runtime/images/disk/file", "agent/runtime/images/index", VOLUME]].concat());
        let data_dir = find(&dir);
        let mount_points = ["", "agent/runtime/images/disk", "agent/volumes"].map(|path| data_dir.path.join(path));

        let actions = data_dir.layout(true, mount_points.into()).plan(&data_dir.path).expect("plan");
        actions.iter().try_for_each(Action::apply).expect("delete");

        assert_eq!(leaves(dir.path()), ["agent/runtime/images/disk/file", VOLUME]);
    }
}
