//! The controller's watches. Gateway API kinds are watched while their CRDs exist, access policies while a Gateway
//! exists, and a Secret while an object refers to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::Arc,
};

use api_client::ObjectKey;
use ingress_config::{Certificate, secret};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Namespace, Secret},
    networking::v1::{Ingress, IngressClass},
};
use kube::{
    Api, Client,
    api::{ApiResource, GroupVersionKind},
    runtime::watcher::Config,
};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use crate::{
    api::{
        Crd, Object, Spec,
        gateway::{GatewayClassSpec, GatewaySpec, ReferenceGrantSpec},
        policy::{ACCESS_POLICY_KINDS, Policy, PolicyKind},
        route::{GrpcMatch, HttpMatch, RouteSpec},
    },
    cache::{Cache, OnFailure},
    claim_order,
    snapshot::{ProxyNode, SecretError, ServicePorts, Snapshot, Store, certificate_of, trimmed},
};

pub struct Watches {
    factory: Factory,
    ingress_classes: Cache<IngressClass>,
    ingresses: Cache<Ingress>,
    gateway_classes: CustomResources<GatewayClassSpec>,
    gateways: CustomResources<GatewaySpec>,
    http_routes: CustomResources<RouteSpec<HttpMatch>>,
    grpc_routes: CustomResources<RouteSpec<GrpcMatch>>,
    reference_grants: CustomResources<ReferenceGrantSpec>,
    access_policies: Vec<AccessPolicies>,
    namespace_labels: Cache<BTreeMap<String, String>>,
    services: Cache<ServicePorts>,
    nodes: Cache<ProxyNode>,
    certificates: BTreeMap<ObjectKey, Cache<Result<Certificate, SecretError>>>,
    published: Cache<Secret>,
    stored_claims: Cache<ConfigMap>,
}

impl Watches {
    pub fn start(client: Client) -> Self {
        let factory = Factory { client, changed: Arc::default() };
        // Without a label selector, so that a Secret whose label was removed is repaired.
        let published = Api::<Secret>::namespaced(factory.client.clone(), secret::NAMESPACE);
        let claims = Api::<ConfigMap>::namespaced(factory.client.clone(), secret::NAMESPACE);
        Self {
            ingress_classes: factory.all(OnFailure::Block, trimmed),
            ingresses: factory.all(OnFailure::Block, trimmed),
            gateway_classes: CustomResources::start(&factory),
            gateways: CustomResources::start(&factory),
            http_routes: CustomResources::start(&factory),
            grpc_routes: CustomResources::start(&factory),
            reference_grants: CustomResources::start(&factory),
            access_policies: Vec::new(),
            namespace_labels: factory.all(OnFailure::Block, |namespace: Namespace| namespace.metadata.labels),
            services: factory.all(OnFailure::Block, ServicePorts::of),
            nodes: factory.all(OnFailure::Block, ProxyNode::of),
            certificates: BTreeMap::new(),
            published: Cache::start(published, Config::default(), OnFailure::Block, &factory.changed, trimmed),
            stored_claims: Cache::start(
                claims,
                Config::default(),
                OnFailure::Block,
                &factory.changed,
                claim_order::select,
            ),
            factory,
        }
    }

    /// Waits for a change since the last call.
    pub async fn changed(&self) {
        self.factory.changed.notified().await;
    }

    /// Returns the cached state, or `None` while any watch is unsynced: a partial state would withdraw live routes.
    pub fn snapshot(&mut self, virtual_ip: Option<std::net::IpAddr>) -> Option<Snapshot> {
        let gateway_classes = self.gateway_classes.sync(&self.factory);
        let gateways = self.gateways.sync(&self.factory);
        let http_routes = self.http_routes.sync(&self.factory);
        let grpc_routes = self.grpc_routes.sync(&self.factory);
        let reference_grants = self.reference_grants.sync(&self.factory);
        let access_policies = self.sync_access_policies(gateways.as_ref().is_some_and(|all| !all.is_empty()));

        Some(Snapshot {
            ingress_classes: self.ingress_classes.store()?,
            ingresses: self.ingresses.store()?,
            gateway_classes: self.gateway_classes.objects.is_some().then_some(gateway_classes?),
            gateways: gateways?,
            http_routes: http_routes?,
            grpc_routes: grpc_routes?,
            reference_grants: reference_grants?,
            access_policies: access_policies?,
            namespace_labels: self.namespace_labels.store()?,
            services: self.services.store()?,
            nodes: self.nodes.store()?,
            virtual_ip: virtual_ip.map(|ip| ip.to_string()),
            certificates: self.certificates()?,
        })
    }

    fn sync_access_policies(&mut self, has_gateways: bool) -> Option<Vec<(&'static str, Store<Policy>)>> {
        if !has_gateways {
            self.access_policies.clear();
        } else if self.access_policies.is_empty() {
            self.access_policies
                .extend(ACCESS_POLICY_KINDS.iter().map(|kind| AccessPolicies::start(kind, &self.factory)));
        }

        self.access_policies.iter_mut().map(|watch| Some((watch.kind.kind, watch.sync(&self.factory)?))).collect()
    }

