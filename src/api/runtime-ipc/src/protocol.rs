//! The protobuf messages that the agent and the runtime exchange.
//!
//! To add a call, define its request here with a [`Method`] and an implementation of [`Call`], and register a handler with
//! [`Server::handle`](crate::rpc::Server::handle).

use bytes::Bytes;
use prost::{Enumeration, Message};
use serde::{Deserialize, Serialize};

use crate::outline;

/// The version of these messages, and of the extensions that travel in CRI's annotations and metadata.
///
/// Increment it for a change that the previous release would misinterpret. A new call or an optional field is no such change. Versions
/// differ only if the runtime was started externally or the CLI is from another release, because an agent replaces a runtime with
/// another binary.
pub const VERSION: u16 = 1;

/// The request of a call.
pub trait Call: Message + Default + 'static {
    /// The ID of the call on the wire.
    const METHOD: Method;
    /// The server rejects a larger encoded request.
    const BYTES_MAX: usize;
    /// The result of a successful call.
    type Response: Message + Default + 'static;

    /// Returns whether a connection that is restricted to a namespace may make this call.
    fn is_allowed_in(&self, _namespace: &str) -> bool {
        false
    }
}

/// The ID of a [`Call`]. Never reuse a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Enumeration)]
#[repr(i32)]
pub enum Method {
    /// A call of a later release.
    Unknown = 0,
    /// [`Probe`].
    Probe = 1,
    /// [`ImportImages`].
    ImportImages = 2,
    /// [`WriteVolumes`].
    WriteVolumes = 3,
    /// [`OpenMeshListener`].
    OpenMeshListener = 4,
    /// [`RelayKeyValue`].
    RelayKeyValue = 5,
    /// [`Ping`].
    Ping = 6,
    /// [`RelaySqlite`].
    RelaySqlite = 7,
    /// [`Restrict`].
    Restrict = 8,
    /// [`Revoke`].
    Revoke = 9,
    /// [`Handoff`].
    Handoff = 10,
    /// [`WrittenFiles`](crate::written_files::WrittenFiles).
    WrittenFiles = 11,
    /// [`RelayTopics`].
    RelayTopics = 12,
}

/// The error that a server returns instead of a response.
#[derive(Clone, PartialEq, Eq, Message, thiserror::Error)]
#[error("{message}")]
pub struct Fault {
    /// A [`FaultCode`].
    #[prost(enumeration = "FaultCode", tag = "1")]
    pub code: i32,
    /// The description for users.
    #[prost(string, tag = "2")]
    pub message: String,
}

impl Fault {
    /// Creates a fault with the text of `cause`.
    pub fn new(code: FaultCode, cause: impl ToString) -> Self {
        Self { code: code.into(), message: cause.to_string() }
    }
}

/// The class of a [`Fault`], on which a caller may branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum FaultCode {
    /// The call failed, and a retry may succeed.
    Failed = 0,
    /// The request, or a file that it names, is unacceptable. A retry would fail again.
    Invalid = 1,
    /// The server has no handler for the call, or none yet.
    Unimplemented = 2,
    /// The node cannot reach a server.
    CutOff = 3,
    /// The call is outside the [`Scope`] of its connection.
    Forbidden = 4,
}

/// To the runtime: responds once its container table and its guests' threads have proven to be available.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Ping {}

impl Call for Ping {
    const METHOD: Method = Method::Ping;
    const BYTES_MAX: usize = 64;
    type Response = ();
}

/// To the runtime: probes a port on a Pod's IP. See [`crate::probe`].
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct Probe {
    /// The CRI container ID.
    #[prost(string, tag = "1")]
    pub container_id: String,
    /// The container port.
    #[prost(uint32, tag = "2")]
    pub port: u32,
    /// The runtime cancels the probe after this time.
    #[prost(uint64, tag = "3")]
    pub timeout_ms: u64,
    /// The target of a `GET` request. `None` for a TCP probe.
    #[prost(string, optional, tag = "4")]
    pub path: Option<String>,
    /// All headers of the request.
    #[prost(message, repeated, tag = "5")]
    pub headers: Vec<Header>,
}

