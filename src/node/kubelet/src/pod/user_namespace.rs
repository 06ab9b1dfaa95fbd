//! User namespaces for Pods with `hostUsers: false`.
//!
//! Each such Pod gets an exclusive range of host IDs. The range is stored in the Pod directory in the upstream
//! kubelet's format, and is freed when the directory is removed. Volume files keep their usual owners, and the runtime
//! ID-maps the mounts.

use std::{fs, io, ops::Range, path::Path};

use cri::{namespaces::user_namespace, v1};
use fs_utils::mirror;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::{PodExt, pod_directory};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::context::Context;

/// The file in the Pod directory that stores the mappings.
const FILE: &str = "userns";
/// The number of IDs per Pod. The first range is reserved for the host.
const IDS_PER_POD: u32 = 1 << 16;

/// Serializes allocation, so that concurrent Pods get different ranges.
static ALLOCATION_LOCK: Mutex<()> = Mutex::new(());

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mappings {
    uid_mappings: Vec<Mapping>,
    gid_mappings: Vec<Mapping>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    host_id: u32,
    container_id: u32,
    length: u32,
}

/// Returns whether the Pod requests a user namespace.
fn uses_user_namespace(pod: &Pod) -> bool {
    pod.pod_spec().is_some_and(|spec| spec.host_users == Some(false))
}

/// Allocates the Pod's ID range before its sandbox is created. Returns `None` if it uses the host's user namespace.
///
/// # Errors
/// Fails if the runtime `handler` does not support user namespaces, or on an I/O error.
pub async fn allocate(context: &Context, pod: &Pod, handler: &str) -> Result<Option<v1::UserNamespace>, tonic::Status> {
    if !uses_user_namespace(pod) {
        return Ok(None);
    }

    let status = context.cri.runtime.clone().status(v1::StatusRequest { verbose: false }).await?.into_inner();
    let known = status.runtime_handlers.iter().find(|known| known.name == handler);

    // A runtime that ignores the field would run the Pod as host users.
    if !known.and_then(|known| known.features.as_ref()).is_some_and(|features| features.user_namespaces) {
        let subject =
            if handler.is_empty() { "runtime".to_owned() } else { format!("RuntimeClass handler {handler:?}") };
        let cause = format!("can't set `spec.hostUsers: false`, {subject} does not support user namespaces");
        return Err(tonic::Status::failed_precondition(cause));
    }

    let ids = range(&context.config.root_dir, pod.uid());
    let ids = ids.map_err(|error| tonic::Status::internal(format!("failed to create user namespace: {error}")))?;
    Ok(Some(user_namespace(&ids)))
}

/// Adds the Pod's ID mappings, if any, to a container, its mounts and its sandbox configuration.
///
/// # Errors
/// Fails if the stored range cannot be read or written.
pub fn apply_to_container(
    root: &Path,
    pod: &Pod,
    container: &mut v1::ContainerConfig,
    sandbox: &mut v1::PodSandboxConfig,
) -> io::Result<()> {
    if !uses_user_namespace(pod) {
        return Ok(());
    }
    let users = user_namespace(&range(root, pod.uid())?);
    for mount in &mut container.mounts {
        mount.uid_mappings = users.uids.clone();
        mount.gid_mappings = users.gids.clone();
    }

    let security = container.linux.as_mut().and_then(|linux| linux.security_context.as_mut());
    if let Some(options) = security.and_then(|security| security.namespace_options.as_mut()) {
        options.userns_options = Some(users.clone());
    }
    set_sandbox_options(sandbox, Some(users));
    Ok(())
}

/// Sets the user namespace options of a sandbox.
pub fn set_sandbox_options(sandbox: &mut v1::PodSandboxConfig, users: Option<v1::UserNamespace>) {
    let security = sandbox.linux.as_mut().and_then(|linux| linux.security_context.as_mut());
    if let Some(options) = security.and_then(|security| security.namespace_options.as_mut()) {
        options.userns_options = users;
    }
}

/// Returns the Pod's ID range, allocating the first free one if it has none.
fn range(root: &Path, uid: &str) -> io::Result<Range<u32>> {
    let _guard = ALLOCATION_LOCK.lock();
    let dir = pod_directory(root, uid);
    if let Some(known) = read(&dir)? {
        return Ok(known);
    }

    fs::create_dir_all(&dir)?;
    let mut allocated = Vec::new();
    for entry in fs::read_dir(root.join("pods"))? {
        allocated.extend(read(&entry?.path())?);
    }

    let ranges =
        (IDS_PER_POD..=u32::MAX - IDS_PER_POD).step_by(IDS_PER_POD as usize).map(|first| first..first + IDS_PER_POD);
    let is_free =
        |range: &Range<u32>| allocated.iter().all(|other| other.end <= range.start || range.end <= other.start);
    let free = ranges
        .into_iter()
        .find(is_free)
        .ok_or_else(|| io::Error::other("no free user ID range is left on the node"))?;
    let mapping = vec![Mapping { host_id: free.start, container_id: 0, length: IDS_PER_POD }];
    let mappings = Mappings { uid_mappings: mapping.clone(), gid_mappings: mapping };
    mirror::write(&dir.join(FILE), &serde_json::to_vec(&mappings).expect("plain data always serializes"))?;
    Ok(free)
}

/// Reads the ID range stored in a Pod directory.
fn read(dir: &Path) -> io::Result<Option<Range<u32>>> {
    let path = dir.join(FILE);
    if mirror::exists(&path) {
        mirror::repair(&path, |text| serde_json::from_str::<Mappings>(text).is_ok());
    }

    let text = match fs::read(&path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        text => text?,
    };
    let mappings: Option<Mappings> = serde_json::from_slice(&text).ok();
    let first = mappings.and_then(|mappings| mappings.uid_mappings.into_iter().next());
    let range = first.and_then(|first| Some(first.host_id..first.host_id.checked_add(first.length)?));
    let corrupt = || io::Error::new(io::ErrorKind::InvalidData, format!("{} is corrupt", path.display()));
    range.map(Some).ok_or_else(corrupt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_ranges_are_exclusive_and_stable_until_pod_removal() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let range = |uid: &str| range(root.path(), uid).map_err(|error| error.to_string());
        assert_eq!(
            [range("a"), range("b"), range("a")],
            [Ok(65536..131_072), Ok(131_072..196_608), Ok(65536..131_072)]
        );

        fs::remove_dir_all(pod_directory(root.path(), "a")).expect("removal succeeds");
        assert_eq!([range("c"), range("a")], [Ok(65536..131_072), Ok(196_608..262_144)]);

        // The upstream kubelet's file format.
        let mapping = r#"[{"hostId":262144,"containerId":0,"length":65536}]"#;
        let text = format!(r#"{{"uidMappings":{mapping},"gidMappings":{mapping}}}"#);
        fs::create_dir(pod_directory(root.path(), "d")).expect("a directory");
        fs::write(pod_directory(root.path(), "d").join(FILE), text).expect("write succeeds");
        assert_eq!([range("e"), range("d")], [Ok(327_680..393_216), Ok(262_144..327_680)]);

        fs::write(pod_directory(root.path(), "d").join(FILE), "{").expect("write succeeds");
        assert_eq!([range("f"), range("d")], [Ok(393_216..458_752), Ok(262_144..327_680)], "the file is restored");
    }
}
