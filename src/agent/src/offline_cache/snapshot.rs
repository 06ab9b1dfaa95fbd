//! Serves the previous run's responses while no server is reachable.
//!
//! It is a minimal API server for one node, with resource versions of its own. Only EndpointSlices change: they follow
//! the status that the kubelet reports for its Pods. When a server is reached, all watches end with 410 Gone, so every
//! client lists again and no cached data survives.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, LazyLock},
};

use apimachinery::{
    meta,
    schema::{builtin, strategic},
};
use bytes::Bytes;
use futures::{Stream, future::BoxFuture, stream};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{endpoints, journal::Record, request::CacheKey, writer::LISTED_MARKER};

/// The prefix of resource versions that come from the snapshot.
const VERSION_PREFIX: &str = "remembered-";
/// The lifetime reported for a cached token. It may have expired, so the kubelet should renew it soon.
const TOKEN_LIFETIME: SignedDuration = SignedDuration::from_mins(5);

/// The cached objects of the previous run.
pub struct Snapshot {
    /// Decoded on first use, because a server is usually reached before that.
    contents: LazyLock<Mutex<Contents>, Decode>,
    /// Incremented by every change.
    revision: watch::Sender<u64>,
}

type Decode = Box<dyn FnOnce() -> Mutex<Contents> + Send>;
type Entries = BTreeMap<CacheKey, BTreeMap<String, Entry>>;

struct Contents {
    entries: Entries,
    /// The EndpointSlices that refer to each Pod, by its UID.
    slices_by_pod: HashMap<String, Vec<SliceRef>>,
}

struct SliceRef {
    key: CacheKey,
    name: String,
    /// The Service's `publishNotReadyAddresses`.
    is_published: bool,
}

struct Entry {
    object: Value,
    /// The revision of the last change.
    revision: u64,
}

/// Whether a resource version comes from a snapshot and not from a server.
pub fn is_snapshot_version(version: &str) -> bool {
    version.starts_with(VERSION_PREFIX)
}

/// The 410 event that ends a watch once a server is reached.
pub fn end() -> Bytes {
    line(&json!({"type": "ERROR", "object": {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "reason": "Expired", "code": 410, "message": "an API server is reachable again; the offline cache is obsolete"}}))
}

fn line(event: &Value) -> Bytes {
    format!("{event}\n").into()
}

fn version(revision: u64) -> String {
    format!("{VERSION_PREFIX}{revision}")
}

impl Snapshot {
    /// Returns `None` if the node has never listed its Pods.
    pub fn new(records: Vec<Record>) -> Option<Self> {
        let knows_pods = records.iter().any(|(key, ..)| key.starts_with("pods/"));
        let decode: Decode = Box::new(move || Mutex::new(Contents::decode(records)));
        knows_pods.then(|| Self { contents: LazyLock::new(decode), revision: watch::Sender::new(0) })
    }

    /// Serves a list.
    pub fn list(&self, key: &str) -> Option<Value> {
        let contents = self.contents.lock();
        let objects = contents.entries.get(key)?.iter().filter(|(name, _)| *name != LISTED_MARKER);
        let items: Vec<&Value> = objects.map(|(_, entry)| &entry.object).collect();
        let metadata = json!({"resourceVersion": version(*self.revision.borrow())});
        Some(json!({"kind": "List", "apiVersion": "v1", "metadata": metadata, "items": items}))
    }

    /// Serves a get.
    pub fn get(&self, key: &str) -> Option<Value> {
        let contents = self.contents.lock();
        let (_, entry) = contents.entries.get(key)?.iter().find(|(name, _)| *name != LISTED_MARKER)?;
        Some(entry.object.clone())
    }

    /// Serves the last token that the Pod received for these parameters.
    pub fn token(&self, key: &str, parameters: &str, now: Timestamp) -> Option<Value> {
        let mut token = self.contents.lock().entries.get(key)?.get(parameters)?.object.clone();
        token["expirationTimestamp"] = meta::time(now + TOKEN_LIFETIME).into();
        Some(
            json!({"kind": "TokenRequest", "apiVersion": "authentication.k8s.io/v1", "metadata": {}, "spec": {"audiences": []},
            "status": token}),
        )
    }