impl Call for Probe {
    const METHOD: Method = Method::Probe;
    /// The API server limits the size of the Pod that defines the headers.
    const BYTES_MAX: usize = usize::MAX;
    type Response = ProbeResponse;
}

/// An HTTP header.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct Header {
    /// The field name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The field value.
    #[prost(string, tag = "2")]
    pub value: String,
}

/// The result of a [`Probe`].
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct ProbeResponse {
    /// A [`ProbeOutcome`].
    #[prost(enumeration = "ProbeOutcome", tag = "1")]
    pub outcome: i32,
    /// The HTTP status code.
    #[prost(uint32, tag = "2")]
    pub status: u32,
    /// The `Location` header.
    #[prost(string, optional, tag = "3")]
    pub location: Option<String>,
    /// The start of the body, for a redirect only.
    #[prost(bytes = "vec", tag = "4")]
    pub body: Vec<u8>,
}

/// How a [`Probe`] ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum ProbeOutcome {
    /// The runtime does not serve this port for the container, so the kubelet must connect over TCP.
    Unsupported = 0,
    /// The port is open and, for an HTTP probe, the guest has responded.
    Completed = 1,
    /// The port is closed.
    Refused = 2,
    /// The response was cut short.
    Aborted = 3,
    /// The request's timeout expired.
    TimedOut = 4,
}

impl From<ProbeOutcome> for ProbeResponse {
    fn from(outcome: ProbeOutcome) -> Self {
        Self { outcome: outcome.into(), ..Self::default() }
    }
}

/// To the runtime: serves the attached connection. See [`crate::handoff`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Handoff {
    /// The Pod's IP and the container port.
    #[prost(string, tag = "1")]
    pub address: String,
}

impl Call for Handoff {
    const METHOD: Method = Method::Handoff;
    const BYTES_MAX: usize = 128;
    type Response = ();
}

/// To the runtime: imports a file on the node into the image store. See [`crate::import`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ImportImages {
    /// The absolute path of a `.wasm` file, a Spin application or an image archive.
    #[prost(string, tag = "1")]
    pub path: String,
    /// The name of the one image to import. With `None`, all images keep the names that they have in the archive.
    #[prost(string, optional, tag = "2")]
    pub name: Option<String>,
}

impl Call for ImportImages {
    const METHOD: Method = Method::ImportImages;
    const BYTES_MAX: usize = 1 << 20;
    type Response = ImportedImages;
}

/// The result of [`ImportImages`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ImportedImages {
    /// One entry per name.
    #[prost(message, repeated, tag = "1")]
    pub images: Vec<ImportedImage>,
}

/// An image in the runtime's store.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ImportedImage {
    /// The reference that Pods use.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The image ID.
    #[prost(string, tag = "2")]
    pub id: String,
}

/// The holder and the extent of a restricted connection. See [`crate::restricted`].
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct Scope {
    /// Any name that is unique among the node's workers. The agent limits the memory that each one uses.
    #[prost(string, tag = "1")]
    pub worker: String,
    /// The namespace whose data the connection may access.
    #[prost(string, tag = "2")]
    pub namespace: String,
}

/// To the agent: restricts the connection for the rest of its life. It must be alone in the connection's first frame.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Restrict {
    /// The scope of all later calls.
    #[prost(message, required, tag = "1")]
    pub scope: Scope,
}

impl Call for Restrict {
    const METHOD: Method = Method::Restrict;
    const BYTES_MAX: usize = 4096;
    type Response = ();
}

/// To the agent: closes restricted connections.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Revoke {
    /// The scope of the connections.
    #[prost(message, required, tag = "1")]
    pub scope: Scope,
}

impl Call for Revoke {
    const METHOD: Method = Method::Revoke;
    const BYTES_MAX: usize = 4096;
    type Response = ();
}

