//! Derives the changes to the objects of one cache key from the list and watch responses that pass through.
//!
//! Several clients may list and watch the same key. Lists are applied until a watch continues from the last one; from
//! then on only that watch is applied. Objects stay encoded, because most are superseded before they are written.

use std::{collections::BTreeSet, mem};

use serde::Deserialize;
use serde_json::value::RawValue;

/// A change to the cached objects.
#[derive(Debug)]
pub enum Change {
    /// The object with this name was added or modified.
    Upsert(String, Box<RawValue>),
    /// The object with this name was deleted.
    Delete(String),
    /// A list is complete: all objects but these were deleted.
    Retain(BTreeSet<String>),
}

/// The list and watch state of one cache key.
#[derive(Debug, Default)]
pub struct Tracker {
    /// The resource version that has been applied.
    version: Option<u64>,
    /// The paginated list in progress.
    pending_list: Option<PendingList>,
    /// The ID of the watch that is being applied.
    watch: Option<u64>,
    /// The bytes of an incomplete watch event.
    buffer: Vec<u8>,
}

#[derive(Debug)]
struct PendingList {
    /// The continue token of the next page.
    next: String,
    names: BTreeSet<String>,
}

/// The fields of an object's or a list's metadata that the tracker reads.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: String,
    name: String,
    resource_version: String,
    r#continue: Option<String>,
}

impl Metadata {
    fn of(object: &RawValue) -> Option<Self> {
        #[derive(Deserialize)]
        struct Object {
            metadata: Metadata,
        }
        serde_json::from_str::<Object>(object.get()).ok().map(|object| object.metadata)
    }

    /// `NAMESPACE/NAME`.
    fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    fn version(&self) -> Option<u64> {
        self.resource_version.parse().ok()
    }
}

#[derive(Deserialize)]
struct ListPage<'a> {
    metadata: Metadata,
    #[serde(borrow)]
    items: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
struct WatchEvent<'a> {
    r#type: String,
    #[serde(borrow)]
    object: &'a RawValue,
}

impl Change {
    /// Converts the response to a get. Returns `None` if it is truncated or not an object.
    pub fn from_get(response: &[u8]) -> Option<Self> {
        let object: &RawValue = serde_json::from_slice(response).ok()?;
        Some(Self::Upsert(Metadata::of(object)?.full_name(), object.to_owned()))
    }
}

impl Tracker {
    /// Whether a watch is being applied.
    pub fn is_watched(&self) -> bool {
        self.watch.is_some()
    }

    /// Handles a list page that was requested with the continue token `after`. A truncated page is ignored.
    pub fn on_list_page(&mut self, after: Option<&str>, page: &[u8]) -> Vec<Change> {
        if self.is_watched() {
            return Vec::new();
        }

        let Ok(page) = serde_json::from_slice::<ListPage<'_>>(page) else { return Vec::new() };
        let mut names = match (after, self.pending_list.take()) {
            (None, _) => BTreeSet::new(),
            (Some(after), Some(pending_list)) if pending_list.next == after => pending_list.names,
            // The page belongs to another client's earlier list.
            (Some(_), pending_list) => {
                self.pending_list = pending_list;
                return Vec::new();
            }
        };

        let mut changes = Vec::new();
        for item in page.items {
            let Some(name) = Metadata::of(item).map(|metadata| metadata.full_name()) else { continue };
            names.insert(name.clone());
            changes.push(Change::Upsert(name, item.to_owned()));
        }

        match page.metadata.r#continue.as_deref().filter(|next| !next.is_empty()) {
            Some(next) => self.pending_list = Some(PendingList { next: next.to_owned(), names }),
            None => {
                self.version = page.metadata.version();
                changes.push(Change::Retain(names));
            }
        }

