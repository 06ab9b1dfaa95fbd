use futures::channel::mpsc::{UnboundedSender, unbounded};
use kube::{api::ObjectMeta, runtime::watcher::Event};
use parking_lot::Mutex;

use super::*;
use crate::ObjectKey;

type Upstream = UnboundedSender<Event<Arc<Node>>>;

/// A shared watch of one Node, whose task runs only when the test polls it.
struct Fixture {
    watch: SharedWatch<Node>,
    task: BoxFuture<'static, ()>,
    /// Every watch that was opened, oldest first.
    upstreams: Arc<Mutex<Vec<Upstream>>>,
}

impl Fixture {
    fn new() -> Self {
        let upstreams = Arc::<Mutex<Vec<Upstream>>>::default();
        let opened = upstreams.clone();
        let open = move || {
            let (upstream, events) = unbounded();
            opened.lock().push(upstream);
            Reflector::from_events::<Node, _>(events.map(Ok).boxed(), Some)
        };
        let (sender, arrivals) = mpsc::unbounded_channel();
        Self { watch: SharedWatch(sender), task: distribute(open, arrivals).boxed(), upstreams }
    }

    fn subscribe(&self) -> Subscription<i64> {
        self.watch.subscribe(|node| node.metadata.generation)
    }

    fn send(&mut self, event: Event<Arc<Node>>) {
        assert!((&mut self.task).now_or_never().is_none());
        self.upstreams.lock().last().unwrap().unbounded_send(event).unwrap();
        assert!((&mut self.task).now_or_never().is_none());
    }

    fn list(&mut self, generation: i64) {
        self.send(Event::InitApply(node(generation)));
        self.send(Event::InitDone);
    }

    fn are_open(&self) -> Vec<bool> {
        self.upstreams.lock().iter().map(|upstream| !upstream.is_closed()).collect()
    }
}

fn node(generation: i64) -> Arc<Node> {
    let metadata = ObjectMeta { name: Some(key().name), generation: Some(generation), ..ObjectMeta::default() };
    Arc::new(Node { metadata, ..Node::default() })
}

fn key() -> ObjectKey {
    ObjectKey::new("", "a")
}

fn listed(generation: i64) -> Delta<i64> {
    Delta::Replace([(key(), generation)].into())
}

fn drain(subscription: &mut Subscription<i64>) -> Vec<Delta<i64>> {
    std::iter::from_fn(|| subscription.next().now_or_never()).collect()
}

#[test]
fn subscribers_get_their_own_projections_of_one_watch() {
    let mut fixture = Fixture::new();
    let mut all = fixture.subscribe();
    let mut odd = fixture.watch.subscribe(|node| node.metadata.generation.filter(|generation| generation % 2 == 1));

    fixture.list(1);
    fixture.send(Event::Apply(node(2)));
    fixture.send(Event::Delete(node(2)));

    assert_eq!(drain(&mut all), [listed(1), Delta::Apply(key(), 2), Delta::Delete(key(), Some(2))]);
    assert_eq!(drain(&mut odd), [listed(1), Delta::Delete(key(), None), Delta::Delete(key(), None)]);
    assert_eq!(fixture.are_open(), [true]);
}

#[test]
fn subscriber_that_arrives_during_a_list_gets_all_of_it() {
    let mut fixture = Fixture::new();
    let _first = fixture.subscribe();
    fixture.send(Event::InitApply(node(1)));

    let mut second = fixture.subscribe();
    fixture.send(Event::InitDone);

    assert_eq!(drain(&mut second), [listed(1)]);
    assert_eq!(fixture.are_open(), [true]);
}

#[test]
fn late_subscriber_replaces_the_watch() {
    let mut fixture = Fixture::new();
    let mut early = fixture.subscribe();
    fixture.list(1);

    let mut late = fixture.subscribe();
    fixture.list(2);

    assert_eq!(drain(&mut early), [listed(1), listed(2)]);
    assert_eq!(drain(&mut late), [listed(2)]);
    assert_eq!(fixture.are_open(), [false, true]);
}

#[test]
fn stalled_subscriber_blocks_no_other_and_recovers_with_a_list() {
    let mut fixture = Fixture::new();
    let mut stalled = fixture.subscribe();
    let mut other = fixture.subscribe();
    fixture.list(0);

    for generation in (1..).take(2 * QUEUE_CAPACITY) {
        fixture.send(Event::Apply(node(generation)));
        assert_eq!(drain(&mut other).pop(), Some(Delta::Apply(key(), generation)));
    }
    assert_eq!(fixture.are_open(), [true]);

    assert_eq!(drain(&mut stalled).len(), QUEUE_CAPACITY);
    fixture.list(-1);
    assert_eq!(drain(&mut stalled), [listed(-1)]);
}

#[test]
fn subscription_stays_pending_after_shutdown() {
    let fixture = Fixture::new();
    let mut subscription = fixture.subscribe();

    drop(fixture.task);

    assert_eq!(drain(&mut subscription), []);
}