/// To the agent: writes a Pod's deferred volumes. See [`crate::deferred_files`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WriteVolumes {
    /// The Pod's UID.
    #[prost(string, tag = "1")]
    pub pod_uid: String,
}

impl Call for WriteVolumes {
    const METHOD: Method = Method::WriteVolumes;
    const BYTES_MAX: usize = 4096;
    type Response = ();
}

/// To the agent: listens on the address of a Pod on another node. See [`crate::mesh`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpenMeshListener {
    /// A [`MeshProtocol`].
    #[prost(enumeration = "MeshProtocol", tag = "1")]
    pub protocol: i32,
    /// The 4 or 16 bytes of the Pod IP.
    #[prost(bytes = "vec", tag = "2")]
    pub ip: Vec<u8>,
    /// The container port.
    #[prost(uint32, tag = "3")]
    pub port: u32,
}

impl Call for OpenMeshListener {
    const METHOD: Method = Method::OpenMeshListener;
    const BYTES_MAX: usize = 64;
    type Response = ();

    /// A guest may connect to Pods of any namespace.
    fn is_allowed_in(&self, _namespace: &str) -> bool {
        true
    }
}

/// The transport protocol of a mesh listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Enumeration)]
#[repr(i32)]
pub enum MeshProtocol {
    /// TCP.
    Tcp = 0,
    /// UDP.
    Udp = 1,
}

/// To the agent: relays a batch of key-value operations to a server.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RelayKeyValue {
    /// An encoded [`keyvalue_proto::Request`], which the agent passes on unchanged.
    #[prost(bytes = "bytes", tag = "1")]
    pub request: Bytes,
}

impl Call for RelayKeyValue {
    const METHOD: Method = Method::RelayKeyValue;
    /// The field's tag and length take up to five bytes.
    const BYTES_MAX: usize = keyvalue_proto::MESSAGE_BYTES_MAX + 5;
    type Response = Relayed;

    fn is_allowed_in(&self, namespace: &str) -> bool {
        outline::allows_key_value(self.request.clone(), namespace)
    }
}

/// To the agent: relays a call on a replicated database to a server.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RelaySqlite {
    /// An encoded [`sqlite_proto::Request`], which the agent passes on unchanged.
    #[prost(bytes = "bytes", tag = "1")]
    pub request: Bytes,
}

impl Call for RelaySqlite {
    const METHOD: Method = Method::RelaySqlite;
    const BYTES_MAX: usize = sqlite_proto::MESSAGE_BYTES_MAX + 5;
    type Response = Relayed;

    fn is_allowed_in(&self, namespace: &str) -> bool {
        outline::allows_sqlite(self.request.clone(), namespace)
    }
}

/// To the agent: publishes or reads the messages of an app's topics.
#[derive(Clone, PartialEq, Message)]
pub struct RelayTopics {
    /// The call, which the agent serves itself while it has no server.
    #[prost(message, required, tag = "1")]
    pub request: topic_log::Request,
}

impl Call for RelayTopics {
    const METHOD: Method = Method::RelayTopics;
    const BYTES_MAX: usize = topic_log::MESSAGE_BYTES_MAX;
    type Response = Relayed;

    fn is_allowed_in(&self, namespace: &str) -> bool {
        self.request.namespace == namespace
    }
}

/// The result of [`RelayKeyValue`], [`RelaySqlite`] and [`RelayTopics`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Relayed {
    /// The server's encoded response.
    #[prost(bytes = "bytes", tag = "1")]
    pub response: Bytes,
}

/// An Event for the kubelet to record on a container's Pod. It travels with the response of CRI's `StartContainer`.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct StartEvent {
    /// Whether the type is `Warning` rather than `Normal`.
    #[prost(bool, tag = "1")]
    pub is_warning: bool,
    /// One word in upper camel case.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// Truncated to 1 KiB in transit.
    #[prost(string, tag = "3")]
    pub message: String,
}
