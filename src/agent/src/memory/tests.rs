use std::{
    convert::Infallible,
    sync::atomic::{AtomicUsize, Ordering},
};

use component_base::clock::ManualClock;
use futures::{StreamExt, stream::BoxStream};
use http::StatusCode;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::{
    Api,
    runtime::{
        WatchStreamExt, watcher,
        watcher::{Config, Event},
    },
};
use parking_lot::Mutex;
use serde_json::json;

use super::*;

/// A server that has one pod, and one Secret for it, and says nothing in watches but what it is told to.
struct Server {
    is_there: watch::Sender<bool>,
    pods: Mutex<Value>,
    asked: AtomicUsize,
}

impl Server {
    fn new(is_there: bool) -> Arc<Self> {
        let spec = json!({"containers": [], "volumes": [{"name": "v", "secret": {"secretName": "key"}}]});
        let pod = json!({"metadata": {"namespace": "d", "name": "p", "uid": "u"}, "spec": spec});
        Arc::new(Self {
            is_there: watch::Sender::new(is_there),
            pods: Mutex::new(json!([pod])),
            asked: AtomicUsize::default(),
        })
    }

    fn client(self: &Arc<Self>) -> Client {
        let server = self.clone();
        Client::new(tower::service_fn(move |request: Request<Body>| server.clone().answer(request)), "default")
    }

    async fn answer(self: Arc<Self>, request: Request<Body>) -> Result<Response<Full<Bytes>>, Infallible> {
        self.is_there.subscribe().wait_for(|is_there| *is_there).await.expect("it is asked");
        self.asked.fetch_add(1, Ordering::SeqCst);
        if request.uri().query().is_some_and(|query| query.contains("watch=")) {
            std::future::pending::<()>().await;
        }
        let items = match request.uri().path() {
            "/api/v1/pods" => self.pods.lock().clone(),
            "/api/v1/namespaces/d/secrets" => {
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

/// An agent from its start to its end.
struct Agent {
    memory: Arc<Memory>,
    tasks: Tasks,
}

impl Agent {
    fn start(folder: &Path, server: &Arc<Server>) -> Self {
        let (tasks, clock) = (Tasks::new(), Arc::new(ManualClock::new(jiff::Timestamp::UNIX_EPOCH)));
        let memory = Memory::open(folder, server.client(), "n", clock, &tasks).expect("a folder");
        Self { memory, tasks }
    }

    /// What becomes of the pods of this node.
    fn pods(&self) -> BoxStream<'static, Event<Pod>> {
        let pods = api_client::watcher(Api::all(self.memory.client()), Config::default().fields("spec.nodeName=n"));
        pods.default_backoff().filter_map(|event| async { event.ok() }).boxed()
    }

    async fn secret(&self) -> Option<Secret> {
        let named = kube::api::ListParams::default().fields("metadata.name=key");
        Api::namespaced(self.memory.client(), "d").list(&named).await.expect("an answer").items.pop()
    }
}

/// The names in the next whole list.
async fn listed(pods: &mut BoxStream<'static, Event<Pod>>) -> Vec<String> {
    let mut names = Vec::new();
    loop {
        match pods.next().await.expect("a watch does not end") {
            Event::Init => names.clear(),
            Event::InitApply(pod) => names.extend(pod.metadata.name),
            Event::InitDone => return names,
            event => panic!("{event:?} is not listed"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_starts_alone_knows_what_it_had_until_a_server_says_otherwise() {
    let folder = tempfile::tempdir().expect("a folder");
    let server = Server::new(true);
    let agent = Agent::start(folder.path(), &server);
    assert_eq!((listed(&mut agent.pods()).await, agent.secret().await.is_some()), (vec!["p".to_owned()], true));
    assert!(agent.memory.has_listed_pods());
    agent.tasks.drain().await;

    server.is_there.send_replace(false);
    let (agent, asked) = (Agent::start(folder.path(), &server), server.asked.load(Ordering::SeqCst));
    let mut pods = agent.pods();
    assert_eq!(listed(&mut pods).await, ["p"]);
    assert_eq!(agent.secret().await.and_then(|secret| secret.data).expect("it is whole")["k"].0, b"v");
    assert_eq!((server.asked.load(Ordering::SeqCst), agent.memory.has_listed_pods()), (asked, false));
    *server.pods.lock() = json!([]);
    server.is_there.send_replace(true);
    assert_eq!(listed(&mut pods).await, [""; 0], "it lists anew by itself");
    assert!(agent.memory.has_listed_pods());
    agent.tasks.drain().await;
    assert!(
        !std::fs::read_to_string(folder.path().join("answers")).expect("text").contains("dg=="),
        "it went with its pod"
    );
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_there_is_never_answered_for() {
    let folder = tempfile::tempdir().expect("a folder");
    let server = Server::new(true);
    let agent = Agent::start(folder.path(), &server);
    listed(&mut agent.pods()).await;
    agent.tasks.drain().await;
    *server.pods.lock() = json!([]);
    server.is_there.send_replace(false);
    let agent = Agent::start(folder.path(), &server);
    let mut pods = agent.pods();
    let late = async {
        sleep(PATIENCE / 2).await;
        server.is_there.send_replace(true);
    };
    let (names, ()) = tokio::join!(listed(&mut pods), late);
    assert_eq!(names, [""; 0]);
    agent.tasks.drain().await;
}
