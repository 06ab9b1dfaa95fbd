//! Computes a container's capability sets.

use cri::v1::Capability;

/// Capability names, indexed by kernel number.
const NAMES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// The default capabilities, the same as containerd's.
const DEFAULT: [&str; 14] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "MKNOD",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// The capability sets of a container's init process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// The bounding, effective and permitted sets.
    pub granted: Vec<String>,
    /// The ambient set, which a non-root process keeps across exec.
    pub ambient: Vec<String>,
}

/// Computes the requested sets, restricted to the runtime's bounding set `available`.
///
/// # Errors
/// Fails on an unknown capability name.
pub fn capabilities(requested: Option<&Capability>, privileged: bool, available: u64) -> Result<Capabilities, String> {
    let all = (1 << NAMES.len()) - 1;
    let default = set(DEFAULT)?;
    let Some(requested) = requested.filter(|_| !privileged) else {
        return Ok(Capabilities {
            granted: names(available & if privileged { all } else { default }),
            ambient: Vec::new(),
        });
    };

    let is_all = |name: &&String| normalize(name) == "ALL";
    let ambient = set(requested.add_ambient_capabilities.iter().filter(|name| !is_all(name)))?;
    let added = set(requested.add_capabilities.iter().filter(|name| !is_all(name)))? | ambient;
    let dropped = set(requested.drop_capabilities.iter().filter(|name| !is_all(name)))?;

    // `ALL` selects the starting set, so both "all except X" and "only X" can be expressed.
    let base = if requested.drop_capabilities.iter().any(|name| is_all(&name)) {
        0
    } else if requested.add_capabilities.iter().any(|name| is_all(&name)) {
        all
    } else {
        default
    };
    let granted = (base | added) & !dropped & available;
    Ok(Capabilities { granted: names(granted), ambient: names(granted & ambient) })
}

/// Returns this process's capability bounding set as a bit mask.
pub fn available() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    line.and_then(|text| u64::from_str_radix(text.trim(), 16).ok()).unwrap_or(0)
}

fn normalize(name: &str) -> String {
    let name = name.to_ascii_uppercase();
    name.strip_prefix("CAP_").unwrap_or(&name).to_owned()
}

fn set(list: impl IntoIterator<Item = impl AsRef<str>>) -> Result<u64, String> {
    list.into_iter().try_fold(0, |set, name| {
        let name = name.as_ref();
        let number = NAMES.iter().position(|known| *known == normalize(name));
        number.map(|number| set | 1 << number).ok_or_else(|| format!("unknown capability {name:?}"))
    })
}

fn names(set: u64) -> Vec<String> {
    NAMES
        .iter()
        .enumerate()
        .filter(|(number, _)| set & (1 << number) != 0)
        .map(|(_, name)| format!("CAP_{name}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn add_and_drop_follow_kubernetes_semantics() {
        let given = |add: &[&str], drop: &[&str]| {
            let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
            let requested =
                Capability { add_capabilities: list(add), drop_capabilities: list(drop), ..Default::default() };
            capabilities(Some(&requested), false, u64::MAX).map(|found| found.granted)
        };
        assert_eq!(capabilities(None, false, u64::MAX).expect("known").granted.len(), DEFAULT.len());
        assert_eq!(capabilities(None, true, u64::MAX).expect("known").granted.len(), NAMES.len());
        assert_eq!(given(&["NET_ADMIN"], &["all"]), Ok(vec!["CAP_NET_ADMIN".to_owned()]));

        let most = given(&["ALL"], &["CAP_CHOWN"]).expect("known");
        assert!(most.len() == NAMES.len() - 1 && !most.contains(&"CAP_CHOWN".to_owned()));
        assert!(!given(&[], &["mknod"]).expect("known").contains(&"CAP_MKNOD".to_owned()));
        assert!(given(&["FLY"], &[]).expect_err("unknown").contains("FLY"));
        let few = capabilities(None, true, 0b11).expect("known").granted;
        assert_eq!(few, ["CAP_CHOWN", "CAP_DAC_OVERRIDE"], "the runtime's bounding set is the limit");
    }

    #[test]
    fn ambient_capabilities_are_also_permitted() {
        let requested = Capability { add_ambient_capabilities: vec!["SYS_TIME".to_owned()], ..Default::default() };
        let found = capabilities(Some(&requested), false, u64::MAX).expect("known");
        assert_eq!(found.ambient, ["CAP_SYS_TIME"]);
        assert!(found.granted.contains(&found.ambient[0]));
    }
}
