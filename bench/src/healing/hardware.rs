//! The faults of cheap hardware: disks, boots, addresses and clocks. They leave traces, so each round has a new site.
//!
//! A preloaded library delays or blocks syncs, and shifts the wall clock.

use std::{
    collections::HashSet,
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use http::Method;
use nemesis::machines::{self, CLIENTS};
use serde_json::Value;

use super::{
    Figures, Scenario,
    apps::{self, App, WASM},
    round::{Figure, INGRESS_PORT, failed_requests, fails_for, seconds},
    site::{NAMES, NODES, Site, UPGRADE_KEY, VIRTUAL_IP, node_address, with_site},
    traffic::{Target, Timing, Traffic},
};
use crate::{
    Arguments,
    cluster::{core_path, load_config},
    deadline::{poll, with_deadline},
    error::BenchError,
    report::{Report, progress},
    testbed::shell,
};

const DEFAULT_ROUNDS: usize = 3;
/// `RestartSec` of the systemd unit.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How long a fault that should have no effect is observed.
const OBSERVATION: Duration = Duration::from_secs(10);
const NEW_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 150);
const DAY_SECONDS: i64 = 86_400;
/// A host's network namespace survives a power cut. A real host boots without Coracle's links and their addresses.
const REMOVE_POD_NETWORK: &str = "echo 0 > /proc/sys/net/ipv4/conf/eth0/forwarding
    for link in $(ip -brief link | grep -o '^coracle[^ @]*'); do ip link delete $link || ! ip link show $link; done";

type Outcome = Result<Vec<Figure>, BenchError>;

/// A healthy site with the Wasm app.
pub struct Trial<'a> {
    site: &'a mut Site,
    app: &'a App,
    leader: usize,
    follower: usize,
}

