//! `bench components`: memory and first-request latency of many different components on one node.
//!
//! 1,000 components (`--components`) are derived from `hello-http` by changing one instruction and the greeting. Each
//! has its own image, is compiled separately, and runs in its own Deployment. When all are idle, each Pod gets one
//! request on a new connection, which must return its greeting, and then a second. The compiled code is in the page
//! cache.

use std::{
    fs,
    net::SocketAddr,
    num::NonZeroUsize,
    thread,
    time::{Duration, Instant},
};

use futures::{StreamExt, TryStreamExt, stream};
use wasmparser::{Operator, Parser, Payload};

use crate::{
    Arguments,
    cluster::{Cluster, PodSummary, Workload},
    deadline::with_deadline,
    error::BenchError,
    load,
    report::{Report, progress},
    testbed::with_new_cluster,
};

/// A component's number replaces a two-byte signed LEB128 constant.
pub const MAX_COMPONENTS: u64 = 1 << 13;
const APP: &str = "component";
/// The end of `hello-http`'s default greeting.
const GREETING: &[u8] = b"a WebAssembly component";
const CONCURRENT_CREATES: usize = 16;

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let guest = fs::read(&arguments.guest).map_err(BenchError::file(&arguments.guest))?;
    let template = Template::new(guest).ok_or_else(|| {
        BenchError::Other(format!("failed to derive components: {} is not hello-http", arguments.guest.display()))
    })?;
    with_new_cluster(arguments, async |cluster| measure_on(arguments, cluster, &template, report).await)
}

async fn measure_on(
    arguments: &Arguments,
    cluster: &Cluster,
    template: &Template,
    report: &mut Report,
) -> Result<(), BenchError> {
    let count = arguments.components;
    let name = |what: &str| format!("{count} components: {what}");
    let image = |number: usize| format!("coracle.local/{APP}-{number}:v1");
    let empty = cluster.processes.settled_usage(arguments).await;

    progress(&format!("components: importing and compiling {count} components"));
    let dir = arguments.temp_dir()?;
    let started = Instant::now();
    let import = async |number: usize| {
        let path = dir.path().join(format!("{number}.wasm"));
        fs::write(&path, template.instantiate(number)).map_err(BenchError::file(&path))?;
        cluster.import(&path, &image(number)).await
    };
    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    stream::iter(0..count).map(import).buffer_unordered(cores).try_collect::<()>().await?;
    report.record(name("time to import and compile"), "s", started.elapsed().as_secs_f64());

    let started = Instant::now();
    let deploy = async |number: usize| {
        cluster.deploy(&Workload::new(&format!("{APP}-{number}"), &image(number), arguments.port).app(APP)).await
    };
    let deployed = stream::iter(0..count).map(deploy).buffer_unordered(CONCURRENT_CREATES).try_collect();
    let ((), pods) = tokio::try_join!(deployed, cluster.ready(APP, count))?;
    report.record(name("time to Ready"), "s", started.elapsed().as_secs_f64());
    let ready = cluster.processes.settled_usage(arguments).await;

    let first = request_each(&pods, arguments.port).await?;
    report.record_latencies(name("first request"), &first);
    report.record(name("slowest first request"), "ms", first.iter().max().map_or(0.0, |time| time.as_secs_f64() * 1e3));
    report.record_latencies(name("second request"), &request_each(&pods, arguments.port).await?);
    let served = cluster.processes.settled_usage(arguments).await;

    for (when, usage) in [("before the requests", ready), ("after the requests", served)] {
        let per_component = |bytes: f64| bytes / 1e3 / count as f64;
        report.record(name(&format!("memory {when} (PSS)")), "MB", usage.memory / 1e6);
        report.record(name(&format!("memory per component {when}")), "kB", per_component(usage.memory - empty.memory));
        let runtime = per_component(usage.runtime_memory - empty.runtime_memory);
        report.record(name(&format!("memory per component {when}, runtime")), "kB", runtime);
    }
    report.record(name("file descriptors per component"), "", (served.descriptors - empty.descriptors) / count as f64);
    Ok(())
}

/// Sends one request to each Pod in turn, and checks that its own component responds.
async fn request_each(pods: &[PodSummary], port: u16) -> Result<Vec<Duration>, BenchError> {
    let mut times = Vec::new();
    for pod in pods {
        let number = pod.name().split('-').nth(1).and_then(|number| number.parse().ok());
        let number = number.ok_or_else(|| BenchError::Other(format!("unexpected Pod {}", pod.name())))?;
        let address = SocketAddr::new(pod.ip()?, port);
        let expected = greeting(number);

        let started = Instant::now();
        with_deadline(&format!("a response from Pod {}", pod.name()), load::expect_ok(address, "/", &expected)).await?;
        times.push(started.elapsed());
    }
    Ok(times)
}

fn greeting(number: usize) -> String {
    format!("component {number:0width$}", width = GREETING.len() - "component ".len())
}

/// `hello-http`, and the offsets at which its variants differ.
struct Template {
    bytes: Vec<u8>,
    /// In the data section.
    greeting: usize,
    /// In the code section: the operand that is the status code for unknown paths.
    status: usize,
}

impl Template {
    fn new(bytes: Vec<u8>) -> Option<Self> {
        let greeting = bytes.windows(GREETING.len()).position(|window| window == GREETING)?;
        let status = Parser::new(0).parse_all(&bytes).find_map(|payload| {
            let Ok(Payload::CodeSectionEntry(body)) = payload else { return None };
            let mut operators = body.get_operators_reader().ok()?.into_iter_with_offsets().map_while(Result::ok);
            let (_, offset) = operators.find(|(operator, _)| matches!(operator, Operator::I32Const { value: 404 }))?;
            Some(offset as usize + 1)
        })?;
        Some(Self { bytes, greeting, status })
    }

    /// Returns a component whose code and data differ from those of every other `number`.
    fn instantiate(&self, number: usize) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        bytes[self.greeting..][..GREETING.len()].copy_from_slice(greeting(number).as_bytes());
        bytes[self.status..][..2].copy_from_slice(&[0x80 | (number & 0x7f) as u8, (number >> 7) as u8]);
        bytes
    }
}
