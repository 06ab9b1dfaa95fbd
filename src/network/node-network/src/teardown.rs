//! Removes the kernel datapath from the host.

use cluster_network::node::{LINK_PREFIX, POD_LINK_PREFIX};
use component_base::blocking;
use netlink::{Connection, NETLINK_ROUTE};
use nftables::Table;

use crate::{
    Error, firewall, forwarding, links,
    lock::Lock,
    plan::{Change, Entry},
    reconciler::read_snapshot,
    requests,
    snapshot::PROTOCOL,
};

/// Removes the links, routes, nftables tables and iptables rules of the kernel datapath, and disables forwarding where
/// Coracle enabled it. Pods that still run lose their network. Clusters that use the userspace datapath are not
/// affected.
///
/// # Errors
/// Fails if an agent is running in this network namespace, without root, or if the kernel rejects a request. It can be
/// repeated.
pub async fn teardown() -> Result<(), Error> {
    let _lock = Lock::acquire()?;
    let tables = match nftables::table_names() {
        Err(nftables::Error::Unsupported(_)) => Vec::new(),
        tables => tables?,
    };

    // The tables restrict forwarding, so they are deleted after it is disabled.
    blocking::run(remove_links_and_routes).await?;
    for table in tables.iter().filter(|table| is_kernel_datapath_name(table)) {
        Table::new(table).delete().await?;
    }
    blocking::run(firewall::remove_rules).await
}

fn remove_links_and_routes() -> Result<(), Error> {
    let mut connection = Connection::open(NETLINK_ROUTE).map_err(Error::host("open a netlink socket"))?;
    let host = read_snapshot()?;
    forwarding::restore(&host)?;

    let routes = host.routes.iter().filter(|route| route.protocol == PROTOCOL);
    requests::apply(&mut connection, &routes.map(|route| Change::Delete(Entry::Route(*route))).collect::<Vec<_>>())?;
    host.links
        .iter()
        .filter(|link| is_kernel_datapath_name(&link.name))
        .try_for_each(|link| links::delete(&mut connection, link))
}

/// The userspace datapath appends an IP in hexadecimal to the prefix.
fn is_kernel_datapath_name(name: &str) -> bool {
    name.starts_with(POD_LINK_PREFIX) || name.strip_prefix(LINK_PREFIX).is_some_and(|rest| rest.starts_with('-'))
}
