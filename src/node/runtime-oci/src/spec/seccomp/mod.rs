//! Builds a container's seccomp filter.

mod syscalls;

use std::{error::Error, fs::File, io::Read, path::Path};

use cri::v1::{SecurityProfile, security_profile::ProfileType};
use serde_json::{Value, json};

use super::SpecError;
use syscalls::{BY_CAPABILITY, DENIED, FOR_ALL};

/// Maximum size of a `Localhost` profile.
const PROFILE_BYTES_MAX: u64 = 4 << 20;
const EPERM: u32 = 1;
const ENOSYS: u32 = 38;
/// The `CLONE_NEW*` flags of all namespace types.
const NEW_NAMESPACES: u64 = 0x7e02_0000;

/// Returns the filter for a container with `capabilities`, or `None` if it is unconfined. No profile means
/// `RuntimeDefault`.
///
/// # Errors
/// Fails if a `Localhost` profile is missing or invalid. The container must not run without it.
pub fn filter(requested: Option<&SecurityProfile>, capabilities: &[String]) -> Result<Option<Value>, SpecError> {
    let mut filter = match requested.map(|profile| (profile.profile_type(), &profile.localhost_ref)) {
        Some((ProfileType::Unconfined, _)) => return Ok(None),
        Some((ProfileType::Localhost, path)) => read(path)?,
        Some((ProfileType::RuntimeDefault, _)) | None => default(capabilities),
    };
    swap_masks(&mut filter);
    Ok(Some(filter))
}

fn read(path: &str) -> Result<Value, SpecError> {
    if !Path::new(path).is_absolute() {
        return Err(SpecError::RelativeSeccompProfile(path.to_owned()));
    }
    parse_file(path).map_err(|source| SpecError::SeccompProfile { path: path.to_owned(), source })
}

fn parse_file(path: &str) -> Result<Value, Box<dyn Error + Send + Sync>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(PROFILE_BYTES_MAX).read_to_end(&mut bytes)?;
    let profile: Value = serde_json::from_str(&fs_utils::text::decode(&bytes)?)?;

    // Validate here, so that the error names the profile instead of surfacing in the init process.
    serde_json::from_value::<libcontainer::oci_spec::runtime::LinuxSeccomp>(profile.clone())?;
    Ok(profile)
}

/// Builds the default profile: what ordinary programs need, plus the syscalls that `capabilities` enable.
///
/// Denied syscalls return `EPERM`. Those that the profile or libseccomp does not know return `ENOSYS`, because libc falls back to
/// an older syscall only after that error.
fn default(capabilities: &[String]) -> Value {
    let has_capability = |name: &str| capabilities.iter().any(|granted| granted.strip_prefix("CAP_") == Some(name));
    let mut allowed: Vec<&str> = FOR_ALL.iter().flat_map(|(_, names)| names.split_whitespace()).collect();
    let mut denied: Vec<&str> = DENIED.split_whitespace().collect();
    for (capability, syscalls) in BY_CAPABILITY {
        let names = if has_capability(capability) { &mut allowed } else { &mut denied };
        names.extend(syscalls.split_whitespace());
    }
    // Seccomp cannot inspect the arguments of `clone3`, so libc must fall back to `clone`, whose rules follow.
    denied.retain(|name| !allowed.contains(name) && !matches!(*name, "clone" | "clone3"));

    let allow = |names: &[&str]| json!({"names": names, "action": "SCMP_ACT_ALLOW"});
    let deny = |names: &[&str]| json!({"names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": EPERM});
    let when = |mut rule: Value, operator: &str, value: u64, second: u64| {
        rule["args"] = json!([{"index": 0, "op": operator, "value": value, "valueTwo": second}]);
        rule
    };
    let mut syscalls = vec![allow(&allowed), deny(&denied)];
    // `PER_LINUX`, `PER_LINUX32`, both with `UNAME26`, and the query value.
    let personalities = [0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];
    syscalls.extend(personalities.map(|kind| when(allow(&["personality"]), "SCMP_CMP_EQ", kind, 0)));

    // All address families except `AF_ALG` (38) and `AF_VSOCK` (40).
    let families = [("SCMP_CMP_LT", 38), ("SCMP_CMP_EQ", 39), ("SCMP_CMP_GT", 40)];
    syscalls.extend(families.map(|(operator, family)| when(allow(&["socket"]), operator, family, 0)));
    syscalls.extend([38, 40].map(|family| when(deny(&["socket"]), "SCMP_CMP_EQ", family, 0)));

    if !has_capability("SYS_ADMIN") {
        syscalls.push(when(allow(&["clone"]), "SCMP_CMP_MASKED_EQ", NEW_NAMESPACES, 0));
        let flags = (0..u64::BITS).map(|bit| 1 << bit).filter(|flag| NEW_NAMESPACES & flag != 0);
        syscalls.extend(flags.map(|flag| when(deny(&["clone"]), "SCMP_CMP_MASKED_EQ", flag, flag)));
    }

    let architectures: &[&str] = match std::env::consts::ARCH {
        "x86_64" => &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
        "aarch64" => &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
        _ => &[],
    };
    json!({
        "defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": ENOSYS, "architectures": architectures, "syscalls": syscalls,
    })
}

