//! The local storage limits of a container, in the annotations of `CreateContainer`. CRI has no fields for them.
//!
//! The runtime applies them to a Wasm guest's writes. The kubelet enforces them by eviction in any case, so a runtime may ignore them.

use std::{collections::HashMap, path::PathBuf};

/// The value is the limit in bytes.
const CONTAINER: &str = "coracle.dev/storage-limit";
/// Followed by a host path. The value is the limit in bytes.
const POD_PREFIX: &str = "coracle.dev/pod-storage-limit:";
/// Followed by a host path. The value is the limit in bytes.
const VOLUME_PREFIX: &str = "coracle.dev/volume-size-limit:";

/// The limits that apply to one container, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageLimits {
    /// The container's `ephemeral-storage` limit, which covers its writable layer and its log.
    pub container: Option<u64>,
    /// The directory of the Pod's volumes, and the Pod's `ephemeral-storage` limit, which covers them too.
    pub pod: Option<(PathBuf, u64)>,
    /// The directory and the `sizeLimit` of each emptyDir that has one.
    pub volumes: Vec<(PathBuf, u64)>,
}

/// A limit that is not a number.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid annotation {key}: {value:?} is not a number of bytes")]
pub struct InvalidLimit {
    key: String,
    value: String,
}

impl StorageLimits {
    /// Adds the limits to a container's annotations.
    pub fn annotate(self, annotations: &mut HashMap<String, String>) {
        let entry = |prefix, (dir, bytes): (PathBuf, u64)| (format!("{prefix}{}", dir.display()), bytes.to_string());
        annotations.extend(self.container.map(|bytes| (CONTAINER.to_owned(), bytes.to_string())));
        annotations.extend(self.pod.map(|limit| entry(POD_PREFIX, limit)));
        annotations.extend(self.volumes.into_iter().map(|limit| entry(VOLUME_PREFIX, limit)));
    }

    /// Reads what [`Self::annotate`] added.
    ///
    /// # Errors
    /// Fails if a limit is not a number.
    pub fn parse(annotations: &HashMap<String, String>) -> Result<Self, InvalidLimit> {
        let mut limits = Self::default();
        for (key, value) in annotations {
            let bytes = || value.parse().map_err(|_| InvalidLimit { key: key.clone(), value: value.clone() });
            if key == CONTAINER {
                limits.container = Some(bytes()?);
            } else if let Some(dir) = key.strip_prefix(POD_PREFIX) {
                limits.pod = Some((dir.into(), bytes()?));
            } else if let Some(dir) = key.strip_prefix(VOLUME_PREFIX) {
                limits.volumes.push((dir.into(), bytes()?));
            }
        }
        Ok(limits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotations_round_trip() {
        let limits =
            StorageLimits { container: Some(1), pod: Some(("/pod".into(), 2)), volumes: vec![("/pod/a:b".into(), 3)] };
        let mut annotations = HashMap::from([("other".to_owned(), String::new())]);
        limits.clone().annotate(&mut annotations);
        assert_eq!(StorageLimits::parse(&annotations), Ok(limits));
    }

    #[test]
    fn invalid_limit_is_an_error() {
        assert!(StorageLimits::parse(&HashMap::from([(CONTAINER.to_owned(), "1Mi".to_owned())])).is_err());
    }
}