    fn certificates(&self) -> Option<Store<Result<Certificate, SecretError>>> {
        let mut certificates = BTreeMap::new();
        for cache in self.certificates.values() {
            certificates.extend(cache.store()?.iter().map(|(key, value)| (key.clone(), value.clone())));
        }
        Some(Arc::new(certificates))
    }

    /// Waits until the watches of [`Self::set_secrets`] have synced, and returns their certificates.
    pub async fn synced_certificates(&self) -> Store<Result<Certificate, SecretError>> {
        loop {
            if let Some(certificates) = self.certificates() {
                // The wait may have consumed the notification of another change.
                self.factory.changed.notify_one();
                return certificates;
            }
            self.changed().await;
        }
    }

    /// Returns the Secrets in the namespace of the virtual hosts, or `None` until they have been listed.
    pub fn published(&self) -> Option<Store<Secret>> {
        self.published.store()
    }

    /// Returns the ConfigMaps with the order of claims, or `None` until they have been listed.
    pub fn stored_claims(&self) -> Option<Store<ConfigMap>> {
        self.stored_claims.store()
    }

    /// Watches exactly these Secrets. Returns whether any is new, and was therefore absent from the last snapshot.
    pub fn set_secrets(&mut self, keys: &BTreeSet<ObjectKey>) -> bool {
        self.certificates.retain(|key, _| keys.contains(key));
        let has_new = self.certificates.len() < keys.len();

        for key in keys {
            self.certificates.entry(key.clone()).or_insert_with(|| {
                let api = Api::<Secret>::namespaced(self.factory.client.clone(), &key.namespace);
                let project = |secret: Secret| Some(certificate_of(&secret));
                Cache::start(api, by_name(&key.name), OnFailure::AssumeEmpty, &self.factory.changed, project)
            });
        }
        has_new
    }
}

/// Starts caches that share one change notification.
struct Factory {
    client: Client,
    changed: Arc<Notify>,
}

impl Factory {
    fn all<K, T>(&self, on_failure: OnFailure, project: fn(K) -> Option<T>) -> Cache<T>
    where
        K: api_client::Object,
        T: PartialEq + Send + Sync + 'static,
    {
        Cache::start(Api::all(self.client.clone()), Config::default(), on_failure, &self.changed, project)
    }
}

fn by_name(name: &str) -> Config {
    Config::default().fields(&format!("metadata.name={name}"))
}

/// The objects of a kind whose CRD can come and go.
struct CustomResources<S> {
    /// The UID of the CRD while it is served. The UID reveals a CRD that was re-created between two snapshots.
    crd: Cache<String>,
    objects: Option<(Arc<String>, Cache<Object<S>>)>,
}

impl<S> CustomResources<S>
where
    S: Spec + Clone + Debug + Default + PartialEq + DeserializeOwned + Send + Sync + 'static,
{
    fn start(factory: &Factory) -> Self {
        let api = Api::all(factory.client.clone());
        let config = by_name(&format!("{}.{}", S::PLURAL, S::GROUP));
        let served_uid =
            |crd: Crd| crd.metadata.uid.clone().filter(|_| crd.served_versions().any(|it| it == S::VERSION));
        Self { crd: Cache::start(api, config, OnFailure::Block, &factory.changed, served_uid), objects: None }
    }

    /// Starts or stops the watch of the objects, and returns them once they are synced.
    fn sync(&mut self, factory: &Factory) -> Option<Store<Object<S>>> {
        let uid = self.crd.store()?.values().next().cloned();
        if self.objects.as_ref().map(|(uid, _)| uid) != uid.as_ref() {
            tracing::info!(kind = S::KIND, installed = uid.is_some(), "Gateway API CRD changed");
            self.objects = uid.map(|uid| (uid, factory.all(OnFailure::AssumeEmpty, trimmed)));
        }
        self.objects.as_ref().map_or_else(|| Some(Store::default()), |(_, cache)| cache.store())
    }
}

/// The policies of one kind, in any version that its CRD serves.
struct AccessPolicies {
    kind: &'static PolicyKind,
    /// The first served version.
    crd: Cache<String>,
    objects: Option<(Arc<String>, Cache<Policy>)>,
}

impl AccessPolicies {
    fn start(kind: &'static PolicyKind, factory: &Factory) -> Self {
        let api = Api::all(factory.client.clone());
        let config = by_name(&format!("{}.{}", kind.plural, kind.group));
        let version = |crd: Crd| crd.served_versions().next().map(str::to_owned);
        Self { kind, crd: Cache::start(api, config, OnFailure::Block, &factory.changed, version), objects: None }
    }

    /// Policies that cannot be listed never count as absent, because that would open their targets.
    fn sync(&mut self, factory: &Factory) -> Option<Store<Policy>> {
        let version = self.crd.store()?.values().next().cloned();
        if self.objects.as_ref().map(|(version, _)| version) != version.as_ref() {
            self.objects = version.map(|version| {
                let kind = GroupVersionKind::gvk(self.kind.group, &version, self.kind.kind);
                let resource = ApiResource::from_gvk_with_plural(&kind, self.kind.plural);
                let events = api_client::dynamic_watcher::<Policy>(factory.client.clone(), &resource);
                (version, Cache::from_events(events, OnFailure::Block, &factory.changed, trimmed))
            });
        }
        self.objects.as_ref().map_or_else(|| Some(Store::default()), |(_, cache)| cache.store())
    }
}
