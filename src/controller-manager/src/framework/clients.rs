//! API clients with per-controller identities.

use std::{fmt, sync::Arc};

use kube::Client;

/// The user that a client authenticates as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Username, as matched by RBAC subjects.
    pub name: String,
    /// Groups that the user belongs to.
    pub groups: Vec<String>,
}

/// A factory of API clients, like upstream's `ControllerClientBuilder`.
#[derive(Clone)]
pub struct Clients(Arc<dyn Fn(Identity) -> Client + Send + Sync>);

impl Clients {
    /// Wraps a function that builds a client for an identity.
    pub fn new(make: impl Fn(Identity) -> Client + Send + Sync + 'static) -> Self {
        Self(Arc::new(make))
    }

    /// Returns a client for the `kube-system` ServiceAccount `name` (such as `deployment-controller`), as with
    /// `--use-service-account-credentials`.
    pub fn controller(&self, name: &str) -> Client {
        let groups = ["system:serviceaccounts", "system:serviceaccounts:kube-system", "system:authenticated"];
        (self.0)(Identity {
            name: format!("system:serviceaccount:kube-system:{name}"),
            groups: groups.map(str::to_owned).to_vec(),
        })
    }

    /// Returns a client for `system:kube-controller-manager`, which can list and watch all resources.
    pub fn manager(&self) -> Client {
        (self.0)(Identity {
            name: "system:kube-controller-manager".to_owned(),
            groups: vec!["system:authenticated".to_owned()],
        })
    }
}

impl fmt::Debug for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clients")
    }
}
