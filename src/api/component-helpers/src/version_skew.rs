//! The version skew policy: the oldest release that a live server, agent or runtime may run. Stored data of any release is accepted.

use semver::Version;

/// The oldest release that this one works with.
pub const OLDEST: Version = Version::new(0, 2, 0);

/// A process of a release before [`OLDEST`]. That process may be the one that prints the message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{component} is older than Coracle {OLDEST}, the oldest release that {current} works with: upgrade its host to {OLDEST} first, \
    or install {current} there and reboot",
    current = env!("CARGO_PKG_VERSION")
)]
pub struct TooOld {
    /// Names the process, such as `server 2`.
    pub component: String,
}

/// Checks the release of `component`, as Cargo and the runtime report it.
///
/// # Errors
/// Fails if `release` is older than [`OLDEST`], or is no version.
pub fn check_release(component: &str, release: &str) -> Result<(), TooOld> {
    match Version::parse(release) {
        Ok(release) if release >= OLDEST => Ok(()),
        _ => Err(TooOld { component: component.to_owned() }),
    }
}

/// Checks a version in the format of [`apimachinery::VERSION`]. That of any other Kubernetes distribution passes.
///
/// # Errors
/// See [`check_release`].
pub fn check(component: &str, git_version: &str) -> Result<(), TooOld> {
    match git_version.split_once("+coracle.1") {
        Some((_, release)) => check_release(component, release.trim_start_matches('.')),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_from_the_oldest_on_are_accepted() {
        for version in ["v1.36.0+coracle.1.0.2.0", apimachinery::VERSION, "v1.37.0+coracle.1.0.10.0"] {
            assert_eq!(check("node a", version), Ok(()), "{version}");
        }
    }

    #[test]
    fn earlier_releases_are_rejected_with_the_way_to_upgrade() {
        for version in ["v1.36.0+coracle.1", "v1.36.0+coracle.1.0.1.0", "v1.36.0+coracle.1.0.1.10"] {
            let message = check("node a", version).unwrap_err().to_string();
            assert!(message.starts_with("node a is older than Coracle 0.2.0"), "{message}");
            assert!(message.contains("upgrade its host to 0.2.0 first"), "{message}");
        }
    }

    #[test]
    fn other_kubelets_and_hand_made_nodes_are_accepted() {
        for version in ["", "v1.20.0", "v1.30.2+k3s1", "fake"] {
            assert_eq!(check("node a", version), Ok(()), "{version}");
        }
    }
}
