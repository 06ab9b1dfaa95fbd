//! One fault under traffic, and its figures.

use std::{
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use rustix::process::Signal;

use super::{
    apps::{App, LINUX, WASM},
    site::{NAMES, NODES, Site, VIRTUAL_IP, node_address},
    traffic::{Target, Timing, Traffic, distinct_responses, failures, outage},
};
use crate::{
    cluster::load_config,
    command,
    deadline::{DEADLINE, poll},
    error::BenchError,
};

pub const INGRESS_PORT: u16 = 80;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    PowerCut,
    Partition,
    Stop,
    Upgrade,
    RuntimeHang,
}

/// A name, a unit and a value.
pub type Figure = (String, &'static str, f64);

/// The traffic to one app, on each path.
struct Paths {
    app: &'static str,
    service: Traffic,
    ingress: Traffic,
    virtual_ip: Traffic,
}

impl Paths {
    fn start(site: &Site, app: &App, survivor: usize) -> Result<Self, BenchError> {
        let start = |path: &str, network, address, timing| {
            Traffic::start(format!("{} {path}", app.name), network, Target::Http(address, app.name), timing)
        };
        Ok(Self {
            app: app.name,
            service: start("Service", site.network(survivor), app.service, Timing::STRICT)?,
            ingress: start("Ingress", &site.outside, node_address(survivor, INGRESS_PORT), Timing::PROXIED)?,
            virtual_ip: start(
                "Ingress on the virtual IP",
                &site.outside,
                (VIRTUAL_IP, INGRESS_PORT).into(),
                Timing::STRICT,
            )?,
        })
    }

    fn all(&self) -> [&Traffic; 3] {
        [&self.service, &self.ingress, &self.virtual_ip]
    }
}

struct Round<'a> {
    site: &'a mut Site,
    apps: &'a [App],
    victim: usize,
    paths: Vec<Paths>,
    api: Traffic,
    figures: Vec<Figure>,
}

/// Injects `fault` into the node `victim`, which is running and reachable again afterwards.
pub async fn run(site: &mut Site, apps: &[App], fault: Fault, victim: usize) -> Result<Vec<Figure>, BenchError> {
    let survivor = (victim + 1) % NODES;
    let paths = apps.iter().map(|app| Paths::start(site, app, survivor)).collect::<Result<_, _>>()?;
    let api = Target::Api(Box::new(load_config(Some(&site.kubeconfig())).await?));
    let api = Traffic::start("API on the virtual IP".to_owned(), &site.outside, api, Timing::API)?;
    let mut round = Round { site, apps, victim, paths, api, figures: Vec::new() };

    // A path that does not use the victim's Pod would not be affected by the fault.
    round.until_healthy(NODES).await?;
    match fault {
        Fault::PowerCut | Fault::Partition => round.lose_node(fault).await?,
        Fault::Stop => round.stop().await?,
        Fault::Upgrade => round.upgrade().await?,
        Fault::RuntimeHang => round.hang_runtime().await?,
    }
    if matches!(fault, Fault::PowerCut | Fault::Stop) {
        round.site.restart(victim).await?;
    }
    Ok(round.figures)
}

