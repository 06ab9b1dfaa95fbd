//! The task that owns the cached objects and the table.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    future::pending,
    mem,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use api_client::{Delta, ObjectKey};
use cluster_network::{Problem, ProblemKind};
use component_base::Backoff;
use futures::{
    StreamExt,
    channel::mpsc,
    stream::{self, BoxStream},
};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::ResourceExt;
use nftables::{Table, conntrack};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

use crate::{
    Config, Error, TABLE,
    cluster::Cluster,
    consistent_read::PolicyVersions,
    pod::{Labels, PodInfo},
    pod_index::Source,
    policy_index::VersionedPolicy,
    ruleset::Ruleset,
    watch::watch,
};

/// Maximum number of inputs per commit.
const BATCH_SIZE: usize = 256;
const COMMIT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

const COMMIT_PROBLEM: &str = "network-policy/commit";
const EXTERNAL_NETWORK_PROBLEM: &str = "network-policy/external-network";

#[derive(Debug)]
pub(crate) enum Input {
    Policies(Delta<VersionedPolicy>),
    Namespaces(Delta<Labels>),
    Pods(Source, Delta<PodInfo>),
    Wait(Waiter),
}

/// A new sandbox that waits for its policies.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub namespace: String,
    pub ips: Vec<IpAddr>,
    /// The policies that the watch must have delivered; `None` if no server is reachable.
    pub read: Option<Arc<PolicyVersions>>,
    pub reply: oneshot::Sender<Result<(), Error>>,
}

/// A failed commit that has not been retried successfully.
struct Failure {
    error: Arc<nftables::Error>,
    retry_at: Instant,
}

pub(crate) struct Enforcer {
    config: Config,
    cluster: Cluster,
    has_listed_namespaces: bool,
    listed_sources: HashSet<Source>,
    /// `None` without policies, and until all objects have been listed. A previous agent's table stays in force until then.
    ruleset: Option<Ruleset>,
    is_table_deleted: bool,
    failure: Option<Failure>,
    backoff: Backoff,
    waiters: Vec<Waiter>,
}

impl Enforcer {
    pub fn new(config: Config) -> Self {
        Self {
            config,
            cluster: Cluster::default(),
            has_listed_namespaces: false,
            listed_sources: HashSet::new(),
            ruleset: None,
            is_table_deleted: false,
            failure: None,
            backoff: COMMIT_BACKOFF,
            waiters: Vec::new(),
        }
    }

    pub async fn run(mut self, from_kubelet: mpsc::UnboundedReceiver<Input>) {
        let policies = watch(&self.config.client, |policy| Some(VersionedPolicy::new(policy))).map(Input::Policies);
        let mut inputs = stream::select(policies, from_kubelet).ready_chunks(BATCH_SIZE);
        let mut peers: BoxStream<'static, Vec<Input>> = stream::pending().boxed();
        let mut watches_peers = false;

        loop {
            let batch = tokio::select! {
                Some(batch) = inputs.next() => batch,
                Some(batch) = peers.next() => batch,
                () = self.needs_commit() => Vec::new(),
            };
            batch.into_iter().for_each(|input| self.handle(input));

            let has_policies = self.cluster.policies.has_policies() == Some(true);
            if mem::replace(&mut watches_peers, has_policies) != has_policies {
                peers = if has_policies { self.watch_peers() } else { stream::pending().boxed() };
            }
            self.sync().await;
        }
    }

    fn watch_peers(&self) -> BoxStream<'static, Vec<Input>> {
        let client = &self.config.client;
        let node_name = self.config.node_name.clone();
        let namespaces = watch(client, |namespace: &Namespace| Some(namespace.labels().clone()));
        let pods = watch(client, move |pod: &Pod| PodInfo::from_status(pod, &node_name));
        let node_name = self.config.node_name.clone();
        let nodes = self.config.nodes.subscribe(move |node| PodInfo::ingress_proxy(&node, &node_name)).into_stream();

