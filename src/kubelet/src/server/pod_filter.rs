//! The query parameter that limits statistics to some Pods, so that a query does not cost more on a node with many.

use cri::v1::ListPodSandboxMetricsRequest;
use serde::Deserialize;
use service_traffic::stats::{CRI_PODS_KEY, PODS_MAX};

use crate::{pod::worker::Snapshot, pods::Pods};

#[derive(Debug, Default, Deserialize)]
pub struct PodFilter {
    /// Comma-separated UIDs.
    pods: Option<String>,
}

impl PodFilter {
    /// `None` if it is cheaper to query the runtime for all Pods.
    pub fn uids(&self) -> Option<Vec<&str>> {
        self.requested().filter(|uids| uids.len() <= PODS_MAX)
    }

    /// Whether the filter names more Pods than the runtime can select.
    pub fn exceeds_limit(&self) -> bool {
        self.pods.is_some() && self.uids().is_none()
    }

    pub fn metrics_request(&self) -> tonic::Request<ListPodSandboxMetricsRequest> {
        let mut request = tonic::Request::new(ListPodSandboxMetricsRequest {});
        if let Some(uids) = self.uids().and_then(|uids| uids.join(",").parse().ok()) {
            request.metadata_mut().insert(CRI_PODS_KEY, uids);
        }
        request
    }

    pub fn select(&self, pods: &Pods) -> Vec<Snapshot> {
        match self.requested() {
            Some(uids) => uids.into_iter().filter_map(|uid| pods.snapshot(uid)).collect(),
            None => pods.all(),
        }
    }

    fn requested(&self) -> Option<Vec<&str>> {
        let mut uids: Vec<_> = self.pods.as_ref()?.split(',').filter(|uid| !uid.is_empty()).collect();
        uids.sort_unstable();
        uids.dedup();
        Some(uids)
    }
}
