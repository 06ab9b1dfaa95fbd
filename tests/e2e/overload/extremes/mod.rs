//! Every field of every kind at its extremes, on a node with 512 MiB. These tests require root.
//!
//! The server must answer each request in time linear in its size, become idle afterwards, and keep serving an Ingress.

mod cases;

use std::{fs, net::SocketAddr, thread, time::Duration};

use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};

use self::cases::Case;
use crate::{
    api::client::{Client, Message},
    cluster::{Cluster, anonymous_memory_mib},
    http,
    manifest::Pod,
    memory_cgroup::Cgroup,
    ports::free_port,
};

const SAMPLE_SIZE: usize = 30;
/// A request may take this many times the CPU time of creating a ConfigMap with 40,000 keys, so that the limit suits any host and build.
const COST_FACTOR_MAX: u32 = 30;
const JSON: &str = "application/json";
const APPLY: &str = "application/apply-patch+yaml";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const MERGE: &str = "application/merge-patch+json";

#[test]
fn sample_of_extreme_objects_spares_the_server() {
    test_support::require_root!();
    let resources = cases::resources();
    let cases = cases::all(&resources);
    check("extremes-sample", cases.sample(&mut StdRng::seed_from_u64(1), SAMPLE_SIZE));
}

/// `EXTREMES` selects the cases whose description contains each of its words.
#[test]
fn sweep_of_extreme_objects_spares_the_server() {
    test_support::require_root!();
    let resources = cases::resources();
    let filter = std::env::var("EXTREMES").unwrap_or_default();
    let is_selected = |case: &&Case<'_>| filter.split_whitespace().all(|word| case.to_string().contains(word));
    check("extremes-sweep", cases::all(&resources).iter().filter(is_selected));
}

#[expect(clippy::print_stderr, reason = "after a failure, the last line names the case before it")]
fn check<'a>(name: &str, cases: impl Iterator<Item = &'a Case<'a>>) {
    let cgroup = Cgroup::new(name);
    let server = Server::start(&cgroup);
    let keys: Value = (0..40_000).map(|number| (format!("k{number}"), json!(""))).collect();
    let reference = json!({"metadata": {"name": "reference"}, "data": keys});
    let (created, reference_cost) = server.send("POST", "/api/v1/namespaces/default/configmaps", JSON, &reference);
    assert_eq!(created.code(), 201, "{}", created.text());

    let mut costly = Vec::new();
    for case in cases {
        let cost = server.run(case);
        eprintln!("{case}: {cost:?}, {} MiB", anonymous_memory_mib(server.cluster.pid()));
        if cost > reference_cost * COST_FACTOR_MAX {
            costly.push(format!("{case}: {cost:?}"));
        }
    }

    assert!(costly.is_empty(), "the reference took {reference_cost:?}: {costly:#?}");
    cgroup.assert_nothing_else_was_killed(&server.cluster);
}

struct Server {
    client: Client,
    cluster: Cluster,
    ingress: SocketAddr,
}

impl Server {
    fn start(cgroup: &Cgroup) -> Self {
        let port = free_port();
        let cluster = cgroup.start_cluster(&["--ingress-http-port", &port.to_string(), "--ingress-https-port", "0"]);
        cluster.apply(cases::CRD);
        cluster.wait_until_established("crd/widgets.example.test");

        cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
        cluster.apply(&Pod::http("app").metadata("labels: {app: app}"));
        cluster.kubectl(&["expose", "pod/app"]);
        cluster.kubectl(&["create", "ingress", "app", "--rule=app.example.com/*=app:8080"]);

        let server = Self { client: Client::new(&cluster), cluster, ingress: ([127, 0, 0, 1], port).into() };
        server.cluster.poll(|| server.check_ingress());
        server
    }

    fn check_ingress(&self) -> Result<(), String> {
        let response = http::get_from_host(self.ingress, "app.example.com", "/").map_err(|error| error.to_string())?;
        if response.code == 200 { Ok(()) } else { Err(format!("{response:?}")) }
    }