        changes
    }

    /// Handles the start of a watch from the resource version `since`.
    pub fn begin(&mut self, watch: u64, since: &str) {
        let Ok(since) = since.parse() else { return };
        // A watch from an older version replays events and converges. Until it has, only its version counts as applied.
        if !self.is_watched() && self.version.is_some_and(|version| since <= version) {
            (self.watch, self.version) = (Some(watch), Some(since));
        }
    }

    /// Handles a chunk of a watch response.
    pub fn on_watch_data(&mut self, watch: u64, bytes: &[u8]) -> Vec<Change> {
        if self.watch != Some(watch) {
            return Vec::new();
        }
        self.buffer.extend_from_slice(bytes);
        let Some(end) = self.buffer.iter().rposition(|byte| *byte == b'\n') else { return Vec::new() };
        let buffer = self.buffer.split_off(end + 1);
        let complete = mem::replace(&mut self.buffer, buffer);
        complete.split(|byte| *byte == b'\n').filter_map(|line| self.event(line)).collect()
    }

    fn event(&mut self, line: &[u8]) -> Option<Change> {
        let event: WatchEvent<'_> = serde_json::from_slice(line).ok()?;
        let metadata = Metadata::of(event.object)?;
        self.version = metadata.version().or(self.version);
        match event.r#type.as_str() {
            "ADDED" | "MODIFIED" => Some(Change::Upsert(metadata.full_name(), event.object.to_owned())),
            "DELETED" => Some(Change::Delete(metadata.full_name())),
            _ => None,
        }
    }

    /// Handles the end of a watch.
    pub fn end(&mut self, watch: u64) {
        if self.watch == Some(watch) {
            self.watch = None;
            self.buffer.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    /// The cached objects by name.
    type Objects = BTreeMap<String, Value>;

    fn apply(known: &mut Objects, changes: Vec<Change>) {
        for change in changes {
            match change {
                Change::Upsert(name, object) => _ = known.insert(name, serde_json::from_str(object.get()).unwrap()),
                Change::Delete(name) => _ = known.remove(&name),
                Change::Retain(names) => known.retain(|name, _| names.contains(name)),
            }
        }
    }

    fn object(number: u8, version: usize) -> Value {
        json!({"metadata": {"name": number.to_string(), "resourceVersion": version.to_string()}})
    }

    fn name(object: &Value) -> String {
        format!("/{}", object["metadata"]["name"].as_str().unwrap())
    }

    fn encode(value: Value) -> Vec<u8> {
        value.to_string().into_bytes()
    }

    fn list(objects: &Objects, version: usize) -> Vec<u8> {
        encode(
            json!({"metadata": {"resourceVersion": version.to_string()}, "items": objects.values().collect::<Vec<_>>()}),
        )
    }

    /// An API server's history: the objects at each resource version, and the watch event that led there.
    fn history(steps: &[(u8, bool)]) -> (Vec<Objects>, Vec<String>) {
        let (mut states, mut events) = (vec![Objects::new()], vec![String::new()]);
        for (number, exists) in steps {
            let (version, mut now) = (states.len(), states[states.len() - 1].clone());
            let object = object(*number, version);
            let kind = match (exists, now.contains_key(&name(&object))) {
                (true, false) => "ADDED",
                (true, true) => "MODIFIED",
                (false, true) => "DELETED",
                (false, false) => "BOOKMARK",
            };
            events.push(format!("{}\n", json!({"type": kind, "object": object})));

            if *exists {
                now.insert(name(&object), object)
            } else {
                now.remove(&name(&object))
            };
            states.push(now);
        }

        (states, events)
    }

    proptest! {
        #[test]
        fn interleaved_clients_converge_on_the_latest_state(
            steps in prop::collection::vec((0..5u8, any::<bool>()), 1..40),
            actions in prop::collection::vec((0..2usize, 0..4u8, 1..9usize), 0..60),
        ) {
            let (states, events) = history(&steps);
            let (mut tracker, mut known) = (Tracker::default(), Objects::new());

            // Each client's resource version and watch ID.
            let mut clients: [Option<usize>; 2] = [None; 2];
            let mut watches = [0, 1];
            let mut present = 0;
            for (client, action, size) in actions {
                present = (present + 1).min(steps.len());
                match clients[client] {
                    Some(at) if action > 0 => {
                        let text: String = events[at + 1..=present].concat();
                        // Events are split at arbitrary bytes.
                        for part in text.as_bytes().chunks(size * 7) {
                            apply(&mut known, tracker.on_watch_data(watches[client], part));
                        }
                        clients[client] = Some(present);
                        if action == 1 {
                            tracker.end(watches[client]);
                            watches[client] += 2;
                            tracker.begin(watches[client], &present.to_string());
                        }
                    }
                    // The client lists again and watches from there.
                    _ => {
                        tracker.end(watches[client]);
                        watches[client] += 2;
                        apply(&mut known, tracker.on_list_page(None, &list(&states[present], present)));
                        tracker.begin(watches[client], &present.to_string());
                        clients[client] = Some(present);
                    }
                }
            }

            for client in 0..2 {
                if let Some(at) = clients[client] {
                    apply(&mut known, tracker.on_watch_data(watches[client], events[at + 1..].concat().as_bytes()));
                }
            }

            if clients.iter().any(Option::is_some) {
                prop_assert_eq!(&known, &states[steps.len()]);
            }
        }
    }

    #[test]
    fn malformed_responses_are_ignored() {
        let mut tracker = Tracker::default();
        assert!(tracker.on_list_page(None, b"[]").is_empty());
        tracker.on_list_page(None, &list(&Objects::new(), 1));
        tracker.begin(1, "1");
        assert!(tracker.is_watched() && tracker.on_watch_data(1, b"[]\n1\n{}\n").is_empty());
    }

    #[test]
    fn paginated_list_ignores_pages_of_other_lists() {
        let (mut tracker, mut known) = (Tracker::default(), Objects::new());
        let part = |number: u8, next: &str| {
            encode(json!({"metadata": {"resourceVersion": "9", "continue": next}, "items": [object(number, 1)]}))
        };
        apply(&mut known, Change::from_get(&encode(object(7, 1))).into_iter().collect());
        apply(&mut known, tracker.on_list_page(None, &part(1, "a")));
        apply(&mut known, tracker.on_list_page(Some("b"), &part(5, "c")));
        assert_eq!(known.len(), 2, "nothing is deleted before the last page");
        apply(&mut known, tracker.on_list_page(Some("a"), &part(2, "")));
        assert_eq!(known.into_keys().collect::<Vec<_>>(), ["/1", "/2"]);
    }
}
