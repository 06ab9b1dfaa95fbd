//! Reports Pod annotations under `coracle.dev/` that have no effect, which are usually misspelt.

use std::collections::HashMap;

use component_base::errors::nearest;

use crate::KEYS;

const PREFIX: &str = "coracle.dev/";

/// The keys that other components read, or that Coracle adds to a Pod or its sandbox.
const INTERNAL: &[&str] = &[
    "daemon-node",
    "images",
    "key-value-default",
    "linked-files",
    "namespace-uid",
    "prune",
    "release-command",
    "runtime-config-version",
    "source",
    "sqlite-app",
    "temporary-files",
    "wasm-worker",
    "workload",
    "written-files",
];

/// Returns the message of a Warning Event, if any key is unknown.
pub fn unknown_keys(annotations: &HashMap<String, String>) -> Option<String> {
    let keys = annotations.keys().filter(|key| !KEYS.contains(&key.as_str()));
    let names = keys.filter_map(|key| key.strip_prefix(PREFIX)).filter(|name| !INTERNAL.contains(name));
    let mut unknown: Vec<_> = names.filter_map(describe).collect();
    unknown.sort();
    (!unknown.is_empty()).then(|| unknown.join(". "))
}

fn describe(name: &str) -> Option<String> {
    let nearest = nearest(name, KEYS.iter().filter_map(|key| key.strip_prefix(PREFIX)))?;
    Some(format!("The annotation {PREFIX}{name} has no effect; the nearest valid key is {PREFIX}{nearest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(keys: &[&str]) -> Option<String> {
        unknown_keys(&keys.iter().map(|key| ((*key).to_owned(), String::new())).collect())
    }

    #[test]
    fn misspelt_key_is_reported_with_the_nearest_valid_one() {
        assert_eq!(
            check(&["coracle.dev/request-timeout", "coracle.dev/sqlite"]).as_deref(),
            Some(
                "The annotation coracle.dev/request-timeout has no effect; the nearest valid key is \
                 coracle.dev/request-timeout-seconds"
            )
        );
    }

    #[test]
    fn own_and_foreign_keys_are_not_reported() {
        let keys = [
            cri::labels::POD_IMAGES,
            cri::labels::POD_WORKLOAD,
            cri::labels::POD_DAEMON_NODE,
            crate::sqlite::JOB_ANNOTATION,
            "example.com/sqlit",
        ];

        assert_eq!(check(&keys), None);
    }
}
