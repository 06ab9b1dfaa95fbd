//! The steps that start the API server and the etcd API, and give the administrator access.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use apiserver::{ApiServer, Parts};
use auth::keyring::KeyName;
use cluster_pki::{RotatingCert, tls};
use fs_utils::data_dir;
use tokio::sync::watch;

use super::Startup;
use crate::{
    Network, ServerError, alarms,
    cluster_api::{self, Cluster},
    etcd_endpoint::{self, EtcdMembers},
    kubeconfig::{self, AdminKubeconfig},
    loopback_client, reachability,
};

impl Startup {
    /// Starts the API server. Coracle's own routes call back into it through `api` once it is ready.
    pub(super) async fn start_api_server(
        &self,
        network: &Network,
        node_address: Option<SocketAddr>,
        api: watch::Receiver<Option<ApiServer>>,
        snapshots: Arc<backup::Source>,
    ) -> Result<ApiServer, ServerError> {
        let Self { config, pki, store, .. } = self;
        let kubelet_client =
            self.client_certificate("apiserver-kubelet-client", "kube-apiserver-kubelet-client", &["system:masters"])?;
        let front_proxy = pki.leaf("front-proxy-client", KeyName::FrontProxy, |ca, _, now| {
            ca.client(apiserver::aggregator::FRONT_PROXY, &[], now)
        })?;

        let forwarder = self.client_certificate("keyvalue-forwarder", "system:apiserver", &["system:masters"])?;
        let guests = guest_store::api::routes(guest_store::api::Config {
            cluster_store: store.clone(),
            guest_store: self.guest_store.clone(),
            api: api.clone(),
            tls: tls::client(forwarder, pki.trust(KeyName::Cluster), &[b"h2"], &config.clock),
            tasks: self.tasks.clone(),
        });

        let pending_api = api.clone();
        let client = move || pending_api.borrow().as_ref().map(loopback_client);
        let certificates = cluster_pki::routes(self.rotation.clone(), client);

        let cluster = Cluster {
            store: store.clone(),
            guest_store: self.guest_store.clone(),
            cluster: self.identity.cluster.clone(),
            pki: self.pki.clone(),
            network: network.clone(),
            loopback_address: Some(self.addresses.advertised.clone())
                .filter(|advertised| node_address.is_some() && reachability::is_loopback(advertised)),
            api,
            clock: config.clock.clone(),
            peers: self.peers.clone(),
        };

        self.tasks.spawn("auth-reload", self.plugins.clone().run_reloader());
        let parts = Parts {
            config: apiserver::Config {
                advertised: self.addresses.local,
                network: network.cluster,
                node_ports: config.node_ports,
                seats: config.api_seats,
                default_toleration_seconds: config.failover.default_toleration_seconds,
                kubelet_tls: Some(tls::client(kubelet_client, pki.trust(KeyName::KubeletServing), &[], &config.clock)),
                tunnels: self.tunnels.clone(),
                ingress_nodes: config.ingress.node_selector.clone(),
                plugins: self.plugins.clone(),
                front_proxy: Some(front_proxy),
                audit: self.auditor.clone(),
                client_cas: pki.client_cas.clone(),
            },
            store: self.encryption.wrap(Arc::new(store.clone())),
            clock: config.clock.clone(),
            entropy: config.entropy.clone(),
            tasks: self.tasks.clone(),
            metrics: self.metrics.clone(),
            tokens: pki.tokens.clone(),
            extra_routes: cluster_api::routes(cluster)
                .merge(alarms::routes(store.clone(), self.guest_store.clone()))
                .merge(secret_encryption::routes(self.encryption.clone()))
                .merge(self.snapshot_routes(snapshots))
                .merge(certificates)
                .merge(guests),
        };

        // The API server waits for a quorum, which a failed store never reaches.
        tokio::select! {
            api = ApiServer::start(parts) => Ok(api?),
            error = store.failed() => Err(error.into()),
        }
    }

    /// Serves the etcd API if `--etcd-listen` is set.
    pub(super) async fn serve_etcd_api(&self, network: &Network) -> Result<(), ServerError> {
        let Some(address) = self.config.etcd_listen else { return Ok(()) };
        let members = EtcdMembers::new(self.store.clone(), self.guest_store.clone(), &self.identity.cluster);
        etcd_endpoint::serve(address, &self.config, network, &self.pki, members, &self.tasks).await
    }

    /// Writes the admin kubeconfig, spawns the task that keeps it current, and returns its path.
    pub(super) fn write_admin_kubeconfig(&self) -> Result<PathBuf, ServerError> {
        let path = self.config.data_dir.join(data_dir::ADMIN_KUBECONFIG);
        let file = AdminKubeconfig {
            path: path.clone(),
            virtual_address: self.virtual_address(),
            advertised: self.addresses.advertised.clone(),
            pki: self.pki.clone(),
            admin: self.client_certificate("admin", "kubernetes-admin", &["system:masters"])?,
        };
        let written = kubeconfig::or_keep_existing(file.write(&self.store.members(), ""), &path)?;
        self.tasks.spawn("admin-kubeconfig", file.keep_updated(written, self.store.clone(), self.config.clock.clone()));
        Ok(path)
    }

    /// Issues a rotating client certificate from the cluster CA. `name` identifies it in logs.
    fn client_certificate(
        &self,
        name: &'static str,
        user: &'static str,
        groups: &'static [&'static str],
    ) -> Result<Arc<RotatingCert>, ServerError> {
        Ok(self.pki.leaf(name, KeyName::Cluster, move |ca, _, now| ca.client(user, groups, now))?)
    }
}
