//! The handle through which all operations reach one app.

use k8s_openapi::NamespaceResourceScope;
use kube::{Api, Client, Resource};
use tracing::Span;

use crate::{Event, Reporter};

/// An app in a cluster, which need not exist, and the receiver of the events of operations on it.
#[derive(Clone)]
pub struct AppClient {
    /// The client of the cluster.
    pub client: Client,
    /// The namespace of the app's objects.
    pub namespace: String,
    /// The name of the app, and of its Deployment or Job.
    pub name: String,
    reporter: Reporter<Event>,
}

impl AppClient {
    /// Creates a handle. It sends no request.
    pub fn new(client: Client, namespace: &str, name: &str, reporter: Reporter<Event>) -> Self {
        Self { client, namespace: namespace.to_owned(), name: name.to_owned(), reporter }
    }

    /// Returns the API of one kind in the app's namespace.
    pub fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Passes an event to the reporter.
    pub fn report(&self, event: impl Into<Event>) {
        self.reporter.report(event);
    }

    pub(crate) fn span(&self) -> Span {
        // At this level, the span is also on the warnings of the default filter.
        tracing::error_span!("rollout", namespace = self.namespace, name = self.name)
    }
}