    /// Applies a Pod status patch, and returns the Pod.
    pub fn patch_pod_status(&self, name: &str, patch: &Value) -> Option<Value> {
        let mut contents = self.contents.lock();
        let entry = pod_entries(&mut contents.entries, name).next()?;
        if entry.object["metadata"]["uid"] != patch["metadata"]["uid"] {
            return None;
        }

        let schema = builtin::of("", "v1", "Pod").expect("pods are built in");
        let pod = strategic::apply(&schema, &entry.object, patch).ok()?;
        let revision = *self.revision.borrow() + 1;
        let has_changed = contents.follow(&pod, revision);
        pod_entries(&mut contents.entries, name).for_each(|known| known.object = pod.clone());

        // Under the lock, so that no other patch gets the same revision.
        if has_changed {
            self.revision.send_replace(revision);
        }
        Some(pod)
    }

    /// Serves a watch from the resource version `since`, until a server is `reached`.
    pub fn watch(
        self: Arc<Self>,
        key: CacheKey,
        since: &str,
        reached: BoxFuture<'static, ()>,
    ) -> impl Stream<Item = Bytes> + use<> {
        let since = since.strip_prefix(VERSION_PREFIX).and_then(|revision| revision.parse().ok()).unwrap_or(0);
        let begin = Some((since, self.revision.subscribe(), reached));
        stream::unfold(begin, move |state| {
            let (snapshot, key) = (self.clone(), key.clone());
            async move {
                let (since, mut revisions, mut reached) = state?;
                let revision = tokio::select! {
                    () = &mut reached => return Some((end(), None)),
                    Ok(revision) = revisions.wait_for(|revision| *revision > since) => *revision,
                };
                Some((snapshot.changes(&key, since), Some((revision, revisions, reached))))
            }
        })
    }

    fn changes(&self, key: &str, since: u64) -> Bytes {
        let contents = self.contents.lock();
        let changed =
            contents.entries.get(key).into_iter().flat_map(BTreeMap::values).filter(|entry| entry.revision > since);
        // Not `json!`, which sorts keys: `api_client::watcher` needs `type` before `object`.
        let lines = changed.map(|entry| format!("{{\"type\":\"MODIFIED\",\"object\":{}}}\n", entry.object));
        lines.collect::<String>().into()
    }
}

impl Contents {
    fn decode(records: Vec<Record>) -> Self {
        let mut entries = Entries::new();
        for (key, name, object) in records {
            let Ok(mut object) = serde_json::from_str::<Value>(object.get()) else { continue };
            if let Some(fields) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                fields.insert("resourceVersion".to_owned(), version(0).into());
            }
            entries.entry(key).or_default().insert(name, Entry { object, revision: 0 });
        }

        // Endpoints are not ready until the kubelet reports on their Pods.
        let pods = entries.extract_if(.., |key, _| key.starts_with("pods/")).collect::<Entries>();
        let mut contents = Self { slices_by_pod: index_slices(&entries), entries };
        with_prefix(&pods, "pods/").for_each(|(.., pod)| _ = contents.follow(&pod.object, 0));
        contents.entries.extend(pods);
        contents
    }

    /// Updates all endpoints of `pod`. Returns whether any changed.
    fn follow(&mut self, pod: &Value, revision: u64) -> bool {
        let mut has_changed = false;
        let slices = pod["metadata"]["uid"].as_str().and_then(|uid| self.slices_by_pod.get(uid));
        for SliceRef { key, name, is_published } in slices.into_iter().flatten() {
            let Some(slice) = self.entries.get_mut(key).and_then(|slices| slices.get_mut(name)) else { continue };
            if endpoints::follow(&mut slice.object, pod, *is_published) {
                slice.revision = revision;
                slice.object["metadata"]["resourceVersion"] = version(revision).into();
                has_changed = true;
            }
        }
        has_changed
    }
}

fn index_slices(entries: &Entries) -> HashMap<String, Vec<SliceRef>> {
    let published: Vec<&String> = with_prefix(entries, "services/")
        .filter(|(.., service)| service.object["spec"]["publishNotReadyAddresses"] == true)
        .map(|(_, name, _)| name)
        .collect();

    let mut slices_by_pod: HashMap<String, Vec<SliceRef>> = HashMap::new();
    for (key, name, slice) in with_prefix(entries, "endpointslices/") {
        let metadata = &slice.object["metadata"];
        let string = |text: &Value| text.as_str().unwrap_or_default().to_owned();
        let service =
            format!("{}/{}", string(&metadata["namespace"]), string(&metadata["labels"]["kubernetes.io/service-name"]));
        let is_published = published.contains(&&service);

        let endpoints = slice.object["endpoints"].as_array().into_iter().flatten();
        for uid in endpoints.filter_map(|endpoint| endpoint["targetRef"]["uid"].as_str()) {
            let slice = SliceRef { key: key.clone(), name: name.clone(), is_published };
            slices_by_pod.entry(uid.to_owned()).or_default().push(slice);
        }
    }
    slices_by_pod
}

