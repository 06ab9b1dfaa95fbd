//! The API objects of a rollout. Each value is JSON, and has one writer.
//!
//! | Location | Value | Writer |
//! |---|---|---|
//! | Key `spec` of the ConfigMap `kube-system/coracle-upgrade` | [`Spec`] | `coracle upgrade` |
//! | Key `status` | [`Status`] | The controller |
//! | Key `server.ID` | [`Report`] | That server |
//! | The Node's annotation `coracle.dev/upgrade` | [`Report`] | That agent |
//!
//! Two releases read and write these during every upgrade. New fields must be optional, and new variants are not possible.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
};

use api_client::Reflector;
use fleet::Window;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams},
    runtime::watcher,
};
use semver::Version;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::Release;

/// A Node with this label, or with a running Pod that has it, is not upgraded.
pub const HOLD_LABEL: &str = "coracle.dev/hold-upgrade";

const NAMESPACE: &str = "kube-system";
const NAME: &str = "coracle-upgrade";
const SPEC_KEY: &str = "spec";
const STATUS_KEY: &str = "status";
const SERVER_KEY_PREFIX: &str = "server.";
const REPORT_ANNOTATION: &str = "coracle.dev/upgrade";

/// A process that is upgraded as a whole.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HostId {
    /// `coracle server` or `coracle up`, by member ID.
    Server(u64),
    /// `coracle agent`, by the name of its Node.
    Agent(String),
}

/// The upgrade that the administrator has requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    /// Differs for every request, so that a host tries the same release again after a failure.
    pub id: String,
    /// The packages, which are in the cluster's registry.
    pub release: Release,
    /// The number of agents that upgrade at once.
    pub batch_size: NonZeroUsize,
    /// The time in which a trial must pass.
    pub timeout_seconds: u64,
    /// The time for which a host must stay healthy to pass its trial.
    pub min_ready_seconds: u64,
    /// Without one, hosts upgrade at any time.
    pub window: Option<Window>,
    /// Whether hosts with a newer version change too.
    pub allow_downgrade: bool,
}

/// The controller's decision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The ID of the [`Spec`] that this applies to.
    pub id: String,
    /// The summary.
    pub phase: Phase,
    /// The reason for the phase.
    pub message: String,
    /// The hosts that may upgrade now.
    pub turn: BTreeSet<HostId>,
}

/// The state of a whole rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Some hosts are upgrading.
    Progressing,
    /// No host can upgrade before a server is healthy or released, or the window opens.
    Waiting,
    /// Only agents that are offline or held remain.
    Pending,
    /// No host remains. This is final, so a host that joins later keeps its version.
    Complete,
    /// A host has failed to upgrade. This is final.
    Failed,
}

/// A host's description of itself. Only hosts with remote upgrades enabled have one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The running version.
    pub version: Version,
    /// The Debian name of the architecture.
    pub architecture: String,
    /// The trusted public keys, in PEM.
    pub keys: String,
    /// The Node that runs in the same process.
    pub node: Option<String>,
    /// The host's part in the latest rollout that it has started.
    pub progress: Option<Progress>,
}

/// A host's part in one rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The ID of the [`Spec`].
    pub id: String,
    /// The result so far.
    pub outcome: Outcome,
}

/// The result of a host's upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The host is restarting, or in its trial.
    Upgrading,
    /// The host runs the new binary.
    Upgraded,
    /// The host runs its previous binary, for this reason.
    Failed(String),
}

/// The content of the ConfigMap. A malformed value counts as absent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rollout {
    /// `None` if no upgrade has been requested.
    pub spec: Option<Spec>,
    /// `None` until the controller has seen `spec`.
    pub status: Option<Status>,
    pub(crate) servers: BTreeMap<u64, Report>,
    resource_version: Option<String>,
}

impl Rollout {
    /// Requests an upgrade in place of any other. Without a `spec`, cancels it. Trials that have begun continue in both cases.
    pub async fn request(client: &Client, spec: Option<&Spec>) -> kube::Result<()> {
        apply(client, SPEC_KEY, spec.map(encode)).await
    }

    /// Returns the spec unless the rollout has ended.
    pub fn active_spec(&self) -> Option<&Spec> {
        let has_ended =
            self.status.as_ref().is_some_and(|status| matches!(status.phase, Phase::Complete | Phase::Failed));
        self.spec.as_ref().filter(|_| !has_ended)
    }

    /// Returns the spec if `host` may upgrade now.
    pub(crate) fn turn_of(&self, host: &HostId) -> Option<&Spec> {
        self.spec.as_ref().filter(|_| self.status.as_ref().is_some_and(|status| status.turn.contains(host)))
    }

