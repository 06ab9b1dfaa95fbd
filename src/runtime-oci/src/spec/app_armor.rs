//! `Localhost` AppArmor profiles. `RuntimeDefault` applies no profile.

use std::fs;

use cri::v1::{SecurityProfile, security_profile::ProfileType};

/// Returns the loaded profiles, one per line. Empty if the kernel has no AppArmor.
pub fn loaded() -> String {
    fs::read_to_string("/sys/kernel/security/apparmor/profiles").unwrap_or_default()
}

/// Returns the name of the requested profile if its type is `Localhost`.
///
/// # Errors
/// Fails if the profile is not among the `loaded` ones.
pub fn profile(requested: Option<&SecurityProfile>, loaded: &str) -> Result<Option<String>, String> {
    let Some(requested) = requested.filter(|requested| requested.profile_type() == ProfileType::Localhost) else {
        return Ok(None);
    };
    let name = requested.localhost_ref.strip_prefix("localhost/").unwrap_or(&requested.localhost_ref);
    // `NAME (enforce)`
    if loaded.lines().filter_map(|line| line.rsplit_once(" (")).any(|(known, _)| known == name) {
        return Ok(Some(name.to_owned()));
    }
    Err(format!("apparmor profile not found {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loaded_profiles_are_accepted() {
        let loaded = "docker-default (enforce)\nmy own profile (complain)\n";
        let requested = |kind: ProfileType, name: &str| {
            let requested = SecurityProfile { profile_type: kind as i32, localhost_ref: name.to_owned() };
            profile(Some(&requested), loaded)
        };
        assert_eq!(
            requested(ProfileType::Localhost, "localhost/my own profile"),
            Ok(Some("my own profile".to_owned()))
        );

        assert_eq!(requested(ProfileType::Localhost, "docker"), Err("apparmor profile not found docker".to_owned()));
        assert_eq!(requested(ProfileType::RuntimeDefault, ""), Ok(None));
        assert_eq!(profile(None, loaded), Ok(None));
    }
}
