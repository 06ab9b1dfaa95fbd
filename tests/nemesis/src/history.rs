//! The history of one round: every client operation, list and watch, with its timing and outcome.

use std::{
    fmt,
    fs::File,
    io::{self, BufWriter, Write},
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use serde::Serialize;

/// Microseconds since the round began.
pub type Time = u64;
/// A `resourceVersion`.
pub type Revision = u64;
/// The payload written to an object. Every write in a round uses a unique value.
pub type Value = u64;

/// A resource that the workload writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
pub enum Resource {
    /// Core `v1` ConfigMaps.
    ConfigMaps,
    /// `coordination.k8s.io` Leases, which kubelets use for heartbeats.
    Leases,
}

impl Resource {
    /// Every resource in the workload.
    pub const ALL: [Self; 2] = [Self::ConfigMaps, Self::Leases];
}

/// Identifies an object within the round's namespace.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
pub struct Key {
    /// The object's resource.
    pub resource: Resource,
    /// The object's `metadata.name`.
    pub name: Arc<str>,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{}", self.resource, self.name)
    }
}

/// The value of the `half` label, which is the parity of the object's value. Filtered watches select on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Half {
    /// Objects with an even value.
    Even,
    /// Objects with an odd value.
    Odd,
}

impl Half {
    /// The half that `value` belongs to.
    pub fn of(value: Value) -> Self {
        if value.is_multiple_of(2) { Self::Even } else { Self::Odd }
    }

    /// The label's value.
    pub fn label(self) -> &'static str {
        match self {
            Self::Even => "even",
            Self::Odd => "odd",
        }
    }
}

/// A request on one object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Call {
    /// GET.
    Get,
    /// POST.
    Create(Value),
    /// PUT, with an optional `resourceVersion` precondition.
    Update(Value, Option<Revision>),
    /// Merge patch without a precondition.
    Patch(Value),
    /// DELETE, with an optional `resourceVersion` precondition.
    Delete(Option<Revision>),
}

impl Call {
    /// The value that the request writes, if any.
    pub fn value(&self) -> Option<Value> {
        match self {
            Self::Create(value) | Self::Update(value, _) | Self::Patch(value) => Some(*value),
            Self::Get | Self::Delete(_) => None,
        }
    }
}

/// The result of a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Outcome {
    /// The read returned this value and revision.
    Found(Value, Revision),
    /// The write committed at this revision.
    Written(Revision),
    /// The delete succeeded.
    Deleted,
    /// 404 NotFound.
    Absent,
    /// 409 AlreadyExists.
    Exists,
    /// 409 Conflict.
    Conflict,
    /// The server rejected the request, so it must have had no effect (Jepsen's `:fail`).
    Refused(String),
    /// The request may or may not have taken effect (Jepsen's `:info`).
    Unknown(String),
}

/// A request on one object and its outcome.
#[derive(Debug, Clone, Serialize)]
pub struct Operation {
    /// The index of the server that received the request.
    pub server: usize,
    /// The target object.
    pub key: Key,
    /// The verb and its arguments.
    pub call: Call,
    /// The invocation time.
    pub called: Time,
    /// The time of the response or timeout.
    pub returned: Time,
    /// The result as the client saw it.
    pub outcome: Outcome,
}

/// The `resourceVersion` semantics of a list request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Consistency {
    /// A consistent read, which includes every write acknowledged earlier.
    Latest,
    /// `resourceVersionMatch=Exact`.
    Exactly(Revision),
    /// `resourceVersionMatch=NotOlderThan`.
    NotOlder(Revision),
}

/// A successful list request.
#[derive(Debug, Clone, Serialize)]
pub struct Listing {
    /// The index of the server that received the request.
    pub server: usize,
    /// The listed resource.
    pub resource: Resource,
    /// The requested `resourceVersion` semantics.
    #[serde(rename = "asked")]
    pub consistency: Consistency,
    /// The invocation time.
    pub called: Time,
    /// The time of the response.
    pub returned: Time,
    /// The list's `metadata.resourceVersion`.
    pub revision: Revision,
    /// The name, value and revision of each object.
    pub items: Vec<(Arc<str>, Value, Revision)>,
    /// Whether this is a final read after all writes stopped, which every object must agree with.
    pub last: bool,
}

