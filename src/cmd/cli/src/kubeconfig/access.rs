//! Grants and revokes the access of `coracle kubeconfig --user`.
//!
//! A grant is a ServiceAccount with its bindings. Unlike a client certificate, its tokens can be revoked, by deleting
//! it. Each scope of a user has its own ServiceAccount, so a later grant never widens an earlier kubeconfig. They are
//! kept outside the granted namespace, whose Pods could mount their tokens.

use std::fmt::Debug;

use api_client::RequestError;
use cli_base::CliError;
use jiff::SignedDuration;
use k8s_openapi::api::{
    authentication::v1::TokenRequest,
    core::v1::{Namespace, ServiceAccount},
    rbac::v1::{ClusterRole, ClusterRoleBinding, RoleBinding, Subject},
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::pod_security;
use crate::HostError;

const ACCOUNTS_NAMESPACE: &str = "coracle-users";
/// The label of a grant's objects, with the user's name.
const USER_LABEL: &str = "coracle.dev/user";
/// The label of a grant's objects, with the namespace if the grant is for one.
const NAMESPACE_LABEL: &str = "coracle.dev/namespace";
const MANAGER: &str = "coracle-kubeconfig";
const NAMESPACED_ROLE: &str = "coracle:developer";
const CLUSTER_ROLE: &str = "coracle:developer-cluster";

/// The reason that access was not granted or revoked.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The namespace's Secrets or ServiceAccounts give control of the cluster.
    #[error("access to namespace {0} is access to the whole cluster; use --all-namespaces")]
    SystemNamespace(String),
    /// No server has an address other than loopback.
    #[error(
        "the API server listens only on loopback; set `listen: IP:6443` in /etc/coracle/config.yaml and restart it, or \
         pass the address of a tunnel with --server"
    )]
    Loopback,
    /// Pod Security admission would reject the replacements of running Pods.
    #[error(
        "failed to restrict namespace {namespace}: {warnings}; use another namespace, or let the user control the \
         nodes with `kubectl label namespace {namespace} {label}=privileged`",
        label = pod_security::ENFORCE_LABEL
    )]
    PrivilegedPods { namespace: String, warnings: String },
    /// The user's Pods could use a ServiceAccount that has more access than the grant.
    #[error(
        "the user's Pods could use the ServiceAccounts of namespace {namespace}, and gain the access of {binding}; use \
         another namespace, or --all-namespaces"
    )]
    PrivilegedAccount { namespace: String, binding: String },
    /// There is nothing to revoke.
    #[error("user {0} has no such access; see `kubectl get serviceaccounts -n {ACCOUNTS_NAMESPACE}`")]
    NotGranted(String),
}

/// The access of a user to one namespace, or to all.
pub struct Grant<'a> {
    pub user: &'a str,
    pub namespace: Option<&'a str>,
}

impl Grant<'_> {
    /// The name of the ServiceAccount. Neither part contains a dot.
    pub fn name(&self) -> String {
        self.namespace.map_or_else(|| self.user.to_owned(), |namespace| format!("{}.{namespace}", self.user))
    }

    /// Creates or updates the objects of the grant.
    pub async fn apply(&self, client: &Client) -> Result<(), HostError> {
        let binding = format!("coracle:user:{}", self.name());
        let bind = |role: &str| {
            json!({
                "metadata": {"labels": self.labels()},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
                "subjects": [{"kind": "ServiceAccount", "namespace": ACCOUNTS_NAMESPACE, "name": self.name()}],
            })
        };

        if let Some(namespace) = self.namespace {
            if ["kube-", "coracle-"].iter().any(|prefix| namespace.starts_with(prefix)) {
                return Err(AccessError::SystemNamespace(namespace.to_owned()).into());
            }
            if let Some(binding) = wider_binding(client, namespace).await? {
                return Err(AccessError::PrivilegedAccount { namespace: namespace.to_owned(), binding }.into());
            }
            pod_security::restrict(client, namespace).await?;

            let roles = Api::<ClusterRole>::all(client.clone());
            apply(&roles, NAMESPACED_ROLE, json!({"rules": namespaced_rules()})).await?;
            apply(&roles, CLUSTER_ROLE, json!({"rules": cluster_rules()})).await?;
            apply(&Api::<RoleBinding>::namespaced(client.clone(), namespace), &binding, bind(NAMESPACED_ROLE)).await?;
        }
        let role = if self.namespace.is_some() { CLUSTER_ROLE } else { "cluster-admin" };
        apply(&Api::<ClusterRoleBinding>::all(client.clone()), &binding, bind(role)).await?;

        apply(&Api::<Namespace>::all(client.clone()), ACCOUNTS_NAMESPACE, json!({})).await?;
        Ok(apply(&accounts(client), &self.name(), json!({"metadata": {"labels": self.labels()}})).await?)
    }

    /// Issues a token, and returns it with its expiry time.
    pub async fn token(&self, client: &Client, ttl: SignedDuration) -> Result<(String, String), CliError> {
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {"audiences": [], "expirationSeconds": ttl.as_secs()},
        });
        let request: TokenRequest = serde_json::from_value(request).map_err(kube::Error::SerdeError)?;
        let response = accounts(client).create_token_request(&self.name(), &PostParams::default(), &request).await?;
        let response = json!(response);

        let field = |name: &str| response["status"][name].as_str().map(str::to_owned);
        let issued = field("token").zip(field("expirationTimestamp"));
        issued.ok_or_else(|| RequestError::Rejected("it issued no token".to_owned()).into())
    }

    /// Returns the names of the user's other grants.
    pub async fn others(&self, client: &Client) -> kube::Result<Vec<String>> {
        let selected = ListParams::default().labels(&format!("{USER_LABEL}={}", self.user));
        let all = accounts(client).list(&selected).await?;
        Ok(all.iter().map(ResourceExt::name_any).filter(|name| *name != self.name()).collect())
    }

    /// Deletes the grant, or all grants of the user if it has no namespace. Returns their names.
    pub async fn revoke(&self, client: &Client) -> Result<Vec<String>, HostError> {
        let mut selector = format!("{USER_LABEL}={}", self.user);
        selector.extend(self.namespace.map(|namespace| format!(",{NAMESPACE_LABEL}={namespace}")));
        let selected = ListParams::default().labels(&selector);
        let options = DeleteParams::default();

        let names: Vec<String> = accounts(client).list(&selected).await?.iter().map(ResourceExt::name_any).collect();
        accounts(client).delete_collection(&options, &selected).await?;
        Api::<ClusterRoleBinding>::all(client.clone()).delete_collection(&options, &selected).await?;
        for binding in Api::<RoleBinding>::all(client.clone()).list(&selected).await? {
            let api = Api::<RoleBinding>::namespaced(client.clone(), &binding.namespace().unwrap_or_default());
            api.delete(&binding.name_any(), &options).await?;
        }

        if names.is_empty() { Err(AccessError::NotGranted(self.user.to_owned()).into()) } else { Ok(names) }
    }

    fn labels(&self) -> Value {
        let mut labels = json!({USER_LABEL: self.user});
        if let Some(namespace) = self.namespace {
            labels[NAMESPACE_LABEL] = namespace.into();
        }
        labels
    }
}

