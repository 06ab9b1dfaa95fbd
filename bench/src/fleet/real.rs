//! Real sites, each a `coracle up` in a network namespace of its own: their idle cost, and an edit of the JavaScript template.
//!
//! Traffic is every frame on a site's link, in both directions. The first site compiles the JavaScript engine and the others get
//! its machine code, because all share one machine. An edit is timed from `coracle deploy` until every site serves it.

use std::{fs, net::Ipv4Addr, path::PathBuf, time::Duration};

use futures::future::try_join_all;
use nemesis::machines::namespaces::Network;
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep},
};

use super::{CHANNEL, Hub, rollout};
use crate::{
    Arguments,
    command::{self, Log},
    error::BenchError,
    languages::{GREETING, Project},
    processes::Processes,
    report::{Report, median, progress},
    testbed::shell,
};

const EDITS: usize = 3;
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(1800);
/// Outlasts a site's first `coracle doctor` and its report.
const SETTLE_TIME: Duration = Duration::from_secs(75);
const SECONDS_PER_DAY: f64 = 86_400.0;
const COMPILED_CODE: &str = "agent/runtime/images/compiled";

struct Site {
    name: String,
    data_dir: PathBuf,
    process: Child,
    _network: Network,
}

pub async fn measure(
    arguments: &Arguments,
    hub: &mut Hub<'_>,
    project: &Project,
    report: &mut Report,
) -> Result<(), BenchError> {
    let mut sites = Vec::new();
    let mut measure = async || {
        // The first cluster has no hub.
        for number in 0..=arguments.sites {
            sites.push(Site::start(arguments, hub, number).await?);
        }
        measure_idle(arguments, &sites, report).await?;
        measure_edits(arguments, hub, project, &sites[1..], report).await?;
        rollout::measure(arguments, hub, &Vec::from_iter(sites[1..].iter().map(|site| site.name.as_str())), report)
            .await
    };
    let result = measure().await;

    // Each also stops its runtime.
    result.and(try_join_all(sites.iter_mut().map(|site| command::terminate(&mut site.process))).await.map(drop))
}

async fn measure_idle(arguments: &Arguments, clusters: &[Site], report: &mut Report) -> Result<(), BenchError> {
    let alone = &clusters[0];
    let sites = &clusters[1..];
    sleep(SETTLE_TIME).await;
    let before = traffic(sites)?;
    sleep(Duration::from_secs(arguments.idle_seconds)).await;

    let daily = |bytes: f64| bytes / 1e6 * SECONDS_PER_DAY / arguments.idle_seconds as f64;
    report.record("fleet: an idle site's traffic", "MB/day", daily(median(since(&before, sites)?)));
    let extra_memory = median(sites.iter().map(Site::anonymous_memory)) - alone.anonymous_memory();
    report.record("fleet: an idle site's anonymous memory, less that without a hub", "MB", extra_memory / 1e6);
    Ok(())
}

async fn measure_edits(
    arguments: &Arguments,
    hub: &Hub<'_>,
    project: &Project,
    sites: &[Site],
    report: &mut Report,
) -> Result<(), BenchError> {
    let mut deploy = hub.command();
    deploy.args(["deploy", "--channel", CHANNEL, "--timeout=900", "--waves=100%"]).arg(project.dir());
    deploy.env("CORACLE_CACHE_DIR", project.cache_dir(arguments)?);

    let follow = async |sites: &[Site]| {
        command::output(hub.command().args(["site", "follow", CHANNEL]).args(sites.iter().map(|site| &site.name))).await
    };
    follow(&sites[..1]).await?;
    command::output_within(DEPLOY_TIMEOUT, &mut deploy).await?;
    for site in &sites[1..] {
        let mut link = Command::new("cp");
        command::output(link.arg("-alfT").args([&sites[0], site].map(|site| site.data_dir.join(COMPILED_CODE))))
            .await?;
        follow(std::slice::from_ref(site)).await?;
    }
    command::output_within(DEPLOY_TIMEOUT, hub.command().args(["channel", "status", CHANNEL, "--wait"])).await?;

    let processes = Processes::Trees(sites.iter().filter_map(|site| site.process.id()).collect());
    let mut times = Vec::new();
    let mut kilobytes = Vec::new();
    for number in 0..EDITS {
        progress(&format!("edit {number}"));
        let source = project.original_source.replace(GREETING, &format!("Edit {number} from"));
        fs::write(project.source(), source).map_err(BenchError::file(project.source()))?;
        sleep(Duration::from_secs(arguments.settle_seconds)).await;

        let before = traffic(sites)?;
        let cpu_before = processes.cpu_with_exited_children();
        let started = Instant::now();
        command::output_within(DEPLOY_TIMEOUT, &mut deploy).await?;
        times.push(started.elapsed().as_secs_f64());
        kilobytes.push(median(since(&before, sites)?) / 1e3);
        progress(&format!(
            "each site used {:.2} s of CPU",
            (processes.cpu_with_exited_children() - cpu_before) / sites.len() as f64
        ));
    }
    report.record_rounds(format!("fleet: an edit reaches {} sites", sites.len()), "s", &times);
    report.record_rounds("fleet: a site's traffic for an edit", "kB", &kilobytes);
    Ok(())
}

impl Site {
    /// Number 0 gets no hub.
    async fn start(arguments: &Arguments, hub: &Hub<'_>, number: u8) -> Result<Self, BenchError> {
        let name = format!("site-{number}");
        let own = Network::own().map_err(BenchError::file("the network namespace"))?;
        let network = Network::new().map_err(BenchError::file("a network namespace"))?;
        let [gateway, ip] = [1, 2].map(|host| Ipv4Addr::new(172, 16, number, host));
        let link = format!("ip link add {name} type veth peer name eth0 netns {}", network.path());
        shell(&own, format!("{link}; ip address add {gateway}/24 dev {name}; ip link set {name} addrgenmode none up"))
            .await?;
        let up = format!("ip link set lo up; ip address add {ip}/24 dev eth0; ip link set eth0 addrgenmode none up");
        shell(&network, format!("{up}; ip route add default via {gateway}")).await?;

        let data_dir = hub.dir.path().join(&name);
        let (log, log_file) = Log::create(arguments, hub.dir.path(), &name)?;
        let mut up = Command::from(network.command(&arguments.coracle));
        up.args(["up", "--node-name=node", "--image-gc-high-threshold=100", "--data-dir"]).arg(&data_dir);
        if number > 0 {
            up.args(["--hub-access", "--site-name", &name, &format!("--hub=https://{}", Hub::address())]);
            up.arg("--hub-token-file").arg(hub.token_file());
        }

        let process = command::spawn_server(up, log_file.into()).await.map_err(|error| log.explain(error))?;
        Ok(Self { name, data_dir, process, _network: network })
    }

    fn anonymous_memory(&self) -> f64 {
        Processes::Trees(self.process.id().into_iter().collect()).usage().anonymous_memory
    }
}

/// Returns the bytes on each site's link so far.
fn traffic(sites: &[Site]) -> Result<Vec<f64>, BenchError> {
    sites.iter().map(|site| Ok(crate::idle_site::LinkBytes::of(&site.name)?.total())).collect()
}

fn since(before: &[f64], sites: &[Site]) -> Result<Vec<f64>, BenchError> {
    Ok(traffic(sites)?.iter().zip(before).map(|(now, before)| now - before).collect())
}
