//! Decides whether the host may read a deferred volume on a guest's behalf. See [`runtime_ipc::deferred_files`].

use std::path::Path;

use runtime_ipc::deferred_files::{SERVICE_ACCOUNT_DIR, VolumesRequired};

use super::MountError;
use crate::{container::spec::ContainerSpec, loader::LinkedProgram, network::tls_locations};

/// The WASI packages whose host functions use no files. Others, such as config and key-value, may use volumes.
const PACKAGES_WITHOUT_FILES: [&str; 7] = ["cli", "clocks", "http", "io", "logging", "random", "sockets"];

/// Rejects a container whose deferred volumes may hold certificates or the data of a capability. `program` is `None` for a Spin
/// application.
pub(crate) fn check_host_access(spec: &ContainerSpec, program: Option<&LinkedProgram>) -> Result<(), MountError> {
    let Some(volumes) = &spec.deferred.volumes else { return Ok(()) };
    let is_without_files = |import: &String| {
        let package = import.strip_prefix("wasi:").and_then(|name| name.split_once('/'));
        package.is_some_and(|(package, _)| PACKAGES_WITHOUT_FILES.contains(&package))
    };
    let has_capabilities = program.is_none_or(|program| !program.imports.iter().all(is_without_files));
    let locations = tls_locations(spec);

    let is_read = |mount: &Path| {
        has_capabilities && mount != Path::new(SERVICE_ACCOUNT_DIR)
            || locations.iter().any(|path| path.is_relative() || path.starts_with(mount) || mount.starts_with(path))
    };
    if volumes.mounts.iter().any(|mount| is_read(mount)) { Err(VolumesRequired.into()) } else { Ok(()) }
}
