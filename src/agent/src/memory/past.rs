//! What servers said before this start, as the answer to who asks while none can be reached.
//!
//! It is an API server in small, for one node: its lists have versions of their own, and a watch from there tells what changes.
//! That are endpoints alone, which follow the pods of this node as its kubelet reports them. When a server is reached all watches
//! end in a way that has everybody list anew: nothing from here is taken for the cluster's word any longer.

use std::{collections::BTreeMap, sync::Arc};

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

use super::{asked::Question, endpoints, journal::Remembered, keeper::ANSWERED};

/// What versions begin with that no server has given.
const VERSION: &str = "remembered-";
/// A token that is good or not, who knows, is asked for again soon.
const TOKEN_LIFE: SignedDuration = SignedDuration::from_mins(5);

/// What is remembered.
pub struct Past {
    answers: Mutex<BTreeMap<Question, BTreeMap<String, Answer>>>,
    /// How often something has changed.
    turn: watch::Sender<u64>,
}

struct Answer {
    object: Value,
    /// When it was changed last.
    turn: u64,
}

/// Whether a watch goes on from a list that no server has given.
pub fn is_past(version: &str) -> bool {
    version.starts_with(VERSION)
}

/// What a watch says that ends because a server is reached.
pub fn end() -> Bytes {
    line(&json!({"type": "ERROR", "object": {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "reason": "Expired", "code": 410, "message": "a server is reached again: what was remembered does not count any more"}}))
}

fn line(event: &Value) -> Bytes {
    format!("{event}\n").into()
}

fn version(turn: u64) -> String {
    format!("{VERSION}{turn}")
}

impl Past {
    /// What is remembered; nothing of a node that has never heard which pods it has.
    pub fn new(remembered: Vec<Remembered>) -> Option<Self> {
        let mut answers: BTreeMap<Question, BTreeMap<String, Answer>> = BTreeMap::new();
        for (question, name, mut object) in remembered {
            if let Some(fields) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                fields.insert("resourceVersion".to_owned(), version(0).into());
            }
            answers.entry(question).or_default().insert(name, Answer { object, turn: 0 });
        }
        let pods: Vec<Value> = of(&answers, "pods/").map(|(_, pod)| pod.object.clone()).collect();
        // Whether they run will be told.
        pods.iter().for_each(|pod| _ = follow(&mut answers, pod, 0));
        let knows_pods = answers.keys().any(|question| question.starts_with("pods/"));
        knows_pods.then(|| Self { answers: Mutex::new(answers), turn: watch::Sender::new(0) })
    }

    /// The objects that a question is about.
    pub fn list(&self, question: &str) -> Option<Value> {
        let answers = self.answers.lock();
        let objects = answers.get(question)?.iter().filter(|(name, _)| *name != ANSWERED);
        let items: Vec<&Value> = objects.map(|(_, answer)| &answer.object).collect();
        let metadata = json!({"resourceVersion": version(*self.turn.borrow())});
        Some(json!({"kind": "List", "apiVersion": "v1", "metadata": metadata, "items": items}))
    }

    /// The one object that a question is about.
    pub fn one(&self, question: &str) -> Option<Value> {
        let answers = self.answers.lock();
        let (_, answer) = answers.get(question)?.iter().find(|(name, _)| *name != ANSWERED)?;
        Some(answer.object.clone())
    }

    /// The last token that a pod got on those terms.
    pub fn token(&self, question: &str, terms: &str, now: Timestamp) -> Option<Value> {
        let mut token = self.answers.lock().get(question)?.get(terms)?.object.clone();
        token["expirationTimestamp"] = meta::time(now + TOKEN_LIFE).into();
        Some(
            json!({"kind": "TokenRequest", "apiVersion": "authentication.k8s.io/v1", "metadata": {}, "spec": {"audiences": []},
            "status": token}),
        )
    }

    /// Takes in how the pod of that name is, and answers with the pod.
    pub fn report(&self, name: &str, patch: &Value) -> Option<Value> {
        let mut answers = self.answers.lock();
        let (_, answer) = of(&answers, "pods/").find(|(known, _)| *known == name)?;
        if answer.object["metadata"]["uid"] != patch["metadata"]["uid"] {
            return None;
        }
        let schema = builtin::of("", "v1", "Pod").expect("pods are built in");
        let pod = strategic::apply(&schema, &answer.object, patch).ok()?;
        let turn = *self.turn.borrow() + 1;
        let has_changed = follow(&mut answers, &pod, turn);
        let known = answers.iter_mut().filter(|(question, _)| question.starts_with("pods/"));
        known.filter_map(|(_, pods)| pods.get_mut(name)).for_each(|known| known.object = pod.clone());
        // Before others may take the next turn.
        if has_changed {
            self.turn.send_replace(turn);
        }
        Some(pod)
    }

    /// What becomes of the objects that a question is about, after the list of that version and until a server is `reached`.
    pub fn watch(
        self: Arc<Self>,
        question: Question,
        since: &str,
        reached: BoxFuture<'static, ()>,
    ) -> impl Stream<Item = Bytes> + use<> {
        let since = since.strip_prefix(VERSION).and_then(|turn| turn.parse().ok()).unwrap_or(0);
        let begin = Some((since, self.turn.subscribe(), reached));
        stream::unfold(begin, move |state| {
            let (past, question) = (self.clone(), question.clone());
            async move {
                let (since, mut turns, mut reached) = state?;
                let turn = tokio::select! {
                    () = &mut reached => return Some((end(), None)),
                    Ok(turn) = turns.wait_for(|turn| *turn > since) => *turn,
                };
                Some((past.changes(&question, since), Some((turn, turns, reached))))
            }
        })
    }

    fn changes(&self, question: &str, since: u64) -> Bytes {
        let answers = self.answers.lock();
        let changed = answers.get(question).into_iter().flat_map(BTreeMap::values).filter(|answer| answer.turn > since);
        // Not `json!`, which sorts keys: `api_client::watcher` needs `type` before `object`.
        let lines = changed.map(|answer| format!("{{\"type\":\"MODIFIED\",\"object\":{}}}\n", answer.object));
        lines.collect::<String>().into()
    }
}

