//! Coordinates a rotation across all servers.
//!
//! Any server can coordinate. It reads every member's keyring, derives the next version from the newest, and installs
//! that in the order of member IDs. A server accepts only a higher version, so the first member decides between
//! concurrent rotations. An interrupted rotation leaves two consecutive versions, which trust each other's keys, and
//! the next attempt completes it.

use std::{collections::BTreeSet, sync::Arc};

use apimachinery::meta::CERTIFICATE_GENERATION;
use auth::{
    PkiError,
    keyring::{KeyName, Keyring},
    tokens,
};
use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Node, Secret};
use kube::{Api, Client, ResourceExt, api::ListParams};
use raft::{Connect, Member, RaftStore};
use serde::{Deserialize, Serialize};
use storage::{Store, StoreError};

use crate::{
    Pki,
    exchange::{ExchangeError, ServerState},
};

/// A kubelet replaces every token within a day, whatever its lifetime.
const TOKEN_OVERLAP: SignedDuration = SignedDuration::from_hours(25);
/// The number of objects that an error names.
const NAMES_MAX: usize = 10;

/// The body of a rotation request. With no field set, it renews the leaf certificates.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct RotateRequest {
    /// Selects the CAs.
    pub ca: bool,
    /// Selects the service account key.
    pub service_account_key: bool,
    /// Retires the old keys of the selected rotations or, without a selection, of all that are in progress.
    pub finish: bool,
    /// Retires them even if they may still be in use.
    pub force: bool,
}

/// The reason that a rotation was rejected or interrupted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RotationError {
    #[error("failed to update server {server:?}: {source}; repeat the command once all servers are available")]
    Server { server: String, source: ExchangeError },
    #[error("a rotation of the {} key is in progress; finish it with `coracle certificate rotate --finish`", .0.as_str())]
    InProgress(KeyName),
    #[error("no such rotation is in progress")]
    NotStarted,
    #[error("failed to finish the rotation: {}; --force retires the old keys anyway", .0.join("; "))]
    InUse(Vec<String>),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to check whether the old keys are in use: {0}")]
    Api(#[from] Box<kube::Error>),
}

/// This server's part in rotations, as their coordinator or as a peer.
pub struct Rotation {
    pub(crate) pki: Arc<Pki>,
    pub(crate) store: RaftStore,
    pub(crate) peers: Arc<dyn Connect>,
}

impl Rotation {
    /// `peers` must open connections that the other server passes to [`Self::serve_peer`].
    pub fn new(pki: Arc<Pki>, store: RaftStore, peers: Arc<dyn Connect>) -> Arc<Self> {
        Arc::new(Self { pki, store, peers })
    }

