//! Ensures that only one host runs as a Node, although clones share its name and even its certificates.
//!
//! The Node has an annotation that names its agent ([`plan`]) and that agent's [`host`]. Every change of it is conditional on
//! the Node's resource version.
//!
//! - An agent that finds the claim of its own host has restarted, and goes on at once.
//! - An agent that finds another host's claim reads the Node's Lease. A renewal rejects it. Without one, it replaces the
//!   claim. It writes nothing before that, and the other host's release does not matter.
//! - A running agent that loses its claim to another host does the same. If it loses it to a host that looks like its own,
//!   that is a clone, and it takes the claim back.
//!
//! An agent that reaches no server starts from its offline cache, and its requests wait at the [`gate`]. So does an agent whose
//! servers are too old.

mod gate;
mod host;
mod plan;

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use api_client::node_liveness::{NameInUse, wait_for_heartbeat};
use component_base::{Backoff, Entropy};
use component_helpers::version_skew;
use fs_utils::{data_dir, state_files};
use futures::StreamExt;
use http::StatusCode;
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
    runtime::watcher,
};
use serde_json::json;
use tokio::{sync::watch, time::sleep};

pub use gate::Gate;
use gate::Phase;
pub use host::HostId;
use plan::{ANNOTATION, Candidate, Claim, Step};

use crate::{Identity, LocalServer};

const INSTANCE_LENGTH: usize = 16;
const ACQUIRE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);
const OLD_SERVER_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Acquires the claim on a Node, and defends it.
pub struct Claimant {
    client: Client,
    node_name: String,
    data_dir: PathBuf,
    candidate: Candidate,
    local_server: Option<LocalServer>,
    phase: watch::Sender<Phase>,
}

/// Whether `data_dir` was last used on another host, or is a copy of the directory that was.
pub fn is_copy(data_dir: &Path) -> bool {
    recorded_host(data_dir).is_some_and(|host| !host.is_same_host(&HostId::read(data_dir)))
}

fn recorded_host(data_dir: &Path) -> Option<HostId> {
    state_files::read_json(&Identity::host_file(data_dir)).ok()?
}

impl Claimant {
    /// `client` must bypass the offline cache.
    pub fn new(
        client: Client,
        node_name: &str,
        node_ip: Option<IpAddr>,
        data_dir: &Path,
        local_server: Option<LocalServer>,
        entropy: &dyn Entropy,
    ) -> Self {
        let claim = Claim {
            host: HostId::read(data_dir),
            instance: entropy.suffix(INSTANCE_LENGTH),
            in_server: local_server.is_some(),
            rejects: None,
        };
        let candidate = Candidate {
            claim,
            node_ip,
            has_run: data_dir.join(data_dir::KUBELET).exists(),
            was_rejected: Identity::was_rejected(data_dir, node_name),
            has_held: false,
        };
        Self {
            client,
            node_name: node_name.to_owned(),
            data_dir: data_dir.to_owned(),
            candidate,
            local_server,
            phase: watch::Sender::new(Phase::Offline),
        }
    }

    pub fn gate(&self) -> Gate {
        Gate(self.phase.subscribe())
    }

    /// Whether the node may start before a server has admitted it.
    pub fn may_start_offline(&self) -> bool {
        !self.candidate.was_rejected
    }

    /// The annotations with which the kubelet must create the Node.
    pub fn annotations(&self) -> BTreeMap<String, String> {
        [(ANNOTATION.to_owned(), self.candidate.claim.encode())].into()
    }

