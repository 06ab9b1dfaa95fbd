//! Reports Pod annotations under `coracle.dev/` that have no effect, which are usually misspelt.

use std::collections::HashMap;

const PREFIX: &str = "coracle.dev/";

/// The Pod annotations in `docs/reference/annotations.md`.
const SETTINGS: &[&str] = &[
    "blobstore",
    "client-certificates",
    "concurrent-requests-per-instance",
    "config-dirs",
    "cron-on-every-replica",
    "dead-letter-quota",
    "key-value",
    "llm",
    "llm-models",
    "local-calls",
    "message-attempts",
    "message-concurrency",
    "messaging",
    "request-timeout-seconds",
    "requests-per-instance",
    "serial",
    "sqlite",
    "sqlite-migrations",
    "sqlite-migrations-copy",
    "sqlite-schema",
    "triggers",
    "trust-forwarded-proto",
];

/// The keys that other components read, or that Coracle adds to a Pod or its sandbox.
const INTERNAL: &[&str] = &[
    "daemon-node",
    "images",
    "key-value-default",
    "prune",
    "runtime-config-version",
    "source",
    "sqlite-app",
    "wasm-worker",
    "workload",
];

/// Returns the message of a Warning Event, if any key is unknown.
pub(super) fn unknown_keys(annotations: &HashMap<String, String>) -> Option<String> {
    let names = annotations.keys().filter_map(|key| key.strip_prefix(PREFIX));
    let mut unknown: Vec<_> =
        names.filter(|name| !SETTINGS.contains(name) && !INTERNAL.contains(name)).filter_map(describe).collect();
    unknown.sort();
    (!unknown.is_empty()).then(|| unknown.join(". "))
}

fn describe(name: &str) -> Option<String> {
    let similarity = |setting: &str| strsim::normalized_damerau_levenshtein(name, setting);
    let nearest = SETTINGS.iter().max_by(|left, right| similarity(left).total_cmp(&similarity(right)))?;
    Some(format!("The annotation {PREFIX}{name} has no effect; the nearest valid key is {PREFIX}{nearest}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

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
            runtime_ipc::sqlite::JOB_ANNOTATION,
            "example.com/sqlit",
        ];

        assert_eq!(check(&keys), None);
    }

    #[test]
    fn settings_are_the_documented_pod_annotations() {
        let reference = include_str!("../../../../../docs/reference/annotations.md");
        let rows = reference.lines().filter_map(|line| line.strip_prefix("| `coracle.dev/")?.split_once("` | Pod |"));

        let documented: BTreeSet<_> = rows.map(|(name, _)| name).collect();

        assert_eq!(documented, SETTINGS.iter().copied().collect::<BTreeSet<_>>());
    }
}
