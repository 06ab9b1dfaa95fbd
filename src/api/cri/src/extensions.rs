//! Negotiates Coracle's extensions in the gRPC metadata of `GetContainerEvents`. Other clients and runtimes ignore it.
//!
//! An external runtime may be of another release, so the runtime's name does not imply any extension. If the two sides differ in
//! their protocol [`VERSION`], the kubelet falls back to plain CRI.

use runtime_ipc::protocol::VERSION;
use tonic::metadata::{MetadataMap, MetadataValue};

/// In the request, this key opts in to the initial state. In the response, its value is the number of initial events.
const INITIAL_EVENTS: &str = "coracle-initial-events";
/// The runtime's [`VERSION`]. Releases that do not send it count as version 0.
const PROTOCOL_VERSION: &str = "coracle-protocol-version";
/// Has one value per extension, from the following names.
const EXTENSION: &str = "coracle-extension";
const DEFERRED_FILES: &str = "deferred-files";
const PROBES: &str = "probes";
const SERVICE_ENV: &str = "service-env";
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
        metadata.insert(PROTOCOL_VERSION, VERSION.into());

        let flags = [(PROBES, self.probes), (SERVICE_ENV, self.service_env), (DEFERRED_FILES, self.deferred_files)];
        for (name, _) in flags.into_iter().filter(|(_, on)| *on) {
            metadata.append(EXTENSION, MetadataValue::from_static(name));
        }
    }

    /// Reads the extensions from a response's metadata, and logs a warning if their version is not this process's.
    pub fn decode(metadata: &MetadataMap) -> Self {
        let number = |key| metadata.get(key).and_then(|value| value.to_str().ok()?.parse::<usize>().ok());
        // The initial events are plain CRI messages, which every version understands.
        let initial_events = number(INITIAL_EVENTS);

        let version = number(PROTOCOL_VERSION).unwrap_or(0);
        if version != usize::from(VERSION) {
            if initial_events.is_some() {
                tracing::warn!(
                    "the runtime has protocol version {version}, but this process has version {VERSION}; using plain CRI \
                     until both run the same release of coracle"
                );
            }
            return Self { initial_events, ..Self::default() };
        }

        let has = |name: &str| metadata.get_all(EXTENSION).iter().any(|value| value == name);
        Self { initial_events, probes: has(PROBES), service_env: has(SERVICE_ENV), deferred_files: has(DEFERRED_FILES) }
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

    #[test]
    fn runtime_of_another_version_offers_only_its_initial_events() {
        let mut metadata = MetadataMap::new();
        Extensions { initial_events: Some(2), probes: true, service_env: true, deferred_files: true }
            .encode(&mut metadata);
        let expected = Extensions { initial_events: Some(2), ..Extensions::default() };

        metadata.insert(PROTOCOL_VERSION, (VERSION + 1).into());
        assert_eq!(Extensions::decode(&metadata), expected);
        metadata.remove(PROTOCOL_VERSION);
        assert_eq!(Extensions::decode(&metadata), expected);
    }
}