    /// Creates, updates, patches and applies the object, and then deletes it. Returns the highest CPU time of a request.
    fn run(&self, case: &Case<'_>) -> Duration {
        let resource = case.resource;
        let name = resource.object["metadata"]["name"].as_str().expect("a name");
        let url = format!("{}/{name}", resource.collection);

        // The extreme shrinks until the request passes the size limits, and reaches validation and storage.
        let mut divisors = &case.divisors()[..];
        let mut cost = Duration::ZERO;
        let mut send = |method: &str, url: &str, media_type: &str, version: usize, revision: &Value| loop {
            let mut object = case.object(divisors[0], version);
            object["metadata"]["resourceVersion"] = revision.clone();
            let (response, used) = self.send(method, url, media_type, &object);
            cost = cost.max(used);
            assert!(!response.text().contains("panic"), "{case}: {}", self.cluster.last_logs());

            if response.code() != 413 || divisors.len() == 1 {
                break;
            }
            divisors = &divisors[1..];
        };

        send("POST", &resource.collection, JSON, 0, &Value::Null);
        if resource.is_stored {
            if self.client.get(&url).code() == 404 {
                let (created, _) = self.send("POST", &resource.collection, JSON, &resource.object);
                assert_eq!(created.code(), 201, "{case}: {}", created.text());
            }

            let target = if case.is_status() { format!("{url}/status") } else { url.clone() };
            self.wait_until_idle(case);
            send("PUT", &target, JSON, 1, &self.client.get(&url).json()["metadata"]["resourceVersion"]);
            send("PATCH", &target, STRATEGIC, 0, &Value::Null);
            send("PATCH", &format!("{target}?fieldManager=test&force=true"), APPLY, 1, &Value::Null);
            self.wait_until_idle(case);
            self.delete(&url);
            self.wait_until_idle(case);
        }

        assert_eq!(self.client.get("/readyz").code(), 200, "{case}");
        assert_eq!(self.check_ingress(), Ok(()), "{case}");
        cost
    }

    /// Returns the response, and the CPU time that the server's process has used meanwhile.
    fn send(&self, method: &str, url: &str, media_type: &str, object: &Value) -> (Message, Duration) {
        let body = object.to_string();
        let before = self.cpu_time();
        let response = self.client.send(method, url, &[&format!("Content-Type: {media_type}")], &body);
        (response, self.cpu_time().saturating_sub(before))
    }

    fn delete(&self, url: &str) {
        self.send("DELETE", url, JSON, &json!({"gracePeriodSeconds": 0, "propagationPolicy": "Background"}));
        self.cluster.poll(|| {
            let (response, _) = self.send("PATCH", url, MERGE, &json!({"metadata": {"finalizers": null}}));
            if response.code() == 404 { Ok(()) } else { Err(format!("{url} still exists")) }
        });
    }

    /// Waits until the controllers, the scheduler and the kubelet have finished with an object.
    fn wait_until_idle(&self, case: &Case<'_>) {
        self.cluster.poll(|| {
            let threads = fs::read_dir(format!("/proc/{}/task", self.cluster.pid())).expect("the server is running");
            let states: Vec<_> = threads.flatten().map(|thread| thread.path().join("stat")).collect();
            let is_busy = || {
                states.iter().any(|path| {
                    fs::read_to_string(path).is_ok_and(|stat| stat.contains(") R ") || stat.contains(") D "))
                })
            };
            for _ in 0..3 {
                if is_busy() {
                    return Err(format!("{case}: the server stays busy"));
                }
                thread::sleep(Duration::from_millis(1));
            }
            Ok(())
        });
    }

    fn cpu_time(&self) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.cluster.pid())).expect("the server is running");
        let (_, fields) = stat.rsplit_once(')').expect("a name");
        let user_and_system = fields.split_whitespace().skip(11).take(2);
        Duration::from_millis(10) * user_and_system.map(|ticks| ticks.parse::<u32>().expect("a number")).sum()
    }
}