/// All objects whose key starts with `prefix`, each with its key and name.
fn with_prefix<'a>(
    entries: &'a Entries,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a CacheKey, &'a String, &'a Entry)> {
    let matching = entries.iter().filter(move |(key, _)| key.starts_with(prefix));
    let objects = matching.flat_map(|(key, objects)| objects.iter().map(move |(name, entry)| (key, name, entry)));
    objects.filter(|(_, name, _)| *name != LISTED_MARKER)
}

/// The entries of the node's Pod `name`.
fn pod_entries<'a>(entries: &'a mut Entries, name: &'a str) -> impl Iterator<Item = &'a mut Entry> {
    let lists = entries.range_mut("pods/".to_owned()..).take_while(|(key, _)| key.starts_with("pods/"));
    lists.filter_map(move |(_, pods)| pods.get_mut(name))
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    fn snapshot() -> Arc<Snapshot> {
        let records = [
            ("pods//n", "d/p", json!({"metadata": {"namespace": "d", "name": "p", "uid": "u"}, "spec": {}})),
            ("services//", "d/s", json!({"metadata": {"namespace": "d", "name": "s"}, "spec": {}})),
            ("secrets/d/none", LISTED_MARKER, json!(true)),
            ("tokens/d/u", "terms", json!({"token": "t"})),
            (
                "endpointslices//",
                "d/s-1",
                json!({"metadata": {"namespace": "d", "name": "s-1", "labels": {"kubernetes.io/service-name": "s"}},
                    "addressType": "IPv4", "endpoints": [{"addresses": ["127.64.0.2"], "targetRef": {"uid": "u"}}]}),
            ),
        ];
        let records = records.map(|(key, name, object)| {
            (key.to_owned(), name.to_owned(), serde_json::value::to_raw_value(&object).expect("JSON"))
        });
        Arc::new(Snapshot::new(records.into()).expect("it knows its pods"))
    }

    #[tokio::test]
    async fn endpoints_become_ready_with_their_pods() {
        let snapshot = snapshot();
        let list = snapshot.list("endpointslices//").expect("remembered");
        assert_eq!(list["items"][0]["endpoints"][0]["conditions"]["ready"], false);

        let since = list["metadata"]["resourceVersion"].as_str().expect("a version");
        let (reach, reached) = tokio::sync::oneshot::channel::<()>();
        let reached = Box::pin(async move { drop(reached.await) });
        let mut watch = Box::pin(snapshot.clone().watch("endpointslices//".to_owned(), since, reached));
        let patch = |uid: &str| {
            json!({"metadata": {"uid": uid}, "status": {"phase": "Running", "podIPs": [{"ip": "127.64.0.9"}],
                "conditions": [{"type": "Ready", "status": "True"}]}})
        };
        assert_eq!(snapshot.patch_pod_status("d/p", &patch("another")), None);

        let pod = snapshot.patch_pod_status("d/p", &patch("u")).expect("it is known");
        assert_eq!((&pod["status"]["phase"], &pod["metadata"]["name"]), (&json!("Running"), &json!("p")));

        let event: Value = serde_json::from_slice(&watch.next().await.expect("an event")).expect("JSON");
        let endpoint = &event["object"]["endpoints"][0];
        assert_eq!((&endpoint["addresses"][0], &endpoint["conditions"]["ready"]), (&json!("127.64.0.9"), &json!(true)));
        reach.send(()).expect("it is watched");
        let event: Value = serde_json::from_slice(&watch.next().await.expect("an event")).expect("JSON");
        assert_eq!((&event["type"], &event["object"]["code"]), (&json!("ERROR"), &json!(410)));
        assert_eq!(watch.next().await, None);
    }

    #[test]
    fn empty_list_is_distinguished_from_a_cache_miss() {
        let snapshot = snapshot();
        assert_eq!(snapshot.list("secrets/d/none").expect("a cached list")["items"], json!([]));
        assert_eq!((snapshot.list("secrets/d/other"), snapshot.get("secrets/d/none")), (None, None));
        assert!(Snapshot::new(Vec::new()).is_none());
        let token = snapshot.token("tokens/d/u", "terms", Timestamp::UNIX_EPOCH).expect("one was given");
        assert_eq!(token["status"], json!({"token": "t", "expirationTimestamp": "1970-01-01T00:05:00Z"}));
        assert_eq!(snapshot.token("tokens/d/u", "others", Timestamp::UNIX_EPOCH), None);
    }
}