impl Round<'_> {
    async fn lose_node(&mut self, fault: Fault) -> Result<(), BenchError> {
        let site = &*self.site;
        let victim = self.victim;
        let leader = poll("a leader", async || site.leader(victim).await).await?;

        let started = Instant::now();
        let _isolation = site.isolate(victim);
        if fault == Fault::PowerCut {
            site.power_off(victim).await?;
        }
        let times = try_join_all(self.apps.iter().map(|app| app.until_replaced(site, victim, started))).await?;
        self.until_healthy(1).await?;

        for (paths, time) in self.paths.iter().zip(times) {
            self.figures.extend([
                fails_for(&paths.service, started),
                failed_requests(&paths.ingress, started),
                longest_request(&paths.ingress, started),
                seconds(format!("{} Pod is Ready elsewhere after", paths.app), time),
            ]);
        }
        // Otherwise the virtual IP does not move.
        if victim == leader {
            let moved = self.paths.iter().map(|paths| &paths.virtual_ip).chain([&self.api]);
            self.figures.extend(moved.map(|traffic| fails_for(traffic, started)));
        }
        Ok(())
    }

    async fn stop(&mut self) -> Result<(), BenchError> {
        let started = Instant::now();
        self.site.process(self.victim).terminate_within(DEADLINE).await?;
        self.figures.push(seconds("the node exits after".to_owned(), started.elapsed()));

        self.until_healthy(1).await?;
        self.count_failures(started);
        Ok(())
    }

    async fn upgrade(&mut self) -> Result<(), BenchError> {
        let old_runtime = self.site.runtime_pid(self.victim)?;
        self.site.replace_binary(self.victim)?;
        // Samples every container's ID before the upgrade.
        let before = Instant::now();
        self.until_healthy(NODES).await?;

        let started = Instant::now();
        self.site.process(self.victim).reload_within(DEADLINE).await?;
        until_exited(old_runtime).await?;
        self.until_healthy(NODES).await?;

        self.count_failures(started);
        for paths in self.paths.iter().filter(|paths| paths.app == LINUX) {
            let restarted = distinct_responses(&paths.service.samples(before)).saturating_sub(NODES);
            self.figures.push(("restarted Linux containers".to_owned(), "", restarted as f64));
        }
        Ok(())
    }

    async fn hang_runtime(&mut self) -> Result<(), BenchError> {
        let site = &*self.site;
        let victim = self.victim;
        let wasm = self.apps.iter().find(|app| app.name == WASM).expect("the Wasm app is deployed");
        let pod = poll("the victim's Wasm Pod", async || {
            Ok(wasm.pods(site, victim).await?.into_iter().find(|pod| pod.node() == NAMES[victim]))
        })
        .await?;
        let target = Target::Http(SocketAddr::new(pod.ip()?, wasm.service.port()), WASM);
        let runtime = site.runtime_pid(victim)?;

        let started = Instant::now();
        command::signal(runtime, Signal::STOP)?;
        until_exited(runtime).await?;
        let direct = Traffic::start(pod.name().to_owned(), site.network(victim), target, Timing::STRICT)?;
        direct.until_healthy(started, 1).await?;
        self.until_healthy(NODES).await?;

        let responses = direct.samples(started).into_iter().filter(|sample| sample.body.is_some());
        let first = responses.map(|sample| sample.sent + sample.latency - started).min();
        self.figures.extend(first.map(|time| seconds("the node's wasm Pod responds after".to_owned(), time)));
        self.figures.extend(self.paths.iter().map(|paths| fails_for(&paths.service, started)));
        Ok(())
    }

    async fn until_healthy(&self, backends: usize) -> Result<(), BenchError> {
        let now = Instant::now();
        for traffic in self.paths.iter().flat_map(Paths::all) {
            traffic.until_healthy(now, backends).await?;
        }
        self.api.until_healthy(now, 1).await
    }

    fn count_failures(&mut self, since: Instant) {
        let all = self.paths.iter().flat_map(Paths::all).chain([&self.api]);
        self.figures.extend(all.map(|traffic| failed_requests(traffic, since)));
    }
}

async fn until_exited(runtime: u32) -> Result<(), BenchError> {
    // Unlike its directory, this link does not resolve for a zombie.
    let executable = format!("/proc/{runtime}/exe");
    poll("the old runtime to exit", async || Ok((!Path::new(&executable).exists()).then_some(()))).await
}

pub fn seconds(name: String, time: Duration) -> Figure {
    (name, "s", time.as_secs_f64())
}

pub fn fails_for(traffic: &Traffic, fault: Instant) -> Figure {
    seconds(format!("{} fails for", traffic.name), outage(&traffic.samples(fault), fault))
}

pub fn failed_requests(traffic: &Traffic, since: Instant) -> Figure {
    (format!("{}, failed requests", traffic.name), "", failures(&traffic.samples(since)) as f64)
}

fn longest_request(traffic: &Traffic, since: Instant) -> Figure {
    let longest = traffic.samples(since).iter().map(|sample| sample.latency).max();
    seconds(format!("{}, longest request", traffic.name), longest.unwrap_or_default())
}