        let watches = [
            namespaces.map(Input::Namespaces).boxed(),
            pods.map(|delta| Input::Pods(Source::Pods, delta)).boxed(),
            nodes.map(|delta| Input::Pods(Source::Nodes, delta)).boxed(),
        ];
        stream::select_all(watches).ready_chunks(BATCH_SIZE).boxed()
    }

    /// Resolves when a failed commit is due to be retried, or another program has changed the table.
    async fn needs_commit(&mut self) {
        match (&self.failure, &mut self.ruleset) {
            (Some(failure), _) => sleep_until(failure.retry_at).await,
            (None, Some(ruleset)) => ruleset.table.drifted().await,
            (None, None) => pending().await,
        }
    }

    /// Applies an input to the cached objects and the desired table.
    pub fn handle(&mut self, input: Input) {
        match input {
            Input::Policies(delta) => {
                let changed = self.cluster.policies.update(delta);
                if let Some(ruleset) = &mut self.ruleset {
                    changed.iter().for_each(|policy| ruleset.on_policy_changed(&self.cluster, policy));
                }
            }
            Input::Namespaces(delta) => {
                self.has_listed_namespaces |= matches!(delta, Delta::Replace(_));
                let known = || self.cluster.namespaces.keys().map(|name| ObjectKey::new("", name)).collect();
                for (key, labels) in delta.into_changes(known) {
                    self.set_namespace(key.name, labels);
                }
            }
            Input::Pods(source, delta) => {
                if matches!(delta, Delta::Replace(_)) {
                    self.listed_sources.insert(source);
                }
                for (key, pod) in delta.into_changes(|| self.cluster.pods.keys(source)) {
                    self.set_pod(source, key, pod);
                }
            }
            Input::Wait(waiter) => self.waiters.push(waiter),
        }
    }

    fn set_namespace(&mut self, name: String, labels: Option<Labels>) {
        if self.cluster.namespaces.get(&name) == labels.as_ref() {
            return;
        }

        match labels {
            Some(labels) => self.cluster.namespaces.insert(name.clone(), labels),
            None => self.cluster.namespaces.remove(&name),
        };
        if let Some(ruleset) = &mut self.ruleset {
            ruleset.on_namespace_changed(&self.cluster, &name);
        }
    }

    fn set_pod(&mut self, source: Source, key: ObjectKey, pod: Option<PodInfo>) {
        let changes = self.cluster.pods.set(source, key, pod);
        let Some(ruleset) = &mut self.ruleset else { return };
        for change in changes {
            ruleset.on_owner_changed(&self.cluster, change.ip, change.old.as_deref(), change.new.as_deref());
        }
    }

    /// Brings the kernel up to date, and releases the Pods whose policies are then in force.
    pub async fn sync(&mut self) {
        self.waiters.retain(|waiter| !waiter.reply.is_closed());
        let Some(has_policies) = self.cluster.policies.has_policies() else { return };
        self.publish(has_policies);

        if !has_policies {
            self.discard_peers();
        } else if self.ruleset.is_none() {
            if !self.has_listed_namespaces || !self.listed_sources.is_superset(&[Source::Pods, Source::Nodes].into()) {
                // The deletion of the table, if it failed, is obsolete.
                return self.record_outcome(Ok(()));
            }
            self.ruleset = Some(Ruleset::new(&self.cluster, self.config.dns_ip));
            self.is_table_deleted = false;
        }

        if self.failure.as_ref().is_none_or(|failure| failure.retry_at <= Instant::now()) {
            let outcome = self.commit().await;
            self.record_outcome(outcome);
        }
        self.release_waiters().await;
    }

    fn publish(&self, has_policies: bool) {
        self.config.has_policies.send_if_modified(|old| mem::replace(old, has_policies) != has_policies);

        if has_policies && self.config.has_external_network {
            let message = "a CNI plugin or an external runtime sets up Pod networks, so NetworkPolicy applies only to \
                           traffic that it routes through the host; use the built-in network, or a plugin that enforces \
                           NetworkPolicy itself";
            self.config
                .problems
                .set(EXTERNAL_NETWORK_PROBLEM, problem("NetworkPolicyNotGuaranteed", message.to_owned()));
        } else {
            self.config.problems.clear(EXTERNAL_NETWORK_PROBLEM);
        }
    }

    /// Drops the objects of the watches that run only while there are policies.
    fn discard_peers(&mut self) {
        self.ruleset = None;
        self.cluster.namespaces = HashMap::new();
        self.has_listed_namespaces = false;
        for source in mem::take(&mut self.listed_sources) {
            self.cluster.pods.keys(source).into_iter().for_each(|key| self.set_pod(source, key, None));
        }
    }

    async fn commit(&mut self) -> Result<(), nftables::Error> {
        if let Some(ruleset) = &mut self.ruleset {
            ruleset.table.commit().await?;
        } else if !self.is_table_deleted {
            Table::new(TABLE).delete().await?;
            self.is_table_deleted = true;
        }
        Ok(())
    }

    fn record_outcome(&mut self, outcome: Result<(), nftables::Error>) {
        let Err(error) = outcome else {
            self.failure = None;
            self.backoff.reset();
            self.config.problems.clear(COMMIT_PROBLEM);
            return;
        };

        let delay = self.backoff.next_delay();
        tracing::error!(%error, ?delay, "failed to apply network policies; retrying");
        let message = format!("failed to apply network policies: {error}");
        self.config.problems.set(COMMIT_PROBLEM, problem("NetworkPolicyNotApplied", message));
        self.failure = Some(Failure { error: Arc::new(error), retry_at: Instant::now() + delay });
    }

    async fn release_waiters(&mut self) {
        let has_caught_up = |waiter: &mut Waiter| {
            waiter.read.as_ref().is_none_or(|read| self.cluster.policies.has_caught_up(&waiter.namespace, read))
        };
        let waiters: Vec<Waiter> = self.waiters.extract_if(.., has_caught_up).collect();

        let outcome = match (&self.ruleset, &self.failure) {
            (None, _) => Ok(()),
            (Some(_), Some(failure)) => Err(Error::Commit(failure.error.clone())),
            (Some(ruleset), None) => {
                let ips = waiters.iter().flat_map(|waiter| waiter.ips.iter().copied());
                delete_flows(ips.filter(|ip| ruleset.is_isolated(*ip)).collect()).await
            }
        };
        for waiter in waiters {
            // The Pod may have been deleted in the meantime.
            let _ = waiter.reply.send(outcome.clone());
        }
    }
}

/// Established flows bypass the policies, so a client that kept sending to the previous Pod with one of these IPs would reach
/// the new one. The built-in runtime deletes them when it releases an IP, but not after a crash, and CNI plugins never do.
async fn delete_flows(ips: BTreeSet<IpAddr>) -> Result<(), Error> {
    if ips.is_empty() {
        return Ok(());
    }

    let deleted = tokio::task::spawn_blocking(move || conntrack::delete_flows_of_ips(&ips)).await;
    deleted.map_err(|_| Error::Stopped)?.map(drop).map_err(|error| Error::Conntrack(Arc::new(error)))
}

fn problem(reason: &'static str, message: String) -> Problem {
    Problem { kind: ProblemKind::NetworkDegraded, reason, message, object: None }
}
