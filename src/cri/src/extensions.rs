//! Negotiates Coracle's extensions in the gRPC metadata of `GetContainerEvents`. Other clients and runtimes ignore it.
//!
//! An upgraded agent adopts the runtime of the previous release, so the runtime's name does not imply any extension.

use tonic::metadata::{MetadataMap, MetadataValue};

/// In the request, this key opts in to the initial state. In the response, its value is the number of initial events.
const INITIAL_EVENTS: &str = "coracle-initial-events";
const DEFERRED_FILES: &str = "coracle-deferred-files";
const PROBES: &str = "coracle-probes";
const SERVICE_ENV: &str = "coracle-service-env";
/// In a `ListPodSandboxMetrics` request, this key selects only the request counters of HTTP components.
pub const ONLY_HTTP_METRICS: &str = "coracle-only-http-metrics";

/// The extensions that a runtime offers. The default is plain CRI.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extensions {
    /// The stream starts with this many events, one per sandbox, which replace the list and status calls of a relist.
    pub initial_events: Option<usize>,
    /// The runtime serves `runtime_ipc::probe`.
    pub probes: bool,
    /// `CreateContainer` accepts the annotations of `runtime_ipc::service_env`.
    pub service_env: bool,
    /// `CreateContainer` accepts the annotations of `runtime_ipc::deferred_files`.
    pub deferred_files: bool,
}

impl Extensions {
    /// Adds the extensions to a response's metadata.
    pub fn encode(self, metadata: &mut MetadataMap) {
        if let Some(count) = self.initial_events {
            metadata.insert(INITIAL_EVENTS, count.into());
        }
        let flags = [(PROBES, self.probes), (SERVICE_ENV, self.service_env), (DEFERRED_FILES, self.deferred_files)];
        for (key, _) in flags.into_iter().filter(|(_, on)| *on) {
            metadata.insert(key, MetadataValue::from_static("1"));
        }
    }

    /// Reads the extensions from a response's metadata.
    pub fn decode(metadata: &MetadataMap) -> Self {
        Self {
            initial_events: metadata.get(INITIAL_EVENTS).and_then(|count| count.to_str().ok()?.parse().ok()),
            probes: metadata.contains_key(PROBES),
            service_env: metadata.contains_key(SERVICE_ENV),
            deferred_files: metadata.contains_key(DEFERRED_FILES),
        }
    }
}

/// Marks a request as wanting [`Extensions::initial_events`].
pub fn request_initial_events(metadata: &mut MetadataMap) {
    metadata.insert(INITIAL_EVENTS, MetadataValue::from_static("1"));
}

/// Returns whether a request was marked by [`request_initial_events`].
pub fn wants_initial_events(metadata: &MetadataMap) -> bool {
    metadata.contains_key(INITIAL_EVENTS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extensions_round_trip_and_default_to_plain_cri() {
        let mut metadata = MetadataMap::new();
        assert_eq!(Extensions::decode(&metadata), Extensions::default());

        let extensions = Extensions { initial_events: Some(0), probes: false, service_env: true, deferred_files: true };
        extensions.encode(&mut metadata);
        assert_eq!(Extensions::decode(&metadata), extensions);
    }
}