/// Finds a binding that lets a ServiceAccount of `namespace` act outside it, or change its labels.
async fn wider_binding(client: &Client, namespace: &str) -> kube::Result<Option<String>> {
    let is_account = |subject: &Subject, default_namespace: &str| match subject.kind.as_str() {
        "ServiceAccount" => subject.namespace.as_deref().unwrap_or(default_namespace) == namespace,
        "Group" => subject.name == format!("system:serviceaccounts:{namespace}"),
        _ => subject.name.starts_with(&format!("system:serviceaccount:{namespace}:")),
    };

    let all = ListParams::default();
    for binding in Api::<ClusterRoleBinding>::all(client.clone()).list(&all).await? {
        if binding.subjects.iter().flatten().any(|subject| is_account(subject, "")) {
            return Ok(Some(format!("ClusterRoleBinding {}", binding.name_any())));
        }
    }
    for binding in Api::<RoleBinding>::all(client.clone()).list(&all).await? {
        let scope = binding.namespace().unwrap_or_default();
        let is_wider = scope != namespace || binding.role_ref.name == "cluster-admin";
        if is_wider && binding.subjects.iter().flatten().any(|subject| is_account(subject, &scope)) {
            return Ok(Some(format!("RoleBinding {scope}/{}", binding.name_any())));
        }
    }
    Ok(None)
}

/// Returns the permissions that the subcommands on apps need in a namespace. Unlike `edit`, they exclude `exec` and
/// impersonation.
fn namespaced_rules() -> Value {
    let read = ["get", "list", "watch"];
    let write = ["get", "list", "watch", "create", "update", "patch", "delete"];
    json!([
        {"apiGroups": [""], "resources": ["configmaps", "secrets", "services"], "verbs": write},
        {"apiGroups": [""], "resources": ["persistentvolumeclaims"], "verbs": write},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list", "watch", "delete"]},
        {"apiGroups": [""], "resources": ["pods/portforward"], "verbs": ["get", "create"]},
        {"apiGroups": [""], "resources": ["events", "namespaces", "pods/log", "pods/proxy"], "verbs": read},
        {"apiGroups": ["apps"], "resources": ["deployments", "deployments/scale", "replicasets"], "verbs": write},
        {"apiGroups": ["batch"], "resources": ["jobs"], "verbs": write},
        {"apiGroups": ["autoscaling"], "resources": ["horizontalpodautoscalers"], "verbs": write},
        {"apiGroups": ["networking.k8s.io"], "resources": ["ingresses"], "verbs": write},
        {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": read},
        {"apiGroups": ["metrics.k8s.io"], "resources": ["pods"], "verbs": read},
        {"apiGroups": ["registry.coracle.dev"], "resources": ["repositories"], "verbs": ["get", "create", "update"]},
        {"apiGroups": ["data.coracle.dev"], "resources": ["stores"], "verbs": ["use"]},
    ])
}

/// Returns the permissions that no namespace can grant. Nodes have the addresses of apps, and the endpoints for guest
/// data authorize each namespace themselves.
fn cluster_rules() -> Value {
    json!([
        {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list"]},
        {"nonResourceURLs": ["/coracle/v1/keyvalue", "/coracle/v1/sqlite", "/coracle/v1/topics"], "verbs": ["post"]},
    ])
}

fn accounts(client: &Client) -> Api<ServiceAccount> {
    Api::namespaced(client.clone(), ACCOUNTS_NAMESPACE)
}

/// Applies `object`, which needs neither its type nor its name.
async fn apply<K>(api: &Api<K>, name: &str, mut object: Value) -> kube::Result<()>
where
    K: k8s_openapi::Resource + kube::Resource + Clone + Debug + DeserializeOwned,
{
    object["apiVersion"] = K::API_VERSION.into();
    object["kind"] = K::KIND.into();
    object["metadata"]["name"] = name.into();
    api.patch(name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(object)).await?;
    Ok(())
}
