//! The capabilities that a confined process keeps.

use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, remove_capability_from_bounding_set, set_capabilities,
    set_no_new_privs,
};

use crate::Error;

/// A volume's files may have any owner and mode. SQLite gives a journal the owner of its database, and `chmod` must keep the setgid bit of
/// an `fsGroup`. `CAP_DAC_READ_SEARCH` is left out, because it allows opening any file of a filesystem by its handle.
const VOLUME_ACCESS: CapabilitySet =
    CapabilitySet::DAC_OVERRIDE.union(CapabilitySet::FOWNER).union(CapabilitySet::CHOWN).union(CapabilitySet::FSETID);

/// Returns those of the caller's capabilities that a worker needs.
pub fn for_worker(may_bind_low_ports: bool) -> Result<CapabilitySet, Error> {
    let mut needed = VOLUME_ACCESS;
    needed.set(CapabilitySet::NET_BIND_SERVICE, may_bind_low_ports);
    Ok(needed & capabilities(None).map_err(Error::syscall("read the capabilities"))?.effective)
}

/// Drops all other capabilities of the calling thread, and sets `no_new_privs`.
pub fn limit_to(kept: CapabilitySet) -> Result<(), Error> {
    set_no_new_privs(true).map_err(Error::syscall("set no_new_privs"))?;

    let all = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    for capability in all.filter(|capability| !kept.contains(*capability)) {
        // This fails after the kernel's last capability, or without `CAP_SETPCAP`. `no_new_privs` then has the same effect.
        if remove_capability_from_bounding_set(capability).is_err() {
            break;
        }
    }

    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    set_capabilities(None, sets).map_err(Error::syscall("drop capabilities"))
}