    /// Reads the latest version, which a watch may not have delivered yet.
    pub async fn get(client: &Client) -> kube::Result<Self> {
        Ok(config_maps(client).get_opt(NAME).await?.as_ref().map(Self::from).unwrap_or_default())
    }

    pub(crate) fn watch(client: &Client) -> Reflector<Self> {
        Reflector::new(config_maps(client), named(NAME), |map| Some(Self::from(&*map)))
    }

    /// Fails with a conflict if the ConfigMap has changed. A server that reports an upgrade therefore either sees that it has
    /// lost its turn, or keeps the next server from getting one.
    pub(crate) async fn write_status(&self, client: &Client, status: &Status) -> kube::Result<()> {
        let patch =
            json!({"metadata": {"resourceVersion": self.resource_version}, "data": {STATUS_KEY: encode(status)}});
        config_maps(client).patch(NAME, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }
}

impl From<&ConfigMap> for Rollout {
    fn from(map: &ConfigMap) -> Self {
        let data = map.data.iter().flatten();
        let value = |key| map.data.as_ref()?.get(key);
        let server = |(key, value): (&String, &String)| {
            Some((key.strip_prefix(SERVER_KEY_PREFIX)?.parse().ok()?, decode(value)?))
        };

        let spec: Option<Spec> = value(SPEC_KEY).and_then(|text| decode(text));
        let status: Option<Status> = value(STATUS_KEY).and_then(|text| decode(text));
        Self {
            status: status.filter(|status| spec.as_ref().is_some_and(|spec| spec.id == status.id)),
            spec,
            servers: data.filter_map(server).collect(),
            resource_version: map.resource_version(),
        }
    }
}

impl Report {
    pub(crate) fn of(node: &Node) -> Option<Self> {
        decode(node.annotations().get(REPORT_ANNOTATION)?)
    }

    /// Publishes or removes the report of `host`.
    pub(crate) async fn write(client: &Client, host: &HostId, report: Option<&Self>) -> kube::Result<()> {
        let value = report.map(encode);
        match host {
            HostId::Server(id) => apply(client, &format!("{SERVER_KEY_PREFIX}{id}"), value).await,
            HostId::Agent(name) => {
                let patch = Patch::Merge(json!({"metadata": {"annotations": {REPORT_ANNOTATION: value}}}));
                Api::<Node>::all(client.clone()).patch(name, &PatchParams::default(), &patch).await.map(drop)
            }
        }
    }
}

/// Selects one object.
pub(crate) fn named(name: &str) -> watcher::Config {
    watcher::Config::default().fields(&format!("metadata.name={name}"))
}

/// Sets or removes one key, and creates the ConfigMap if necessary. Each key has its own field manager.
async fn apply(client: &Client, key: &str, value: Option<String>) -> kube::Result<()> {
    let data = Value::from_iter(value.map(|value| (key, value)));
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": data});
    let parameters = PatchParams::apply(&format!("{NAME}-{key}")).force();
    config_maps(client).patch(NAME, &parameters, &Patch::Apply(map)).await.map(drop)
}

fn config_maps(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), NAMESPACE)
}

fn encode(value: &impl Serialize) -> String {
    json!(value).to_string()
}

fn decode<T: DeserializeOwned>(text: &str) -> Option<T> {
    serde_json::from_str(text).ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const SAMPLE: &str = include_str!("../testdata/rollout-1.json");

    pub(crate) fn sample() -> Rollout {
        Rollout::from(&serde_json::from_str::<ConfigMap>(SAMPLE).expect("valid ConfigMap"))
    }

    #[test]
    fn sample_of_the_first_format_is_read() {
        let rollout = sample();

        let spec = rollout.turn_of(&HostId::Server(2)).expect("it is this server's turn");
        assert_eq!(spec.release.package_for("arm64").map(|package| package.version), Some(Version::new(1, 1, 0)));
        assert_eq!(rollout.turn_of(&HostId::Server(1)), None);
        assert_eq!(rollout.servers[&1].progress, Some(Progress { id: spec.id.clone(), outcome: Outcome::Upgraded }));
    }

    #[test]
    fn status_of_an_earlier_spec_gives_no_turn() {
        let replaced = SAMPLE.replacen("r1", "r2", 1);
        let rollout = Rollout::from(&serde_json::from_str::<ConfigMap>(&replaced).expect("valid ConfigMap"));

        assert!(rollout.active_spec().is_some());
        assert_eq!(rollout.turn_of(&HostId::Server(2)), None);
    }
}
