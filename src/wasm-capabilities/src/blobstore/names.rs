//! The mapping between container or object names and file names.
//!
//! A name becomes a single path component: `/`, `%`, NUL and a leading `.` are percent-encoded. No name can therefore
//! leave its directory or collide with the hidden directory of uploads.

use super::Error;

/// Linux's `NAME_MAX`.
pub(super) const FILE_NAME_BYTES_MAX: usize = 255;

/// A valid container or object name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    pub(super) name: String,
    pub(super) file_name: String,
}

impl Name {
    pub(super) fn new(name: String) -> Result<Self, Error> {
        if name.is_empty() || name.len() > FILE_NAME_BYTES_MAX {
            return Err(Error::InvalidName);
        }

        let mut file_name = name.replace('%', "%25").replace('/', "%2F").replace('\0', "%00");
        if file_name.starts_with('.') {
            file_name.replace_range(..1, "%2E");
        }
        if file_name.len() > FILE_NAME_BYTES_MAX {
            return Err(Error::InvalidName);
        }
        Ok(Self { name, file_name })
    }

    /// Returns `None` for a file that no name maps to.
    pub(super) fn from_file_name(file_name: &str) -> Option<Self> {
        let name = file_name.replace("%2E", ".").replace("%00", "\0").replace("%2F", "/").replace("%25", "%");
        Self::new(name).ok().filter(|name| name.file_name == file_name)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

        #[test]
        fn name_round_trips_through_one_visible_path_component(name in "(\\.|/|%|2F|25|2E|00|\\x00|a|é){1,12}") {
            let name = Name::new(name).expect("valid name");
            prop_assert!(!name.file_name.starts_with('.') && !name.file_name.contains(['/', '\0']));
            prop_assert_eq!(Name::from_file_name(&name.file_name), Some(name));
        }
    }

    #[test]
    fn length_limit_applies_to_the_encoded_name() {
        assert!(Name::new("a".repeat(255)).is_ok());
        for name in [String::new(), "a".repeat(256), "/".repeat(86)] {
            assert!(matches!(Name::new(name), Err(Error::InvalidName)));
        }
    }

    #[test]
    fn foreign_files_have_no_name() {
        for file_name in [".", "..", ".hidden", "100%", "a%2Eb"] {
            assert_eq!(Name::from_file_name(file_name), None, "{file_name}");
        }
    }
}