/// The type of a watch event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
pub enum Kind {
    /// The object was created or started to match the selector.
    Added,
    /// The object was updated.
    Modified,
    /// The object was deleted or stopped matching the selector.
    Deleted,
}

/// A recorded watch event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Event {
    /// A change to one of the workload's objects.
    Change(Change),
    /// All events up to this revision have been delivered.
    Bookmark(Revision),
    /// A change to an object outside the workload. Like a bookmark, it shows the watch's progress.
    Other(Revision),
}

/// A change as delivered by a watch.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub struct Change {
    /// The revision of the change.
    pub revision: Revision,
    /// The event type.
    pub kind: Kind,
    /// The object's name.
    pub name: Arc<str>,
    /// The new value, or the last value for a delete.
    pub value: Value,
}

/// One watch request and all its events.
#[derive(Debug, Clone, Serialize)]
pub struct Stream {
    /// The index of the server that received the request.
    pub server: usize,
    /// The watched resource.
    pub resource: Resource,
    /// The label selector; `None` watches all objects.
    pub half: Option<Half>,
    /// The start revision, exclusive.
    pub from: Revision,
    /// The invocation time.
    pub opened: Time,
    /// The events in order of delivery.
    pub events: Vec<Event>,
    /// Why the watch ended, for diagnostics.
    pub ended: String,
}

impl Stream {
    /// The highest revision that the watch has reached.
    pub fn upto(&self) -> Revision {
        let revisions = self.events.iter().map(|event| match event {
            Event::Change(change) => change.revision,
            Event::Bookmark(revision) | Event::Other(revision) => *revision,
        });
        revisions.max().map_or(self.from, |last| last.max(self.from))
    }
}

/// Everything that the clients and the nemesis did in one round.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// The revision at the start of the round, when no objects existed.
    pub start: Revision,
    /// Requests on single objects.
    pub operations: Vec<Operation>,
    /// Successful list requests.
    pub listings: Vec<Listing>,
    /// Watches that have ended.
    pub streams: Vec<Stream>,
    /// The number of checks that found an etcd lease alive.
    pub leases: usize,
    /// The start and end of each fault.
    pub faults: Vec<(Time, String)>,
}

impl History {
    /// Writes the history to `path` as JSON Lines.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        let mut line = |kind: &str, value: serde_json::Value| writeln!(file, "{}", serde_json::json!({ kind: value }));
        line("start", self.start.into())?;
        for (time, fault) in &self.faults {
            line("fault", serde_json::json!({"time": time, "what": fault}))?;
        }

        for operation in &self.operations {
            line("operation", serde_json::to_value(operation)?)?;
        }
        for listing in &self.listings {
            line("list", serde_json::to_value(listing)?)?;
        }

        for stream in &self.streams {
            line("watch", serde_json::to_value(stream)?)?;
        }
        file.flush()
    }
}

/// Collects the history from concurrent clients.
#[derive(Debug)]
pub struct Recorder {
    started: Instant,
    history: Mutex<History>,
}

impl Recorder {
    /// Creates a recorder for a round that starts now, at revision `start`.
    pub fn new(start: Revision) -> Self {
        Self { started: Instant::now(), history: Mutex::new(History { start, ..History::default() }) }
    }

    /// The time since the round started.
    pub fn now(&self) -> Time {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn add(&self, update: impl FnOnce(&mut History)) {
        update(&mut self.history.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Records a completed operation.
    pub fn operation(&self, operation: Operation) {
        self.add(|history| history.operations.push(operation));
    }

    /// Records a successful list.
    pub fn listing(&self, listing: Listing) {
        self.add(|history| history.listings.push(listing));
    }

    /// Records a watch that has ended.
    pub fn stream(&self, stream: Stream) {
        self.add(|history| history.streams.push(stream));
    }

    /// Records that an etcd lease was found alive.
    pub fn lease(&self) {
        self.add(|history| history.leases += 1);
    }

    /// Records the start or end of a fault.
    pub fn fault(&self, description: String) {
        let now = self.now();
        self.add(|history| history.faults.push((now, description)));
    }

    /// Returns the history and leaves an empty one.
    pub fn take(&self) -> History {
        std::mem::take(&mut self.history.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