/// Swaps the operands of masked comparisons. The OCI spec has the mask first, but libcontainer 0.7.0 reads them the
/// other way around.
fn swap_masks(filter: &mut Value) {
    let syscalls = filter["syscalls"].as_array_mut().into_iter().flatten();
    let arguments = syscalls.filter_map(|call| call.get_mut("args")?.as_array_mut()).flatten();
    for argument in arguments.filter(|argument| argument["op"] == "SCMP_CMP_MASKED_EQ") {
        let mask = argument["value"].take();
        argument["value"] = argument.get("valueTwo").filter(|value| !value.is_null()).cloned().unwrap_or(json!(0));
        argument["valueTwo"] = mask;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use libcontainer::oci_spec::runtime::LinuxSeccomp;

    use super::*;

    fn allows(filter: &Value, name: &str) -> bool {
        let syscalls = filter["syscalls"].as_array().expect("calls");
        let mut of_name =
            syscalls.iter().filter(|call| call["names"].as_array().is_some_and(|all| all.contains(&json!(name))));
        of_name.any(|call| call["action"] == "SCMP_ACT_ALLOW")
    }

    #[test]
    fn default_profile_follows_capabilities() {
        let plain = filter(None, &[]).expect("a filter").expect("one");
        assert!(serde_json::from_value::<LinuxSeccomp>(plain.clone()).is_ok());
        for (name, allowed) in [("read", true), ("mount", false), ("bpf", false), ("keyctl", false), ("clone", true)] {
            assert_eq!(allows(&plain, name), allowed, "{name}");
        }
        let more = filter(None, &["CAP_SYS_ADMIN".to_owned()]).expect("a filter").expect("one");
        assert!(allows(&more, "mount") && allows(&more, "clone3") && !allows(&more, "reboot"));
        let unconfined = SecurityProfile { profile_type: ProfileType::Unconfined as i32, ..Default::default() };
        assert_eq!(filter(Some(&unconfined), &[]).expect("a valid profile"), None);
    }

    #[test]
    fn each_syscall_is_listed_once() {
        let mut seen = HashSet::new();
        let all = FOR_ALL.iter().map(|(_, names)| *names).chain([DENIED]).flat_map(str::split_whitespace);
        assert_eq!(all.filter(|name| !seen.insert(*name)).collect::<Vec<_>>(), [""; 0]);
    }

    /// CVE-2023-2431.
    #[test]
    fn missing_or_invalid_localhost_profile_is_an_error() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("profile.json");
        let of = |path: &str| {
            let profile_type = ProfileType::Localhost as i32;
            filter(Some(&SecurityProfile { profile_type, localhost_ref: path.to_owned() }), &[])
        };

        let path = path.to_str().expect("a path");
        for wrong in ["", "profile.json", path] {
            assert!(of(wrong).is_err(), "{wrong:?}");
        }
        std::fs::write(path, "{}").expect("write succeeds");
        assert!(of(path).expect_err("no filter").to_string().contains("defaultAction"));

        let masked = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["clone"], "action": "SCMP_ACT_ERRNO",
            "args": [{"index": 0, "value": 7, "op": "SCMP_CMP_MASKED_EQ"}]}]}"#;
        std::fs::write(path, masked).expect("write succeeds");
        let found = of(path).expect("a filter").expect("one");
        assert_eq!(
            (&found["syscalls"][0]["args"][0]["valueTwo"], &found["syscalls"][0]["args"][0]["value"]),
            (&json!(7), &json!(0))
        );
    }
}
