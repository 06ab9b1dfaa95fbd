//! Keeps the host's links, addresses, routes, sysctls and nftables table in line with the cluster's Nodes.

use std::{net::IpAddr, pin::pin, sync::Arc, time::Duration};

use cluster_network::{
    Backend, Problem, ProblemKind, Problems,
    node::{HOST_LINK, VXLAN_LINK},
};
use component_base::blocking;
use netlink::{Connection, NETLINK_ROUTE};
use nftables::Table;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    Config, Error,
    events::HostEvents,
    forwarding::{self, Restrictions},
    links,
    nodes::Topology,
    plan,
    report::{Reporter, degraded},
    requests, rules,
    snapshot::Snapshot,
};

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Every Linux Pod that starts or stops changes the host. After a reconciliation, such changes wait for this multiple
/// of its duration, but at least [`PAUSE_MIN`] and at most [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Reconciler {
    config: Arc<Config>,
    topology: watch::Receiver<Option<Arc<Topology>>>,
    table: Table,
    events: HostEvents,
    reporter: Reporter,
    vxlan_index: Option<u32>,
    needs_retry: bool,
}

/// The result of [`configure`].
struct Configured {
    vxlan_index: Option<u32>,
    /// Errors that affect only some traffic.
    errors: Vec<Error>,
    overlaps: Vec<Problem>,
}

impl Reconciler {
    pub fn new(
        config: Config,
        topology: watch::Receiver<Option<Arc<Topology>>>,
        problems: Problems,
    ) -> Result<Self, Error> {
        Ok(Self {
            config: Arc::new(config),
            topology,
            table: Table::new(rules::TABLE),
            events: HostEvents::open().map_err(Error::host("monitor links and routes"))?,
            reporter: Reporter::new(problems),
            vxlan_index: None,
            needs_retry: false,
        })
    }

    /// Reconciles after every change, until `stop` completes.
    pub async fn run(mut self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let mut added_service_cidrs = self.config.added_service_cidrs.clone();
        let mut paused_until = Instant::now();

        loop {
            let host_changed = async {
                sleep_until(paused_until).await;
                self.events.changed(self.vxlan_index).await;
            };
            tokio::select! {
                biased;
                () = &mut stop => return,
                Ok(()) = self.topology.changed() => {}
                Ok(()) = added_service_cidrs.changed() => {}
                () = self.table.drifted() => {}
                () = host_changed => {}
                () = sleep(RETRY_DELAY), if self.needs_retry => {}
            }

            let started = Instant::now();
            if let Err(error) = self.reconcile().await {
                self.needs_retry = true;
                let kind = if self.config.has_cloud_routes {
                    ProblemKind::NetworkDegraded
                } else {
                    ProblemKind::NetworkUnavailable
                };
                self.reporter.replace([Problem { kind, ..setup_failed(&error) }]);
            }
            paused_until = Instant::now() + (started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        }
    }

    /// Fails if Pods cannot have a working network. Lesser errors are reported as problems.
    pub async fn reconcile(&mut self) -> Result<(), Error> {
        let topology = self.topology.borrow_and_update().clone();
        self.events.discard();

        let config = self.config.clone();
        let read = blocking::run(move || read_snapshot().map(|host| (Restrictions::read(&config, &host), host)));
        let (restrictions, host) = read.await?;

        // The filters come first, so that the host is at no time an open router.
        let peers: Vec<IpAddr> = match &topology {
            Some(topology) => topology.peers.iter().map(|peer| peer.ip.into()).collect(),
            None => host.neighbours.iter().filter(|neighbour| neighbour.is_fdb).map(|neighbour| neighbour.ip).collect(),
        };
        rules::update(&mut self.table, self.config.network.pods, &peers, &restrictions);
        self.table.commit().await?;

        let config = self.config.clone();
        let planned = topology.clone();
        let Configured { vxlan_index, errors, overlaps } =
            blocking::run(move || configure(&config, planned.as_deref(), host)).await?;

        self.vxlan_index = vxlan_index;
        self.needs_retry = !errors.is_empty();
        let rejected_nodes = topology.iter().flat_map(|topology| topology.problems.iter().cloned());
        self.reporter.replace(errors.iter().map(setup_failed).chain(overlaps).chain(rejected_nodes));
        Ok(())
    }
}

fn configure(config: &Config, topology: Option<&Topology>, mut host: Snapshot) -> Result<Configured, Error> {
    let mut connection = Connection::open(NETLINK_ROUTE).map_err(Error::host("open a netlink socket"))?;
    let mut errors = Vec::new();
    errors.extend(forwarding::enable(config, &host).err());

    let mut has_changed_links = links::ensure_host_link(&mut connection, config, &host)?;
    // A direct peer may still choose VXLAN, for example if its subnet mask differs. A single node does not open the
    // port.
    match (topology, host.link_named(VXLAN_LINK)) {
        (Some(topology), _) if !topology.peers.is_empty() => {
            let ensured = links::ensure_vxlan_link(&mut connection, config, &host);
            has_changed_links |= !matches!(ensured, Ok(false));
            errors.extend(ensured.err().filter(|_| plan::requires_vxlan(config, topology, &host)));
        }
        (_, Some(unused)) if topology.is_some() || config.network.backend == Backend::Tls => {
            errors.extend(links::delete(&mut connection, unused).err());
            has_changed_links = true;
        }
        _ => {}
    }
    if has_changed_links {
        errors.extend([HOST_LINK, VXLAN_LINK].into_iter().try_for_each(forwarding::enable_ipv4).err());
        host = read_snapshot()?;
    }

    let changes = plan::changes(config, topology, &host);
    if !changes.is_empty() {
        tracing::debug!(?changes, "updating addresses and routes");
    }
    errors.extend(requests::apply(&mut connection, &changes).err());

    let vxlan_index = host.link_named(VXLAN_LINK).map(|link| link.index);
    Ok(Configured { vxlan_index, errors, overlaps: plan::overlaps(config, &host) })
}

pub fn read_snapshot() -> Result<Snapshot, Error> {
    Snapshot::read().map_err(Error::host("list links and routes"))
}

fn setup_failed(error: &Error) -> Problem {
    degraded("NetworkSetupFailed", error.to_string())
}
