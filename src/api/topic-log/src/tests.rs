//! Runs a leader, agents and workers' followers on a paused clock, over links that fail.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use component_base::{SharedEntropy, entropy::SeededEntropy};
use futures::{FutureExt, future::pending};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{App, BODY_BYTES_MAX, Broker, Call, Follower, NodeBroker, RETENTION, Reply, Request, Transport};

const SETTLE: Duration = Duration::from_secs(100);

fn app(namespace: &str, name: &str) -> App {
    App { namespace: namespace.to_owned(), name: name.to_owned() }
}

fn chat() -> App {
    app("team", "chat")
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Link {
    Up,
    Refusing,
    BlackHole,
    /// Calls take effect, but their publishers get no acknowledgement.
    LosingReplies,
}

/// A client that reconnects at once after a gap.
#[derive(Debug)]
struct Session {
    started_at: Instant,
    messages: Vec<u32>,
}

struct Node {
    broker: Arc<NodeBroker>,
    link: watch::Sender<Link>,
    sessions: Arc<Mutex<Vec<Session>>>,
}

impl Node {
    fn messages(&self) -> Vec<Vec<u32>> {
        self.sessions.lock().iter().map(|session| session.messages.clone()).collect()
    }
}

struct Cluster {
    entropy: SharedEntropy,
    leader: watch::Sender<Arc<Broker>>,
    nodes: Vec<Node>,
    clients: JoinSet<()>,
}

impl Cluster {
    /// Starts nodes that have one client each.
    async fn start(nodes: usize) -> Self {
        let entropy: SharedEntropy = Arc::new(SeededEntropy::new(1));
        let leader = watch::Sender::new(Broker::new(entropy.clone()));
        let mut cluster = Self { entropy, leader, nodes: Vec::new(), clients: JoinSet::new() };
        for _ in 0..nodes {
            cluster.add_node();
        }
        sleep(Duration::from_millis(10)).await;
        cluster
    }

    fn add_node(&mut self) {
        let link = watch::Sender::new(Link::Up);
        let leader = self.leader.clone();
        let state = link.clone();
        let servers: Transport = Arc::new(move |request| send(state.subscribe(), leader.subscribe(), request).boxed());
        let broker = NodeBroker::new(servers, self.entropy.clone());

        let agent = broker.clone();
        let follower = Follower::new(Arc::new(move |request| agent.clone().execute(request).boxed()), chat());
        let sessions = Arc::default();
        self.clients.spawn(record(follower, Arc::clone(&sessions)));
        self.nodes.push(Node { broker, link, sessions });
    }

    async fn publish(&self, node: usize, number: u32) -> Reply {
        let call = Call::publish(number.to_le_bytes().to_vec().into(), &*self.entropy);
        let reply = self.nodes[node].broker.clone().execute(chat().request(call)).await;
        sleep(Duration::from_millis(10)).await;
        reply
    }

    fn fail_over(&self) {
        self.leader.send_replace(Broker::new(self.entropy.clone()));
    }
}

async fn send(mut link: watch::Receiver<Link>, mut leader: watch::Receiver<Arc<Broker>>, request: Request) -> Reply {
    let unavailable = Reply::Unavailable("the link is down".to_owned());
    let state = *link.borrow_and_update();
    let broker = leader.borrow_and_update().clone();
    let is_follow = matches!(request.call, Some(Call::Follow(_)));
    let app = request.app();

    sleep(Duration::from_millis(1)).await;
    let call = async {
        match state {
            Link::Refusing => unavailable.clone(),
            Link::BlackHole => pending().await,
            Link::LosingReplies if !is_follow => {
                broker.execute(&app, request.call).await;
                pending().await
            }
            Link::Up | Link::LosingReplies => broker.execute(&app, request.call).await,
        }
    };
    tokio::select! {
        biased;
        _ = link.changed() => unavailable.clone(),
        _ = leader.changed() => unavailable.clone(),
        reply = call => reply,
    }
}

async fn record(mut follower: Follower, sessions: Arc<Mutex<Vec<Session>>>) {
    let new_session = || Session { started_at: Instant::now(), messages: Vec::new() };
    sessions.lock().push(new_session());
    loop {
        let update = follower.next().await;
        let mut sessions = sessions.lock();
        if update.has_gap {
            sessions.push(new_session());
        }

        let session = sessions.last_mut().expect("a session");
        for message in update.messages.into_iter().flatten().filter(|it| it.published_at >= session.started_at) {
            session.messages.push(u32::from_le_bytes(message.body[..].try_into().expect("a number")));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn all_nodes_receive_all_messages_in_one_order() {
    let cluster = Cluster::start(3).await;

    for number in 0..9 {
        assert_eq!(cluster.publish(number as usize % 3, number).await, Reply::Done(()));
    }
    sleep(10 * SETTLE).await;

    for node in &cluster.nodes {
        assert_eq!(node.messages(), [Vec::from_iter(0..9)]);
    }
}

#[tokio::test(start_paused = true)]
async fn short_outage_of_a_follower_loses_nothing() {
    let cluster = Cluster::start(2).await;

    cluster.nodes[1].link.send_replace(Link::Refusing);
    cluster.publish(0, 1).await;
    sleep(RETENTION / 5).await;
    cluster.nodes[1].link.send_replace(Link::Up);
    sleep(SETTLE).await;

    assert_eq!(cluster.nodes[1].messages(), [[1]]);
}

#[tokio::test(start_paused = true)]
async fn node_without_a_leader_delivers_locally_and_later_reports_a_gap_everywhere() {
    let cluster = Cluster::start(2).await;

    cluster.nodes[0].link.send_replace(Link::Refusing);
    assert_eq!(cluster.publish(0, 1).await, Reply::DoneLocally(()));
    assert_eq!(cluster.nodes[0].messages(), [[1]]);
    assert_eq!(cluster.nodes[1].messages(), [Vec::<u32>::new()]);

    cluster.nodes[0].link.send_replace(Link::Up);
    sleep(SETTLE).await;
    assert_eq!(cluster.publish(0, 2).await, Reply::Done(()));
    assert_eq!(cluster.nodes[0].messages(), [vec![1], vec![2]]);
    assert_eq!(cluster.nodes[1].messages(), [vec![], vec![2]]);
}

#[tokio::test(start_paused = true)]
async fn lasting_outage_is_reported_once() {
    let cluster = Cluster::start(1).await;

    cluster.nodes[0].link.send_replace(Link::Refusing);
    sleep(10 * SETTLE).await;

    assert_eq!(cluster.nodes[0].messages().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn lost_acknowledgement_does_not_duplicate_the_message() {
    let cluster = Cluster::start(1).await;
    cluster.nodes[0].link.send_replace(Link::LosingReplies);
    sleep(Duration::from_secs(1)).await;

    assert_eq!(cluster.publish(0, 1).await, Reply::DoneLocally(()));

    assert_eq!(cluster.nodes[0].messages(), [[1]]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_left_after_the_last_client() {
    let mut cluster = Cluster::start(2).await;
    cluster.publish(0, 1).await;

    cluster.clients.shutdown().await;
    sleep(3 * SETTLE).await;

    assert!(cluster.nodes.iter().all(|node| node.broker.is_idle()));
    assert!(cluster.leader.borrow().is_empty());
}

/// Publishes the largest messages until one is rejected, and returns their number.
async fn fill(broker: &Arc<Broker>, app: &App) -> usize {
    let call = Call::publish(vec![0; BODY_BYTES_MAX].into(), &SeededEntropy::new(1));
    let mut count = 0;
    loop {
        match broker.execute(app, Some(call.clone())).await {
            Reply::Done(()) => count += 1,
            Reply::Throttled(_) => return count,
            _ => panic!("unexpected reply"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn flood_is_throttled_and_leaves_capacity_for_other_namespaces() {
    let broker = Broker::new(Arc::new(SeededEntropy::new(1)));

    let mut counts = Vec::new();
    for name in ["a", "b", "c", "d", "e"] {
        counts.push(fill(&broker, &app("greedy", name)).await);
    }
    assert_eq!(counts, [9, 9, 9, 4, 0]);
    assert_eq!(fill(&broker, &chat()).await, 9);

    sleep(3 * RETENTION).await;
    assert_eq!(fill(&broker, &app("greedy", "e")).await, 9);
}

/// One publisher numbers its messages, and sends each through any node.
#[tokio::test(start_paused = true)]
async fn session_that_lasts_has_every_message_once_and_in_order() {
    const LINKS: [Link; 6] = [Link::Up, Link::Up, Link::Up, Link::Refusing, Link::BlackHole, Link::LosingReplies];

    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let cluster = Cluster::start(3).await;
        let mut published = Vec::new();
        for number in 0..random.random_range(1..40) {
            let node = random.random_range(0..cluster.nodes.len());
            match random.random_range(0..20) {
                0 => cluster.fail_over(),
                1..=3 => {
                    cluster.nodes[node].link.send_replace(LINKS[random.random_range(0..LINKS.len())]);
                }
                4..=6 => sleep(Duration::from_millis(random.random_range(0..8000))).await,
                _ => {
                    published.push((number, Instant::now()));
                    let reply = cluster.publish(node, number).await;
                    assert!(matches!(reply, Reply::Done(()) | Reply::DoneLocally(())), "seed {seed}");
                }
            }
        }
        for node in &cluster.nodes {
            node.link.send_replace(Link::Up);
        }
        sleep(SETTLE).await;

        for node in &cluster.nodes {
            let sessions = node.sessions.lock();
            for session in sessions.iter() {
                assert!(session.messages.is_sorted_by(|a, b| a < b), "seed {seed}: {session:?}");
            }

            let last = sessions.last().expect("a session");
            let due = published.iter().filter(|(_, time)| *time > last.started_at).map(|(number, _)| *number);
            let received = BTreeSet::from_iter(last.messages.iter().copied());
            assert!(BTreeSet::from_iter(due).is_subset(&received), "seed {seed}: {last:?} of {published:?}");
        }
    }
}
