//! Maps the cluster size to the TTL of the kubelets' Secret and ConfigMap caches.

/// Minimum nodes, maximum nodes and TTL in seconds. The ranges overlap to prevent flapping.
const TTL_BOUNDARIES: [(usize, usize, u32); 5] =
    [(0, 100, 0), (90, 500, 15), (450, 1000, 30), (900, 2000, 60), (1800, usize::MAX, 300)];

/// Returns the TTL for a cluster of `nodes`, keeping the `current` TTL while its range still applies.
pub fn seconds(nodes: usize, current: Option<u32>) -> u32 {
    let fits = |(min, max, _): &&(usize, usize, u32)| (*min..=*max).contains(&nodes);
    let unchanged = TTL_BOUNDARIES.iter().filter(fits).find(|(.., seconds)| Some(*seconds) == current);
    unchanged.or_else(|| TTL_BOUNDARIES.iter().find(fits)).map_or(0, |(.., seconds)| *seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_grows_with_cluster_size_without_flapping() {
        for (nodes, current, expected) in
            [(1, None, 0), (95, Some(15), 15), (95, None, 0), (89, Some(15), 0), (101, Some(0), 15), (5000, None, 300)]
        {
            assert_eq!(seconds(nodes, current), expected, "{nodes} {current:?}");
        }
    }
}
