use futures::{FutureExt, channel::mpsc, stream};
use k8s_openapi::api::core::v1::ConfigMap;

use super::*;

type Item = watcher::Result<Event<ConfigMap>>;

const SECOND: Duration = Duration::from_secs(1);

/// An object that is projected to its `generation`.
fn object(name: &str, generation: Option<i64>) -> ConfigMap {
    let metadata = ObjectMeta { name: Some(name.to_owned()), generation, ..ObjectMeta::default() };
    ConfigMap { metadata, ..ConfigMap::default() }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("", name)
}

fn failure() -> Item {
    Err(watcher::Error::NoResourceVersion)
}

fn reflector(events: BoxStream<'static, Item>) -> Reflector<i64> {
    let reflector = Reflector::from_events::<ConfigMap, _>(events, |object: ConfigMap| object.metadata.generation);
    reflector.with_backoff(Backoff::new(SECOND, 8 * SECOND).without_jitter())
}

async fn deltas(events: Vec<Item>) -> Vec<Delta<i64>> {
    reflector(stream::iter(events).boxed()).into_stream().collect().await
}

#[tokio::test(start_paused = true)]
async fn interrupted_list_is_discarded() {
    let events = vec![
        Ok(Event::Init),
        Ok(Event::InitApply(object("stale", Some(1)))),
        failure(),
        Ok(Event::Init),
        Ok(Event::InitApply(object("a", Some(2)))),
        Ok(Event::InitApply(object("filtered", None))),
        Ok(Event::InitDone),
    ];
    assert_eq!(deltas(events).await, [Delta::Replace([(key("a"), 2)].into())]);
}

#[tokio::test]
async fn object_that_loses_its_value_is_deleted() {
    let events = vec![
        Ok(Event::Apply(object("a", Some(1)))),
        Ok(Event::Apply(object("a", None))),
        Ok(Event::Delete(object("b", Some(3)))),
    ];
    let expected = [Delta::Apply(key("a"), 1), Delta::Delete(key("a"), None), Delta::Delete(key("b"), Some(3))];
    assert_eq!(deltas(events).await, expected);
}

#[tokio::test]
async fn applied_values_include_lists_and_omit_deletions() {
    let events = vec![
        Ok(Event::Init),
        Ok(Event::InitApply(object("a", Some(1)))),
        Ok(Event::InitDone),
        Ok(Event::Delete(object("a", Some(2)))),
        Ok(Event::Apply(object("b", Some(3)))),
    ];
    let applied: Vec<_> = reflector(stream::iter(events).boxed()).into_applied().collect().await;
    assert_eq!(applied, [1, 3]);
}

#[tokio::test]
async fn cancelled_call_keeps_the_partial_list() {
    let (sender, events) = mpsc::unbounded();
    let mut reflector = reflector(events.boxed());
    sender.unbounded_send(Ok(Event::InitApply(object("a", Some(1))))).unwrap();
    assert_eq!(reflector.next().now_or_never(), None);

    sender.unbounded_send(Ok(Event::InitDone)).unwrap();
    assert_eq!(reflector.next().await, Some(Delta::Replace([(key("a"), 1)].into())));
}

#[tokio::test(start_paused = true)]
async fn failures_back_off_until_a_list_completes() {
    let events = [failure(), Ok(Event::Init), failure(), Ok(Event::InitDone), failure(), failure()];
    let mut reflector = reflector(stream::iter(events).boxed());

    let start = Instant::now();
    let mut seconds = Vec::new();
    while reflector.next_or_error().await.is_some() {
        seconds.push(start.elapsed().as_secs());
    }
    assert_eq!(seconds, [0, 1, 3, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn quiet_period_resets_the_backoff() {
    let mut reflector = reflector(stream::repeat_with(failure).boxed());
    reflector.next_or_error().await;
    reflector.next_or_error().await;
    assert_eq!(reflector.backoff().failures(), 2);

    tokio::time::advance(2 * BACKOFF_RESET).await;
    reflector.next_or_error().await;
    assert_eq!(reflector.backoff().failures(), 1);
}

#[test]
fn only_lists_and_changed_values_are_signalled() {
    let deltas = [
        Delta::Replace(BTreeMap::new()),
        Delta::Apply(key("a"), 1),
        Delta::Apply(key("a"), 1),
        Delta::Apply(key("b"), 2),
        Delta::Delete(key("a"), None),
        Delta::Delete(key("a"), None),
    ];
    let mut store = BTreeMap::new();
    assert_eq!(deltas.map(|delta| delta.apply_to(&mut store)), [true, true, false, true, true, false]);
    assert_eq!(store, [(key("b"), 2)].into());
}

#[test]
fn list_deletes_the_known_objects_that_it_omits() {
    let list = Delta::Replace([(key("added"), 1), (key("listed"), 2)].into());

    let changes = list.into_changes(|| vec![key("listed"), key("omitted")]);

    assert_eq!(changes, [(key("added"), Some(1)), (key("listed"), Some(2)), (key("omitted"), None)]);
}
