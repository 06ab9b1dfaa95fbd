//! The ImageLocality plugin: prefers nodes that already have the Pod's images.

use super::MAX_SCORE;
use crate::{cache::NodeInfo, framework::Cycle};

/// Total image size, in bytes, below which a node scores zero.
const MIN_THRESHOLD: i64 = 23 * 1024 * 1024;
/// Image size per container, in bytes, at which a node gets the maximum score.
const MAX_CONTAINER_THRESHOLD: i64 = 1000 * 1024 * 1024;

/// Scores nodes by the size of the Pod's images that they have. Each size is scaled by the fraction of nodes with that
/// image, so that Pods do not pile up on the first node to pull it.
pub fn score(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let spec = cycle.pod.pod.spec.as_ref();
    let containers: Vec<_> = spec
        .into_iter()
        .flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()))
        .filter_map(|container| container.image.as_deref())
        .map(normalized_image_name)
        .collect();

    // Scaling only lowers a size, and most Wasm images are below the threshold.
    let unscaled = |node: &NodeInfo| {
        containers.iter().filter_map(|image| node.images.get(image)).fold(0, |sum, size| size.saturating_add(sum))
    };
    if nodes.iter().all(|node| unscaled(node) <= MIN_THRESHOLD) {
        return vec![0; nodes.len()];
    }

    let total = i64::try_from(cycle.nodes.len().max(1)).unwrap_or(i64::MAX);
    let spread: Vec<i64> = containers
        .iter()
        .map(|image| cycle.nodes.iter().filter(|node| node.images.contains_key(image)).count())
        .map(|node_count| i64::try_from(node_count).unwrap_or(i64::MAX))
        .collect();

    let max_threshold = MAX_CONTAINER_THRESHOLD.saturating_mul(i64::try_from(containers.len().max(1)).unwrap_or(1));
    let score_node = |node: &&NodeInfo| {
        let bytes: i64 = containers
            .iter()
            .zip(&spread)
            .map(|(image, node_count)| {
                node.images.get(image).copied().unwrap_or_default().saturating_mul(*node_count) / total
            })
            .sum();
        MAX_SCORE * (bytes.clamp(MIN_THRESHOLD, max_threshold) - MIN_THRESHOLD) / (max_threshold - MIN_THRESHOLD)
    };
    nodes.iter().map(score_node).collect()
}

/// Appends the default `latest` tag, to match the names in node status.
fn normalized_image_name(image: &str) -> String {
    let after_host = image.rfind('/').map_or(image, |at| &image[at..]);
    if after_host.contains([':', '@']) { image.to_owned() } else { format!("{image}:latest") }
}
