//! Runs several claimants against one fake API server, in simulated time.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use component_base::entropy::SeededEntropy;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use kube::client::Body;
use parking_lot::Mutex;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use serde_json::Value;

use super::*;

/// One Node and its Lease.
#[derive(Default)]
struct Objects {
    claim: Option<String>,
    version: u64,
    renewals: u64,
}

struct Server {
    objects: Mutex<Objects>,
    changes: watch::Sender<()>,
}

impl Server {
    fn node(&self) -> Value {
        let objects = self.objects.lock();
        let annotations = objects.claim.as_ref().map(|claim| json!({ANNOTATION: claim}));
        json!({"metadata": {"name": "n", "resourceVersion": objects.version.to_string(), "annotations": annotations}})
    }

    fn client(self: &Arc<Self>, latency: Duration) -> Client {
        let server = self.clone();
        let handle = move |request| {
            let server = server.clone();
            async move {
                sleep(latency).await;
                let (status, body) = server.handle(request).await;
                sleep(latency).await;
                let response = Response::builder().status(status).body(Full::new(Bytes::from(body)));
                Ok::<_, Infallible>(response.expect("a valid response"))
            }
        };
        Client::new(tower::service_fn(handle), "default")
    }

    async fn handle(&self, request: Request<Body>) -> (StatusCode, String) {
        let (parts, body) = request.into_parts();
        let query = parts.uri.query().unwrap_or_default();
        if parts.uri.path().contains("/leases/") {
            let mut objects = self.objects.lock();
            objects.renewals += u64::from(parts.method == Method::PATCH);
            let time = format!("{}-01-01T00:00:00.000000Z", 2000 + objects.renewals);
            return (StatusCode::OK, json!({"metadata": {}, "spec": {"renewTime": time}}).to_string());
        }

        if let Some(since) = query.split('&').find_map(|pair| pair.strip_prefix("resourceVersion=")) {
            let mut changes = self.changes.subscribe();
            changes.wait_for(|()| self.objects.lock().version.to_string() != since).await.expect("a sender");
            return (StatusCode::OK, format!("{{\"type\":\"MODIFIED\",\"object\":{}}}\n", self.node()));
        }

        if parts.uri.path().ends_with("/nodes") {
            let node = self.node();
            let metadata = json!({"resourceVersion": node["metadata"]["resourceVersion"]});
            return (StatusCode::OK, json!({"metadata": metadata, "items": [node]}).to_string());
        }

        if parts.method == Method::PATCH {
            let patch: Value = serde_json::from_slice(&body.collect().await.expect("a body").to_bytes()).expect("JSON");
            if patch["metadata"]["resourceVersion"] != self.node()["metadata"]["resourceVersion"] {
                return (StatusCode::CONFLICT, json!({"status": "Failure", "code": 409}).to_string());
            }
            let mut objects = self.objects.lock();
            objects.claim = patch["metadata"]["annotations"][ANNOTATION].as_str().map(str::to_owned);
            objects.version += 1;
            drop(objects);
            self.changes.send_replace(());
        }

        let mut node = self.node();
        if self.objects.lock().renewals > 0 {
            node["status"] = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        }
        (StatusCode::OK, node.to_string())
    }
}

/// Starts a host after `delay`, with a kubelet that renews the Lease through the gate.
fn start_host(server: &Arc<Server>, number: u64, machine: u8, delay: Duration, latency: Duration) -> Gate {
    let client = server.client(latency);
    let entropy = SeededEntropy::new(number);
    let mut claimant = Claimant::new(client.clone(), "n", None, Path::new("/nonexistent"), None, &entropy);
    claimant.candidate.claim.host = HostId { machine: machine.to_string(), nics: Default::default() };
    let gate = claimant.gate();

    let kubelet = gate.client(client);
    tokio::spawn(async move {
        loop {
            let renewal = Request::patch("/leases/n").body(Body::empty()).expect("a valid request");
            let is_renewed = kubelet.send(renewal).await.is_ok();
            sleep(Duration::from_secs(if is_renewed { 10 } else { 1 })).await;
        }
    });
    tokio::spawn(async move {
        sleep(delay).await;
        claimant.run().await;
    });
    gate
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Hosts with the same `machine` are indistinguishable.
    #[test]
    fn exactly_one_of_several_clones_keeps_the_node(hosts in vec((0..3_u8, 0..300_u64, 1..50_u64), 2..5)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let phases = runtime.expect("a runtime").block_on(async {
            let server = Arc::new(Server { objects: Mutex::default(), changes: watch::Sender::default() });
            let start = |(number, &(machine, delay, latency))| {
                start_host(&server, number, machine, Duration::from_millis(delay), Duration::from_millis(latency))
            };
            let gates: Vec<Gate> = (0..).zip(&hosts).map(start).collect();
            sleep(Duration::from_secs(60)).await;
            gates.iter().map(|gate| gate.0.borrow().clone()).collect::<Vec<_>>()
        });

        let admitted = phases.iter().filter(|phase| **phase == Phase::Admitted).count();
        let rejected = phases.iter().filter(|phase| matches!(phase, Phase::Rejected(_))).count();
        prop_assert_eq!((admitted, rejected), (1, hosts.len() - 1), "{:?}", phases);
    }
}