/// All answers to questions that begin like that.
fn of<'a>(
    answers: &'a BTreeMap<Question, BTreeMap<String, Answer>>,
    begin: &'a str,
) -> impl Iterator<Item = (&'a String, &'a Answer)> {
    let about = answers.iter().filter(move |(question, _)| question.starts_with(begin));
    about.flat_map(|(_, objects)| objects).filter(|(name, _)| *name != ANSWERED)
}

/// Has all endpoints of a pod follow it; says whether that changes any.
fn follow(answers: &mut BTreeMap<Question, BTreeMap<String, Answer>>, pod: &Value, turn: u64) -> bool {
    let published: Vec<String> = of(answers, "services/")
        .filter(|(_, service)| service.object["spec"]["publishNotReadyAddresses"] == true)
        .map(|(name, _)| name.clone())
        .collect();
    let mut has_changed = false;
    let slices = answers.iter_mut().filter(|(question, _)| question.starts_with("endpointslices/"));
    for slice in slices.flat_map(|(_, slices)| slices.values_mut()) {
        let metadata = &slice.object["metadata"];
        let of = |text: &Value| text.as_str().unwrap_or_default().to_owned();
        let service =
            format!("{}/{}", of(&metadata["namespace"]), of(&metadata["labels"]["kubernetes.io/service-name"]));
        if endpoints::follow(&mut slice.object, pod, published.contains(&service)) {
            slice.turn = turn;
            slice.object["metadata"]["resourceVersion"] = version(turn).into();
            has_changed = true;
        }
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    fn past() -> Arc<Past> {
        let remembered = [
            ("pods//n", "d/p", json!({"metadata": {"namespace": "d", "name": "p", "uid": "u"}, "spec": {}})),
            ("services//", "d/s", json!({"metadata": {"namespace": "d", "name": "s"}, "spec": {}})),
            ("secrets/d/none", ANSWERED, json!(true)),
            ("tokens/d/u", "terms", json!({"token": "t"})),
            (
                "endpointslices//",
                "d/s-1",
                json!({"metadata": {"namespace": "d", "name": "s-1", "labels": {"kubernetes.io/service-name": "s"}},
                    "addressType": "IPv4", "endpoints": [{"addresses": ["127.64.0.2"], "targetRef": {"uid": "u"}}]}),
            ),
        ];
        let remembered = remembered.map(|(question, name, object)| (question.to_owned(), name.to_owned(), object));
        Arc::new(Past::new(remembered.into()).expect("it knows its pods"))
    }

    #[tokio::test]
    async fn services_lead_to_pods_as_soon_as_these_are_ready_again() {
        let past = past();
        let list = past.list("endpointslices//").expect("remembered");
        assert_eq!(list["items"][0]["endpoints"][0]["conditions"]["ready"], false);
        let since = list["metadata"]["resourceVersion"].as_str().expect("a version");
        let (reach, reached) = tokio::sync::oneshot::channel::<()>();
        let reached = Box::pin(async move { drop(reached.await) });
        let mut watch = Box::pin(past.clone().watch("endpointslices//".to_owned(), since, reached));
        let patch = |uid: &str| {
            json!({"metadata": {"uid": uid}, "status": {"phase": "Running", "podIPs": [{"ip": "127.64.0.9"}],
                "conditions": [{"type": "Ready", "status": "True"}]}})
        };
        assert_eq!(past.report("d/p", &patch("another")), None);
        let pod = past.report("d/p", &patch("u")).expect("it is known");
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
    fn what_was_not_there_is_told_from_what_was_never_asked() {
        let past = past();
        assert_eq!(past.list("secrets/d/none").expect("asked before")["items"], json!([]));
        assert_eq!((past.list("secrets/d/other"), past.one("secrets/d/none")), (None, None));
        assert!(Past::new(Vec::new()).is_none());
        let token = past.token("tokens/d/u", "terms", Timestamp::UNIX_EPOCH).expect("one was given");
        assert_eq!(token["status"], json!({"token": "t", "expirationTimestamp": "1970-01-01T00:05:00Z"}));
        assert_eq!(past.token("tokens/d/u", "others", Timestamp::UNIX_EPOCH), None);
    }
}
