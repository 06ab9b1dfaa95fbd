//! The cgroups of one sandbox.
//!
//! ```text
//!   /coracle/DEVICE-INODE          the runtime
//!     kubepods-SANDBOX             the sandbox: the Pod's CPU weight, and its memory limit plus headroom for the shim
//!       helper                     the shim
//!       podUID                     the Pod's limits, exactly
//!         CONTAINER
//! ```
//!
//! Tools that map a process to its Pod look for `kubepods`, for `podUID`, and for 64 hex digits as the container ID, so the sandbox ID
//! is abbreviated. Two sandboxes of one Pod share no cgroup.
//!
//! The layout is flat, with the shim and the containers directly below the full sandbox ID, for a sandbox that an older version has
//! started, for one without a usable UID, and below a kubelet's own Pod cgroup.

use cri::v1;

use super::{Cgroup, CgroupError};

/// The name of the shim's cgroup, also in older versions.
const SHIM: &str = "helper";
/// Memory added to the Pod's limit for the shim: twice what it needs.
pub const SHIM_MEMORY_BYTES: i64 = 8 << 20;
const ABBREVIATED_ID_DIGITS: usize = 16;
const UID_BYTES_MAX: usize = 128;

/// The cgroups of a sandbox. They need not exist.
#[derive(Debug)]
pub struct PodCgroups {
    /// Contains all processes of the sandbox.
    pub sandbox: Cgroup,
    /// The parent of the containers' cgroups. In the flat layout, this is `sandbox`.
    pub pod: Cgroup,
}

impl PodCgroups {
    /// Locates the cgroups of the sandbox `id` of the Pod `uid` below the `runtime`'s cgroup.
    pub fn new(runtime: &Cgroup, id: &str, uid: &str) -> Self {
        let is_usable = (1..=UID_BYTES_MAX).contains(&uid.len())
            && uid.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !is_usable || runtime.child(id).exists() {
            return Self::flat(runtime, id);
        }

        let sandbox = runtime.child(Self::sandbox_name(id));
        Self { pod: sandbox.child(format!("pod{uid}")), sandbox }
    }

    /// Locates the cgroups of the sandbox `id` in the flat layout.
    pub fn flat(parent: &Cgroup, id: &str) -> Self {
        Self { sandbox: parent.child(id), pod: parent.child(id) }
    }

    /// Returns the name of a sandbox's cgroup, unless its layout is flat.
    pub fn sandbox_name(id: &str) -> String {
        format!("kubepods-{}", id.get(..ABBREVIATED_ID_DIGITS).unwrap_or(id))
    }

    /// Returns the shim's cgroup.
    pub fn shim(&self) -> Cgroup {
        self.sandbox.child(SHIM)
    }

    /// Applies the Pod's limits. Zero fields are left unchanged.
    ///
    /// # Errors
    /// Fails if the kernel rejects a limit.
    pub fn limit(&self, resources: &v1::LinuxContainerResources) -> Result<(), CgroupError> {
        let mut resources = resources.clone();
        // The upstream kubelet repeats this setting of containers for the sandbox, where it would also kill the shim.
        resources.unified.remove("memory.oom.group");
        let memory = resources.memory_limit_in_bytes;
        let memory_limit_in_bytes = if memory > 0 { memory.saturating_add(SHIM_MEMORY_BYTES) } else { memory };
        if self.pod == self.sandbox {
            return self.sandbox.limit(&v1::LinuxContainerResources { memory_limit_in_bytes, ..resources });
        }

        self.pod.limit(&resources)?;
        // A weight counts only among siblings, and it is the sandboxes that compete.
        let cpu_shares = resources.cpu_shares;
        self.sandbox.limit(&v1::LinuxContainerResources { cpu_shares, memory_limit_in_bytes, ..Default::default() })
    }
}