/// Runs `fault` once per round. Reports the finished rounds even if a later one fails.
pub fn measure(
    arguments: &Arguments,
    scenario: Scenario,
    report: &mut Report,
    fault: impl AsyncFn(&mut Trial<'_>) -> Outcome + Sync,
) -> Result<(), BenchError> {
    let mut figures = Figures::default();
    let result = (1..=arguments.rounds_or(DEFAULT_ROUNDS)).try_for_each(|number| {
        progress(&format!("{scenario}: round {number}"));
        with_site(arguments, &[], async |site| {
            let apps = apps::deploy(arguments, site).await?;
            let app = apps.iter().find(|app| app.name == WASM).expect("the Wasm app is deployed");
            let leader = poll("a leader", async || site.leader(0).await).await?;
            // The offline caches must have the apps.
            tokio::time::sleep(RESTART_DELAY).await;
            figures.add(fault(&mut Trial { site, app, leader, follower: (leader + 1) % NODES }).await?);
            Ok(())
        })
    });

    figures.record(scenario, report);
    result
}

impl Trial<'_> {
    pub async fn slow_disks(&mut self, sync_milliseconds: u64) -> Outcome {
        for node in 0..NODES {
            let machine = self.site.machine(node);
            machine.slow_disk(Duration::from_millis(sync_milliseconds)).map_err(BenchError::file(machine.disk()))?;
        }

        let started = Instant::now();
        let _isolation = self.site.isolate(self.leader);
        self.site.power_off(self.leader).await?;
        // Only the winner responds in time, because a follower first probes the lost server.
        let site = &*self.site;
        let wins =
            |node: usize| poll("a new leader", async move || Ok(site.leader(node).await?.filter(|it| *it == node)));
        tokio::select! {
            won = wins(self.follower) => won?,
            won = wins((self.follower + 1) % NODES) => won?,
        };
        Ok(vec![seconds("a leader is elected after".to_owned(), started.elapsed())])
    }

    pub async fn hung_disk(&mut self) -> Outcome {
        let writes = self.write_traffic().await?;
        writes.until_healthy(Instant::now(), 1).await?;

        let machine = self.site.machine(self.leader);
        let started = Instant::now();
        machine.hang_disk(true).map_err(BenchError::file(machine.disk()))?;
        writes.until_healthy(Instant::now(), 1).await?;
        Ok(vec![fails_for(&writes, started)])
    }

    pub async fn damaged_store(&mut self) -> Outcome {
        let former_ids = self.voter_ids().await?;
        let started = self.boot_after(": > server/store/db/CURRENT").await?;
        let serves = self.until_own_pod_responds(started).await?;

        poll("the rebuilt replica", async || {
            let ids = self.voter_ids().await?;
            Ok((ids.len() == NODES && ids != former_ids).then_some(()))
        })
        .await?;
        Ok(vec![serves, seconds("the server is a voter again after".to_owned(), started.elapsed())])
    }

    pub async fn damaged_files(&mut self) -> Outcome {
        let started =
            self.boot_after("cd agent; truncate -s 0 runtime/images/images.json identity/kubelet-client.pem").await?;
        Ok(vec![self.until_own_pod_responds(started).await?])
    }

    pub async fn read_only_disk(&mut self) -> Outcome {
        let script = "truncate -s 2G ../disk; mkfs.ext4 -q ../disk; mkdir ../ext4; mount -o loop ../disk ../ext4
            cp -a . ../ext4; mount --bind ../ext4 \"$PWD\"";
        let booted = self.boot_after(script).await?;
        self.until_own_pod_responds(booted).await?;
        apps::spread(self.site, std::slice::from_ref(self.app)).await?;

        let started = Instant::now();
        self.in_data_dir("mount -o remount,abort ../ext4").await?;
        poll("a taint", async || {
            let node = self.get(&format!("/api/v1/nodes/{}", NAMES[self.follower])).await?;
            let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
            Ok(taints.any(|taint| taint["key"] == "coracle.dev/readonly-filesystem").then_some(()))
        })
        .await?;
        Ok(vec![seconds("the node is tainted after".to_owned(), started.elapsed())])
    }

    pub async fn failed_boot(&mut self) -> Outcome {
        let service = self.service_traffic(self.leader)?;
        service.until_healthy(Instant::now(), NODES).await?;

        let started = Instant::now();
        let isolation = self.site.isolate(self.follower);
        self.site.power_off(self.follower).await?;
        self.in_data_dir(REMOVE_POD_NETWORK).await?;
        drop(isolation);
        let replaced = self.app.until_replaced(self.site, self.follower, started).await?;
        service.until_healthy(Instant::now(), 1).await?;
        Ok(vec![fails_for(&service, started), seconds("the Pod is Ready elsewhere after".to_owned(), replaced)])
    }

    pub async fn late_dhcp(&mut self) -> Outcome {
        let booted = self.boot_after("ip address flush dev eth0").await?;
        let serves = self.until_own_pod_responds(booted).await?;

        let started = Instant::now();
        let gateway = machines::address(CLIENTS);
        self.in_data_dir(&format!("ip address add {NEW_IP}/24 dev eth0; ip route replace default via {gateway}"))
            .await?;
        let ingress = self.ingress_traffic("Ingress on the new IP", (NEW_IP, INGRESS_PORT).into())?;
        ingress.until_healthy(started, 1).await?;
        Ok(vec![serves, fails_for(&ingress, started)])
    }

    pub async fn reboot(&mut self) -> Outcome {
        let service = self.service_traffic(self.leader)?;
        service.until_healthy(Instant::now(), NODES).await?;
        let isolation = self.site.isolate(self.follower);
        self.site.power_off(self.follower).await?;
        self.app.until_replaced(self.site, self.follower, Instant::now()).await?;
        drop(isolation);

        let started = Instant::now();
        self.site.boot(self.follower)?;
        poll("the earlier spread", async || {
            let mut pods = self.app.pods(self.site, self.leader).await?;
            pods.retain(|pod| !pod.is_terminating());
            let nodes: HashSet<_> = pods.iter().filter(|pod| pod.is_ready()).map(|pod| pod.node()).collect();
            Ok((pods.len() == NODES && nodes.len() == NODES).then_some(()))
        })
        .await?;
        let spread = seconds("the spread returns after".to_owned(), started.elapsed());
        service.until_healthy(Instant::now(), NODES).await?;
        Ok(vec![spread, failed_requests(&service, started)])
    }

    pub async fn bad_release(&mut self) -> Outcome {
        let dir = self.site.file("").display().to_string();
        let binary = self.site.binary(0).display().to_string();
        let release = format!("coracle-9.0.0-linux-{}", if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" });
        let build = format!(
            r#"cd '{dir}'; touch warm; mkdir -p {release}/bin
            printf '#!/bin/sh\n[ -e %s/warm ] || exit 101\nexec %s "$@"\n' "$PWD" '{binary}' > {release}/bin/coracle
            chmod +x {release}/bin/coracle; tar czf {release}.tar.gz {release}; sha256sum {release}.tar.gz > SHA256SUMS
            openssl ecparam -genkey -name prime256v1 -noout -out key; openssl pkey -in key -pubout -out {UPGRADE_KEY}
            openssl dgst -sha256 -sign key SHA256SUMS | base64 > SHA256SUMS.sig"#
        );
        shell(&self.site.outside, build).await?;
        for node in 0..NODES {
            self.site.power_off(node).await?;
            self.site.restart(node).await?;
        }
        let kubeconfig = self.site.kubeconfig().display().to_string();
        let upgrade =
            format!("cd '{dir}'; '{binary}' upgrade --kubeconfig '{kubeconfig}' --min-ready 1s {release}.tar.gz");
        shell(&self.site.outside, upgrade).await?;

        let started = self.boot_after(&format!("rm '{dir}/warm'")).await?;
        let ingress = self.ingress_traffic("Ingress on the host", node_address(self.follower, INGRESS_PORT))?;
        with_deadline("a start that succeeds", async {
            while self.site.process(self.follower).ready_within(Duration::MAX).await.is_err() {
                tokio::time::sleep(RESTART_DELAY).await;
                self.site.boot(self.follower)?;
            }
            Ok(())
        })
        .await?;
        ingress.until_healthy(started, 1).await?;
        Ok(vec![fails_for(&ingress, started)])
    }

    pub async fn clock_step(&mut self) -> Outcome {
        let ingress = self.ingress_traffic("Ingress on the virtual IP", (VIRTUAL_IP, INGRESS_PORT).into())?;
        ingress.until_healthy(Instant::now(), NODES).await?;

        let started = Instant::now();
        self.shift_clock(self.leader, 3600)?;
        tokio::time::sleep(OBSERVATION).await;
        let events = self.get(&core_path("events?fieldSelector=reason%3DNodeNotReady")).await?;
        let count = events["items"].as_array().map_or(0, Vec::len);
        Ok(vec![("NodeNotReady events".to_owned(), "", count as f64), failed_requests(&ingress, started)])
    }

    pub async fn clock_skew(&mut self) -> Outcome {
        for (node, days) in [0, 3, 3 * 365].into_iter().enumerate() {
            self.site.power_off(node).await?;
            self.shift_clock(node, -days * DAY_SECONDS)?;
        }

        let started = Instant::now();
        (0..NODES).try_for_each(|node| self.site.boot(node))?;
        let writes = self.write_traffic().await?;
        writes.until_healthy(started, 1).await?;
        Ok(vec![fails_for(&writes, started)])
    }

    pub async fn quorum_loss(&mut self) -> Outcome {
        let ingress = self.ingress_traffic("Ingress on the virtual IP", (VIRTUAL_IP, INGRESS_PORT).into())?;
        ingress.until_healthy(Instant::now(), NODES).await?;

        let started = Instant::now();
        let _isolation = [self.leader, self.follower].map(|node| self.site.isolate(node));
        tokio::try_join!(self.site.power_off(self.leader), self.site.power_off(self.follower))?;
        // The address must also stay.
        tokio::time::sleep(OBSERVATION).await;
        ingress.until_healthy(Instant::now(), 1).await?;
        Ok(vec![fails_for(&ingress, started)])
    }

    /// Cuts the follower's power, runs `script` and starts it again. Returns when it was started.
    async fn boot_after(&mut self, script: &str) -> Result<Instant, BenchError> {
        self.site.power_off(self.follower).await?;
        self.in_data_dir(script).await?;
        self.site.boot(self.follower)?;
        Ok(Instant::now())
    }

    /// Runs `script` on the follower, in its data directory.
    async fn in_data_dir(&self, script: &str) -> Result<(), BenchError> {
        let script = format!("cd '{}'; {script}", self.site.data_dir(self.follower).display());
        shell(self.site.network(self.follower), script).await
    }

    /// Waits until one of the follower's Pods responds to a request from that host.
    async fn until_own_pod_responds(&self, booted: Instant) -> Result<Figure, BenchError> {
        let pod = poll("the follower's Pod", async || {
            let pods = self.app.pods(self.site, self.leader).await?;
            Ok(pods.into_iter().find(|pod| pod.node() == NAMES[self.follower]))
        })
        .await?;

        let target = Target::Http(SocketAddr::new(pod.ip()?, self.app.service.port()), WASM);
        let traffic =
            Traffic::start("the host's Pod".to_owned(), self.site.network(self.follower), target, Timing::STRICT)?;
        traffic.until_healthy(booted, 1).await?;
        Ok(fails_for(&traffic, booted))
    }

    async fn voter_ids(&self) -> Result<HashSet<u64>, BenchError> {
        let list = self.get("/coracle/v1/members").await?;
        let voters = list["members"].as_array().into_iter().flatten().filter(|member| member["voter"] == true);
        Ok(voters.filter_map(|member| member["id"].as_u64()).collect())
    }

    async fn get(&self, path: &str) -> Result<Value, BenchError> {
        self.site.request(self.leader, Method::GET, path).await
    }

    fn shift_clock(&self, node: usize, seconds: i64) -> Result<(), BenchError> {
        let machine = self.site.machine(node);
        machine.shift_clock(seconds).map_err(BenchError::file(machine.disk()))
    }

    fn service_traffic(&self, from: usize) -> Result<Traffic, BenchError> {
        let target = Target::Http(self.app.service, WASM);
        Traffic::start("Service".to_owned(), self.site.network(from), target, Timing::STRICT)
    }

    fn ingress_traffic(&self, name: &str, address: SocketAddr) -> Result<Traffic, BenchError> {
        Traffic::start(name.to_owned(), &self.site.outside, Target::Http(address, WASM), Timing::STRICT)
    }

    async fn write_traffic(&self) -> Result<Traffic, BenchError> {
        let config = Box::new(load_config(Some(&self.site.kubeconfig())).await?);
        Traffic::start("writing on the virtual IP".to_owned(), &self.site.outside, Target::Write(config), Timing::API)
    }
}
