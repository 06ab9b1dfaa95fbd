//! Filters for the CRI list calls.

use std::collections::HashMap;

use cri::v1;

/// Returns whether `id` starts with `prefix`. An empty prefix matches everything.
pub fn id_matches(prefix: &str, id: &str) -> bool {
    id.starts_with(prefix)
}

/// Returns whether `labels` contains every pair of `selector`.
pub fn labels_match(selector: &HashMap<String, String>, labels: &HashMap<String, String>) -> bool {
    selector.iter().all(|(name, value)| labels.get(name) == Some(value))
}

/// Returns whether a sandbox matches `filter`.
pub fn sandbox(
    filter: &v1::PodSandboxFilter,
    id: &str,
    state: v1::PodSandboxState,
    labels: &HashMap<String, String>,
) -> bool {
    id_matches(&filter.id, id)
        && filter.state.is_none_or(|wanted| wanted.state() == state)
        && labels_match(&filter.label_selector, labels)
}

/// Returns whether a container matches `filter`.
pub fn container(
    filter: &v1::ContainerFilter,
    id: &str,
    sandbox: &str,
    state: v1::ContainerState,
    labels: &HashMap<String, String>,
) -> bool {
    id_matches(&filter.id, id)
        && id_matches(&filter.pod_sandbox_id, sandbox)
        && filter.state.is_none_or(|wanted| wanted.state() == state)
        && labels_match(&filter.label_selector, labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_filter_fields_must_match() {
        let label_map = |pairs: &[(&str, &str)]| -> HashMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let labels = label_map(&[("app", "web"), ("tier", "front")]);
        let running = v1::ContainerState::ContainerRunning;
        let matches_filter = |id: &str, sandbox: &str, state: Option<v1::ContainerState>, selector: &[(&str, &str)]| {
            let filter = v1::ContainerFilter {
                id: id.to_owned(),
                pod_sandbox_id: sandbox.to_owned(),
                state: state.map(|state| v1::ContainerStateValue { state: state as i32 }),
                label_selector: label_map(selector),
            };
            container(&filter, "c1", "s1", running, &labels)
        };
        assert!(matches_filter("", "", None, &[]));
        assert!(matches_filter("c", "s1", Some(running), &[("app", "web")]));
        assert!(!matches_filter("c2", "", None, &[]));
        assert!(!matches_filter("", "s2", None, &[]));
        assert!(!matches_filter("", "", Some(v1::ContainerState::ContainerExited), &[]));
        assert!(!matches_filter("", "", None, &[("app", "db")]));
        assert!(!matches_filter("", "", None, &[("zone", "")]));
    }
}
