//! Checks that the memory of a container runtime does not grow during a run.
//!
//! The median anonymous memory of an agent's runtime, which no fault kills, may grow by 16 MiB from the second quarter to the last. A run
//! of under 20 minutes only reports it.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::sleep};

use crate::cluster::{Cluster, Host};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Twenty minutes. In a shorter run, caches are still filling.
const MIN_SAMPLES: usize = 240;
/// It allows for the Pods that move between nodes, and for the allocator's free lists.
const MAX_GROWTH_KIB: u64 = 16 * 1024;

/// Appends the anonymous memory of the node's runtime, in KiB, until it is cancelled.
pub async fn sample(cluster: Arc<Cluster>, node: Host, samples: watch::Sender<Vec<u64>>) {
    loop {
        let memory = cluster.machine(node).runtime_memory_kib();
        samples.send_modify(|samples| samples.extend(memory));
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Compares the medians of the second and the last quarter of the samples, and describes the result.
pub fn check(node: Host, samples: &[u64]) -> Result<String, String> {
    let quarter = samples.len() / 4;
    let (Some(early), Some(late), Some(peak)) =
        (median(&samples[quarter..2 * quarter]), median(&samples[3 * quarter..]), samples.iter().max())
    else {
        return Err(format!("the runtime of {node} has only {} memory samples", samples.len()));
    };

    let text = format!(
        "the runtime of {node} used {} MiB in the second quarter, {} MiB in the last, and at most {} MiB",
        early / 1024,
        late / 1024,
        peak / 1024,
    );
    if samples.len() < MIN_SAMPLES {
        Ok(format!("{text}; the run is too short to check for growth"))
    } else if late > early + MAX_GROWTH_KIB {
        Err(format!("memory grows: {text}"))
    } else {
        Ok(format!("memory is flat: {text}"))
    }
}

fn median(samples: &[u64]) -> Option<u64> {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks an hour of samples, given the MiB in each minute.
    fn check_hour(mib: impl Fn(u64) -> u64) -> Result<String, String> {
        let samples: Vec<u64> = (0..720).map(|sample| mib(sample / 12) * 1024).collect();
        check(Host::Agent(0), &samples)
    }

    #[test]
    fn steady_growth_is_detected() {
        let error = check_hour(|minute| 30 + minute).expect_err("it grows");
        assert!(error.starts_with("memory grows"), "{error}");
    }

    #[test]
    fn warm_up_and_spikes_are_not_growth() {
        let text =
            check_hour(|minute| if minute % 10 == 9 { 200 } else { 10 + 5 * minute.min(10) }).expect("it is flat");
        assert!(text.starts_with("memory is flat"), "{text}");
    }

    #[test]
    fn runtime_without_samples_fails() {
        assert!(check(Host::Agent(0), &[]).is_err());
    }
}
