use std::{
    convert::Infallible,
    sync::atomic::{AtomicUsize, Ordering},
};

use component_base::{OsEntropy, clock::ManualClock};
use futures::{StreamExt, stream::BoxStream};
use http::StatusCode;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::{
    Api,
    runtime::{
        WatchStreamExt,
        watcher::{Config, Event},
    },
};
use parking_lot::Mutex;
use serde_json::json;

use super::*;

/// A fake API server with one Pod and its Secret. Watches never send events.
struct Server {
    is_up: watch::Sender<bool>,
    pods: Mutex<Value>,
    requests: AtomicUsize,
}

impl Server {
    fn new(is_up: bool) -> Arc<Self> {
        let spec = json!({"containers": [], "volumes": [{"name": "v", "secret": {"secretName": "key"}}]});
        let pod = json!({"metadata": {"namespace": "d", "name": "p", "uid": "u"}, "spec": spec});
        Arc::new(Self {
            is_up: watch::Sender::new(is_up),
            pods: Mutex::new(json!([pod])),
            requests: AtomicUsize::default(),
        })
    }

    fn client(self: &Arc<Self>) -> Client {
        let server = self.clone();
        Client::new(tower::service_fn(move |request: Request<Body>| server.clone().handle(request)), "default")
    }

    async fn handle(self: Arc<Self>, request: Request<Body>) -> Result<Response<Full<Bytes>>, Infallible> {
        self.is_up.subscribe().wait_for(|is_up| *is_up).await.expect("the sender is alive");
        self.requests.fetch_add(1, Ordering::SeqCst);
        if request.uri().query().is_some_and(|query| query.contains("watch=")) {
            std::future::pending::<()>().await;
        }

        let items = match request.uri().path() {
            "/api/v1/pods" => self.pods.lock().clone(),
            "/api/v1/namespaces/d/secrets" | "/api/v1/namespaces/coracle-system/secrets" => {
                json!([{"metadata": {"namespace": "d", "name": "key"}, "data": {"k": "dg=="}}])
            }
            _ => Value::Null,
        };
        let mut response =
            Response::new(Full::from(json!({"metadata": {"resourceVersion": "7"}, "items": items}).to_string()));
        if items.is_null() {
            *response.status_mut() = StatusCode::NOT_FOUND;
        }
        Ok(response)
    }
}

/// One run of an agent.
struct Agent {
    cache: Arc<OfflineCache>,
    tasks: Tasks,
}

impl Agent {
    fn start(dir: &Path, server: &Arc<Server>) -> Self {
        let tasks = Tasks::new();
        let clock = Arc::new(ManualClock::new(jiff::Timestamp::UNIX_EPOCH));
        let codec = LineCodec::open(dir.join("keys"), Arc::new(OsEntropy));
        let cache = OfflineCache::open(dir, codec, server.client(), "n", SERVER_WAIT, clock, &tasks)
            .expect("a temporary directory");
        Self { cache, tasks }
    }

    /// Watches the node's Pods.
    fn pods(&self) -> BoxStream<'static, Event<Arc<Pod>>> {
        let pods = api_client::watcher(Api::all(self.cache.client()), Config::default().fields("spec.nodeName=n"));
        pods.default_backoff().filter_map(|event| async { event.ok() }).boxed()
    }

    async fn secret(&self) -> Option<Secret> {
        let named = kube::api::ListParams::default().fields("metadata.name=key");
        Api::namespaced(self.cache.client(), "d").list(&named).await.expect("a response").items.pop()
    }
}

/// The names in the next complete list.
async fn next_list(pods: &mut BoxStream<'static, Event<Arc<Pod>>>) -> Vec<String> {
    let mut names = Vec::new();
    loop {
        match pods.next().await.expect("a watch does not end") {
            Event::Init => names.clear(),
            Event::InitApply(pod) => names.extend(pod.metadata.name.clone()),
            Event::InitDone => return names,
            event => panic!("{event:?} is not listed"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn offline_node_is_served_from_the_cache_until_a_server_responds() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let server = Server::new(true);
    let agent = Agent::start(dir.path(), &server);
    assert_eq!((next_list(&mut agent.pods()).await, agent.secret().await.is_some()), (vec!["p".to_owned()], true));
    assert!(agent.cache.has_listed_pods());
    agent.tasks.drain().await;

    server.is_up.send_replace(false);
    let agent = Agent::start(dir.path(), &server);
    let requests = server.requests.load(Ordering::SeqCst);
    let mut pods = agent.pods();
    assert_eq!(next_list(&mut pods).await, ["p"]);
    assert_eq!(agent.secret().await.and_then(|secret| secret.data).expect("the Secret's data")["k"].0, b"v");
    assert_eq!((server.requests.load(Ordering::SeqCst), agent.cache.has_listed_pods()), (requests, false));

    *server.pods.lock() = json!([]);
    server.is_up.send_replace(true);
    assert_eq!(next_list(&mut pods).await, [""; 0], "the watcher lists again");
    assert!(agent.cache.has_listed_pods());

    agent.tasks.drain().await;
    let journal = std::fs::read_to_string(dir.path().join("answers")).expect("text");
    assert!(
        !journal.contains("dg==") && !journal.lines().any(|text| line::is_encrypted(text.as_bytes())),
        "the Secret is evicted with its Pod"
    );
}

#[tokio::test(start_paused = true)]
async fn cache_is_not_served_if_a_server_responds_in_time() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let server = Server::new(true);
    let agent = Agent::start(dir.path(), &server);
    next_list(&mut agent.pods()).await;
    agent.tasks.drain().await;
    *server.pods.lock() = json!([]);
    server.is_up.send_replace(false);

    let agent = Agent::start(dir.path(), &server);
    let mut pods = agent.pods();
    let late = async {
        sleep(SERVER_WAIT / 2).await;
        server.is_up.send_replace(true);
    };
    let (names, ()) = tokio::join!(next_list(&mut pods), late);
    assert_eq!(names, [""; 0]);
    agent.tasks.drain().await;
}

#[tokio::test(start_paused = true)]
async fn erased_virtual_hosts_are_not_served_offline() {
    let count = async |agent: &Agent| {
        let selector = kube::api::ListParams::default().labels(ingress_config::secret::LABEL);
        let secrets = Api::<Secret>::namespaced(agent.cache.client(), ingress_config::secret::NAMESPACE);
        secrets.list(&selector).await.expect("a response").items.len()
    };

    for (erases, expected) in [(false, 1), (true, 0)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let server = Server::new(true);
        let agent = Agent::start(dir.path(), &server);
        next_list(&mut agent.pods()).await;
        assert_eq!(count(&agent).await, 1);
        if erases {
            agent.cache.erase_virtual_hosts();
        }
        agent.tasks.drain().await;

        server.is_up.send_replace(false);
        assert_eq!(count(&Agent::start(dir.path(), &server)).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn entries_of_a_former_node_name_are_deleted() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("answers");
    let open = || Journal::open(&path, LineCodec::open(dir.path().join("keys"), Arc::new(OsEntropy))).expect("open");
    let mut journal = open().0;
    journal.set("pods//former", "d/p", &json!({}));
    journal.write().expect("write succeeds");

    Agent::start(dir.path(), &Server::new(false)).tasks.drain().await;

    assert!(open().1.is_empty());
}