    /// Adopts a newer keyring from any peer, as after a restore from a backup or a join during a rotation. Returns whether
    /// any peer has responded.
    pub fn catch_up(self: Arc<Self>) -> BoxFuture<'static, bool> {
        self.adopt_newest().boxed()
    }

    async fn adopt_newest(self: Arc<Self>) -> bool {
        let members = self.store.members();
        let (own, peers): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| member.id == self.store.id());
        let states = self.states(&peers).await.into_iter().flatten();
        let Some(newest) = states.map(|state| state.keyring).max_by_key(Keyring::version) else { return false };

        if newest.version() > self.pki.keyring().version()
            && let Some(own) = own.first()
            && let Err(error) = self.exchange(own, Some(&newest)).await
        {
            tracing::error!(%error, "failed to install the cluster's current keys");
        }
        true
    }

    pub(crate) async fn states(&self, members: &[Member]) -> Vec<Result<ServerState, ExchangeError>> {
        let exchanges: Vec<_> = members.iter().map(|member| self.exchange(member, None)).collect();
        join_all(exchanges).await
    }

    pub(crate) async fn run(&self, request: &RotateRequest, client: &Client) -> Result<(), RotationError> {
        let (current, was_interrupted) = self.converge().await?;
        let selects_all = request.finish && !request.ca && !request.service_account_key;
        let cas = KeyName::CAS.into_iter().filter(|_| request.ca || selects_all);
        let selected = cas.chain((request.service_account_key || selects_all).then_some(KeyName::ServiceAccount));
        let (started, idle): (Vec<_>, Vec<_>) = selected.partition(|name| current.slot(*name).retiring.is_some());

        match (request.finish, started.first()) {
            // Retiring a key invalidates everything that it has signed.
            (true, Some(_)) => {
                let users = if request.force { Vec::new() } else { self.users(&current, &started, client).await? };
                if users.is_empty() {
                    self.distribute(&current.retire(&started)).await
                } else {
                    Err(RotationError::InUse(users))
                }
            }
            // The request repeats an interrupted one, which `converge` has completed.
            (true, None) if was_interrupted => Ok(()),
            (true, None) => Err(RotationError::NotStarted),
            // Likewise for the start of a rotation.
            (false, Some(_)) if was_interrupted && idle.is_empty() => Ok(()),
            // There is room for only one retiring key.
            (false, Some(name)) => Err(RotationError::InProgress(*name)),
            (false, None) if idle.is_empty() => self.distribute(&current.renew_leaves()).await,
            // Every server must trust the new keys before any server signs with them.
            (false, None) => {
                let staged = current.stage(&idle, self.pki.clock.now())?;
                self.distribute(&staged).await?;
                self.distribute(&staged.activate(&idle, self.pki.clock.now())).await
            }
        }
    }

    /// Installs the newest keyring on all servers, and returns it and whether any server lacked it.
    async fn converge(&self) -> Result<(Keyring, bool), RotationError> {
        let members = self.members().await?;
        let mut keyrings = Vec::new();
        for (member, state) in members.iter().zip(self.states(&members).await) {
            keyrings.push(state.map_err(|error| server_error(member, error))?.keyring);
        }

        let own = self.pki.keyring();
        let newest = keyrings.iter().max_by_key(|keyring| keyring.version()).unwrap_or(&own).clone();
        let differs = keyrings.iter().any(|keyring| *keyring != newest);
        if differs {
            self.distribute(&newest).await?;
        }
        Ok((newest, differs))
    }

    /// Installs `keyring` on every member, including those that join meanwhile.
    async fn distribute(&self, keyring: &Keyring) -> Result<(), RotationError> {
        let mut updated = BTreeSet::new();
        while let Some(member) = self.members().await?.into_iter().find(|member| !updated.contains(&member.id)) {
            self.exchange(&member, Some(keyring)).await.map_err(|error| server_error(&member, error))?;
            updated.insert(member.id);
        }
        Ok(())
    }

    /// Returns the members by ID, after a read barrier.
    async fn members(&self) -> Result<Vec<Member>, StoreError> {
        self.store.current_revision().await?;
        let mut members = self.store.members();
        members.sort_by_key(|member| member.id);
        Ok(members)
    }

    /// Describes everything that may still depend on the retiring keys of `names`.
    async fn users(&self, keyring: &Keyring, names: &[KeyName], client: &Client) -> Result<Vec<String>, RotationError> {
        let mut users = Vec::new();
        if names.contains(&KeyName::Cluster) {
            users.extend(describe("nodes have not renewed their certificates", &pending_nodes(keyring, client).await?));
        }

        let slot = keyring.slot(KeyName::ServiceAccount);
        if let Some(retiring) = slot.retiring.as_ref().filter(|_| names.contains(&KeyName::ServiceAccount)) {
            let refreshed = slot.rotated_at.and_then(|at| at.checked_add(TOKEN_OVERLAP).ok());
            let refreshed = refreshed.filter(|refreshed| *refreshed > self.pki.clock.now());
            users.extend(refreshed.map(|at| format!("Pods may have old tokens until {at:.0}")));

            let secrets = token_secrets(&tokens::key_id(&retiring.private_key)?, client).await?;
            users.extend(describe("Secrets have old tokens", &secrets));
        }
        Ok(users)
    }
}

fn server_error(member: &Member, source: ExchangeError) -> RotationError {
    RotationError::Server { server: member.server.name.clone(), source }
}

fn describe(problem: &str, names: &[String]) -> Option<String> {
    let more = if names.len() > NAMES_MAX { format!(" and {} more", names.len() - NAMES_MAX) } else { String::new() };
    (!names.is_empty()).then(|| format!("{problem} ({}{more})", names[..names.len().min(NAMES_MAX)].join(", ")))
}

/// Returns the nodes whose certificates predate the keyring's generation.
pub(crate) async fn pending_nodes(keyring: &Keyring, client: &Client) -> Result<Vec<String>, Box<kube::Error>> {
    let nodes = Api::<Node>::all(client.clone()).list(&ListParams::default()).await?;
    let generation = |node: &Node| node.annotations().get(CERTIFICATE_GENERATION)?.parse::<u64>().ok();
    Ok(nodes.iter().filter(|node| generation(node).unwrap_or(0) < keyring.generation()).map(Node::name_any).collect())
}

/// Returns the long-lived token Secrets that the key `key_id` signed. Nothing refreshes those.
async fn token_secrets(key_id: &str, client: &Client) -> Result<Vec<String>, Box<kube::Error>> {
    let selector = ListParams::default().fields("type=kubernetes.io/service-account-token");
    let secrets = Api::<Secret>::all(client.clone()).list(&selector).await?;
    let signer = |secret: &Secret| tokens::signer_id(str::from_utf8(&secret.data.as_ref()?.get("token")?.0).ok()?);

    let old = secrets.iter().filter(|secret| signer(secret).as_deref() == Some(key_id));
    Ok(old.map(|secret| format!("{}/{}", secret.namespace().unwrap_or_default(), secret.name_any())).collect())
}