    /// Returns once this host is rejected.
    pub async fn run(mut self) {
        let selector = watcher::Config::default().fields(&format!("metadata.name={}", self.node_name));
        let mut events = api_client::watcher(self.nodes(), selector).boxed();
        loop {
            if let Err(error) = self.acquire().await {
                state_files::warn_if_failed(Identity::set_rejected(&self.data_dir, Some(&self.node_name)));
                self.phase.send_replace(Phase::Rejected(error));
                return;
            }

            // An event may be older than this agent's claim, so it only triggers a new read.
            while let Some(event) = events.next().await {
                match event {
                    Ok(watcher::Event::Apply(node) | watcher::Event::InitApply(node)) => {
                        if Claim::of(&node).is_none_or(|claim| claim.instance != self.candidate.claim.instance) {
                            break;
                        }
                        self.candidate.has_held = true;
                    }
                    Ok(_) => {}
                    Err(error) => {
                        tracing::debug!(%error, "failed to watch the Node; retrying");
                        sleep(WATCH_RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    async fn acquire(&mut self) -> Result<(), NameInUse> {
        let mut backoff = ACQUIRE_BACKOFF;
        loop {
            match self.try_acquire().await {
                Ok(outcome) => return outcome,
                Err(error) => tracing::debug!(%error, "failed to claim the Node; retrying"),
            }
            backoff.wait().await;
        }
    }

    async fn try_acquire(&mut self) -> Result<Result<(), NameInUse>, kube::Error> {
        // The claim of a host that has missed its heartbeat. The inner `None` is a Node without a claim.
        let mut expired: Option<Option<Claim>> = None;
        loop {
            let node = self.nodes().get_opt(&self.node_name).await?;
            // After the read, because an old server that its peers reject serves its version but no Node.
            let is_offline = *self.phase.borrow() == Phase::Offline;
            if is_offline && let Err(error) = version_skew::check("the API server", &self.server_version().await?) {
                tracing::error!("{error}; this node stays offline until then");
                sleep(OLD_SERVER_RETRY_DELAY).await;
                continue;
            }

            let Some(node) = node else {
                // The kubelet creates the Node with the claim.
                self.admit();
                return Ok(Ok(()));
            };

            let current = Claim::of(&node);
            let is_only_server = self.local_server.as_ref().is_some_and(|local| local().is_some());
            let mut claim = self.candidate.claim.clone();
            match self.candidate.next_step(&node, is_only_server) {
                Step::Keep => break,
                Step::Resume => {
                    self.admit();
                    claim.rejects = current.filter(|_| self.candidate.has_held).map(|other| other.instance);
                }
                Step::Observe if expired.as_ref() != Some(&current) => {
                    self.phase.send_replace(Phase::Contested);
                    tracing::warn!(node = self.node_name, "the Node belongs to another host; checking if it is down");
                    if wait_for_heartbeat(self.client.clone(), &self.node_name).await? {
                        return Ok(Err(NameInUse::of(&node)));
                    }
                    expired = Some(current);
                    continue;
                }
                Step::Observe | Step::Replace => {
                    self.phase.send_replace(Phase::Contested);
                    tracing::warn!(node = self.node_name, "the Node's host is down; replacing it");
                }
            }

            match self.write(&node, &claim).await {
                Ok(()) => break,
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                Err(error) => return Err(error),
            }
        }

        self.candidate.has_held = true;
        self.admit();
        Ok(Ok(()))
    }

    /// The version is empty if the cluster's authorizers hide it.
    async fn server_version(&self) -> Result<String, kube::Error> {
        match self.client.apiserver_version().await {
            Err(kube::Error::Api(status)) if status.code == StatusCode::FORBIDDEN.as_u16() => Ok(String::new()),
            info => Ok(info?.git_version),
        }
    }

    async fn write(&self, node: &Node, claim: &Claim) -> Result<(), kube::Error> {
        let version = &node.metadata.resource_version;
        let patch = json!({"metadata": {"resourceVersion": version, "annotations": {ANNOTATION: claim.encode()}}});
        self.nodes().patch(&self.node_name, &PatchParams::default(), &Patch::Merge(&patch)).await.map(drop)
    }

    fn admit(&mut self) {
        if *self.phase.borrow() == Phase::Admitted {
            return;
        }

        if std::mem::take(&mut self.candidate.was_rejected) {
            state_files::warn_if_failed(Identity::set_rejected(&self.data_dir, None));
        }
        self.phase.send_replace(Phase::Admitted);

        let host = &self.candidate.claim.host;
        if recorded_host(&self.data_dir).as_ref() != Some(host) {
            state_files::warn_if_failed(state_files::write_json(&Identity::host_file(&self.data_dir), host));
        }
    }

    fn nodes(&self) -> Api<Node> {
        Api::all(self.client.clone())
    }
}

#[cfg(test)]
mod tests;
