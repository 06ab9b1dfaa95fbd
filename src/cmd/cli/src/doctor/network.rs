//! Checks of the datapath, the host's firewall and the ports.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
};

use api_client::{ACCESS_COMMAND, pool::DEFAULT_PORT};
use cli_base::host_cluster::HostCluster;
use cluster_network::{ClusterNetwork, Datapath};
use daemon::network::host::{Host, check_kernel_datapath};
use fs_utils::data_dir;
use tokio::net::TcpSocket;

use super::{
    installation::Installation,
    kernel_network,
    report::{Report, Status},
};
use crate::HostError;

pub fn check(installation: &Installation, report: &mut Report) {
    let network = cluster_network(installation);
    match &network {
        Ok(Some(network)) => check_datapath(installation, *network, report),
        Ok(None) => report.skip("datapath", "unknown until this host has joined a cluster"),
        Err(error) => report.add_error("datapath", Status::Fail, error),
    }
    if let Some(node) = &installation.node {
        let has_external_cni = node.host().is_ok_and(|host| host.uses_cni_plugins);
        kernel_network::check(network.ok().flatten(), has_external_cni, report);
    }

    if installation.is_running() {
        report.skip("ports", "Coracle is running");
    } else {
        check_ports(installation, report);
    }
}

/// Returns the stored configuration, or the one that a new cluster would get.
fn cluster_network(installation: &Installation) -> Result<Option<ClusterNetwork>, HostError> {
    let Some(server) = &installation.server else { return Ok(agent::cached_network(&installation.data_dir)) };
    if !server.join.is_empty() && !data_dir::has_server_state(&server.data_dir) {
        return Ok(None);
    }

    let host = installation.node.as_ref().map_or_else(|| Ok(Host::default()), |node| node.host())?;
    let network = server::NetworkOptions::from(&server.network).preview(&server.data_dir, &host)?;
    Ok(Some(network.cluster))
}

fn check_datapath(installation: &Installation, network: ClusterNetwork, report: &mut Report) {
    let is_kernel = network.datapath() == Datapath::Kernel;
    let name = if is_kernel { "kernel" } else { "userspace" };
    report.ok("datapath", format!("{name}, with Pods in {} and Services in {}", network.pods, network.services));
    if !is_kernel || installation.node.is_none() {
        return;
    }

    if let Err(reason) = check_kernel_datapath() {
        return report
            .add("nftables", Status::Fail, format!("the cluster uses the kernel datapath, but {reason}"))
            .fix("run as root, on a kernel with CONFIG_NF_TABLES");
    }
    report.ok("nftables", "available");

    match node_network::firewall_problems(network) {
        Ok(problems) => {
            problems.iter().for_each(|problem| report.add_error("firewall", Status::Fail, &problem.message))
        }
        Err(error) => report.add_error("firewall", Status::Skip, &error),
    }
    report.otherwise_ok("firewall", "no rules drop Pod traffic");
}

fn check_ports(installation: &Installation, report: &mut Report) {
    let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    let mut listeners = Vec::new();
    if let Some(server) = &installation.server {
        listeners.push(("--listen", server.listen.unwrap_or(any(DEFAULT_PORT)), Status::Fail));
        listeners.extend(server.etcd_listen.map(|address| ("--etcd-listen", address, Status::Fail)));
    }
    if let Some(node) = &installation.node {
        listeners.push(("--kubelet-listen", node.kubelet_listen.unwrap_or(any(kubelet::config::PORT)), Status::Fail));
        // The node runs without these.
        let ingress = [
            ("--ingress-http-port", node.ingress.ingress_http_port),
            ("--ingress-https-port", node.ingress.ingress_https_port),
        ];
        listeners.extend(
            ingress.into_iter().filter(|_| node.ingress.ingress).map(|(flag, port)| (flag, any(port), Status::Warn)),
        );
    }

    for (flag, address, status) in listeners {
        let Err(error) = try_bind(address) else { continue };
        let fix = match error.kind() {
            io::ErrorKind::AddrInUse if HostCluster::find(Some(address), Some(address)).is_some() => {
                format!(
                    "another Coracle cluster uses it; get access to that one with `{ACCESS_COMMAND}`, or set {flag}"
                )
            }
            io::ErrorKind::AddrInUse => {
                format!("stop the process that `ss -ltnp sport = {}` shows, or set {flag}", address.port())
            }
            // Without root, the ingress proxy reports that when it needs the port.
            io::ErrorKind::PermissionDenied if status == Status::Warn => continue,
            _ => format!("set {flag} to an address that this host and user can bind"),
        };
        report.add("ports", status, format!("failed to bind {address}: {error}")).fix(fix);
    }
    report.otherwise_ok("ports", "free");
}

/// Binds without listening. With `SO_REUSEADDR`, that cannot keep a starting server from the port.
fn try_bind(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}
