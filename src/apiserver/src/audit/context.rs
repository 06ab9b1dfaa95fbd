//! The audit state of one request, and the functions through which handlers add to it.

use std::{net::IpAddr, sync::Arc};

use auth::{Decision, UserInfo};
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Uri, header};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    Auditor, ClientIp,
    event::{Event, ObjectReference, User},
    observed_body::ObservedBody,
    policy::{Level, Settings, Stage},
    redact::{self, Sensitivity},
};
use crate::{
    chain::RequestInfo,
    endpoints::{body, protobuf},
    pretty,
};

const DECISION: &str = "authorization.k8s.io/decision";
const REASON: &str = "authorization.k8s.io/reason";
const TRUNCATED: &str = "audit.k8s.io/truncated";
const USER_AGENT_BYTES_MAX: usize = 1024;
/// The maximum number of IPs taken from each of the client's headers.
const FORWARDED_IPS_MAX: usize = 16;

tokio::task_local! {
    static CONTEXT: Arc<RequestContext>;
}

/// Writes the request's last event when it is dropped, which also covers a client that disconnects.
pub(crate) struct RequestContext {
    auditor: Arc<Auditor>,
    id: HeaderValue,
    uri: Uri,
    user_agent: Option<HeaderValue>,
    source_ips: Vec<IpAddr>,
    received: Timestamp,
    /// Set after authentication, if the policy selects the request.
    record: Mutex<Option<Record>>,
}

struct Record {
    event: Event,
    settings: Settings,
    sensitivity: Sensitivity,
    is_long_running: bool,
    /// Whether the response is an API object, as opposed to a stream or the response of a Pod.
    returns_object: bool,
    last_stage: Stage,
}

impl RequestContext {
    pub(super) fn new(auditor: Arc<Auditor>, request: &Request<Body>, id: HeaderValue) -> Self {
        Self {
            received: auditor.clock.now(),
            auditor,
            id,
            uri: request.uri().clone(),
            user_agent: request.headers().get(header::USER_AGENT).cloned(),
            source_ips: source_ips(request),
            record: Mutex::default(),
        }
    }

    /// Makes this the context of `handler`.
    pub(super) fn scope<F: Future>(self: Arc<Self>, handler: F) -> impl Future<Output = F::Output> {
        CONTEXT.scope(self, handler)
    }

    fn new_event(&self, info: &RequestInfo, user: Option<&UserInfo>, level: Level) -> Event {
        let user_agent = self.user_agent.as_ref().map_or(&[][..], HeaderValue::as_bytes);
        Event {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level,
            audit_id: String::from_utf8_lossy(self.id.as_bytes()).into_owned(),
            stage: Stage::RequestReceived,
            request_uri: self.uri.path_and_query().map(ToString::to_string).unwrap_or_default(),
            verb: info.verb.clone(),
            user: user.map(User::from).unwrap_or_default(),
            impersonated_user: None,
            source_ips: self.source_ips.clone(),
            user_agent: String::from_utf8_lossy(&user_agent[..user_agent.len().min(USER_AGENT_BYTES_MAX)]).into_owned(),
            object_ref: ObjectReference::new(info),
            response_status: None,
            request_object: None,
            response_object: None,
            request_received_timestamp: self.received,
            stage_timestamp: self.received,
            annotations: Default::default(),
        }
    }

    fn write(&self, record: &mut Record, stage: Stage) {
        if !record.settings.omit_stages.contains(&stage) {
            (record.event.stage, record.event.stage_timestamp) = (stage, self.auditor.clock.now());
            self.auditor.log.write(&record.event);
        }
    }

    /// Records the head of the response, and ties the last event to its body.
    pub(super) fn observe(self: Arc<Self>, response: Response<Body>) -> Response<Body> {
        let mut guard = self.record.lock();
        let Some(record) = guard.as_mut() else { return response };
        let code = response.status();
        record.event.response_status.get_or_insert_with(|| json!({"metadata": {}, "code": code.as_u16()}));
        if record.is_long_running && record.last_stage == Stage::ResponseComplete {
            self.write(record, Stage::ResponseStarted);
        }

        let is_api_object = record.returns_object || response.extensions().get::<pretty::Json>().is_some();
        let should_copy = (is_api_object && code >= StatusCode::BAD_REQUEST) || record.needs_response_object();
        drop(guard);
        response.map(|body| Body::new(ObservedBody::new(body, self, should_copy)))
    }

    /// Records the copied response body, which is `None` if it was too large.
    pub(super) fn set_response_body(&self, bytes: Option<Bytes>) {
        let mut guard = self.record.lock();
        let Some(record) = guard.as_mut() else { return };
        let Some(bytes) = bytes else {
            return record.annotate(TRUNCATED, "true");
        };
        let Some(mut object) = parse(&bytes).filter(Value::is_object) else { return };

        if object["kind"] == "Status" && object["apiVersion"] == "v1" {
            let is_denied = record.event.annotations.get(DECISION).is_none_or(|decision| decision != "allow");
            // Past authorization, a message can quote the request's body.
            if !is_denied && record.sensitivity != Sensitivity::None {
                redact::status(&mut object);
            }
            if let Some(Value::Object(status)) = &mut record.event.response_status {
                let field = |key: &str| Some((key.to_owned(), object.get(key)?.clone()));
                status.extend(["status", "message", "reason", "details"].into_iter().filter_map(field));
            }
        } else {
            object = record.sanitize(object);
        }

        if record.needs_response_object() {
            record.event.response_object = Some(object);
        }
    }
}

impl Drop for RequestContext {
    fn drop(&mut self) {
        let Some(mut record) = self.record.get_mut().take() else { return };
        let message = "the client disconnected before the response";
        let disconnected =
            || json!({"metadata": {}, "status": "Failure", "message": message, "reason": "Timeout", "code": 504});
        record.event.response_status.get_or_insert_with(disconnected);

        let stage = record.last_stage;
        self.write(&mut record, stage);
    }
}

impl Record {
    /// Adds an annotation to the later events, unless it exists.
    fn annotate(&mut self, key: &str, value: &str) {
        self.event.annotations.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }

    fn sanitize(&self, mut object: Value) -> Value {
        if self.settings.omit_managed_fields {
            redact::managed_fields(&mut object);
        }
        redact::object(self.sensitivity, &mut object);
        object
    }

    fn needs_response_object(&self) -> bool {
        self.settings.level == Level::RequestResponse && self.returns_object
    }

    fn needs_request_object(&self) -> bool {
        self.settings.level >= Level::Request && self.event.object_ref.is_some() && self.event.request_object.is_none()
    }
}

/// Parses a body of any media type that the API has.
fn parse(bytes: &Bytes) -> Option<Value> {
    let from_yaml = || serde_json::from_slice(&body::to_json(bytes).ok()?).ok();
    serde_json::from_slice(bytes).ok().or_else(|| protobuf::decode(bytes).ok()).or_else(from_yaml)
}

/// Returns the IPs that the client claims, followed by that of the connection.
fn source_ips(request: &Request<Body>) -> Vec<IpAddr> {
    let claimed = |name: &str| {
        let list = request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        list.split(',').map_while(|ip| ip.trim().parse::<IpAddr>().ok()).take(FORWARDED_IPS_MAX)
    };

    let mut ips: Vec<_> = claimed("x-forwarded-for").collect();
    let real_ip = claimed("x-real-ip").next().filter(|ip| !ips.contains(ip));
    ips.extend(real_ip);
    ips.extend(request.extensions().get::<ClientIp>().map(|ip| ip.0.to_canonical()));
    ips.dedup();
    ips
}

fn with_record(update: impl FnOnce(&mut Record)) {
    // There is no context while auditing is off.
    let _ = CONTEXT.try_with(|context| context.record.lock().as_mut().map(update));
}

/// Whether the current request is audited.
pub(crate) fn is_active() -> bool {
    CONTEXT.try_with(|context| context.record.lock().is_some()).unwrap_or(false)
}

/// Returns the context of the current request. Holding it delays the last event until an upgraded connection ends.
pub(crate) fn current() -> Option<Arc<RequestContext>> {
    CONTEXT.try_with(Arc::clone).ok()
}

/// Applies the policy and writes the first event. `user` is the one before impersonation, or `None` if authentication
/// failed.
pub(crate) fn authenticated(info: &RequestInfo, user: Option<&UserInfo>) {
    let Some(context) = current() else { return };
    let mut guard = context.record.lock();
    let Some(settings) = context.auditor.policy.evaluate(info, user).filter(|_| guard.is_none()) else { return };

    let is_long_running = info.is_long_running(&context.uri);
    let record = guard.insert(Record {
        event: context.new_event(info, user, settings.level),
        settings,
        sensitivity: Sensitivity::of(info),
        is_long_running,
        returns_object: info.is_resource && !is_long_running && info.subresource != "log",
        last_stage: if user.is_some() { Stage::ResponseComplete } else { Stage::ResponseStarted },
    });
    if user.is_some() {
        context.write(record, Stage::RequestReceived);
    }
}

/// Records the user that the request impersonates.
pub(crate) fn impersonated(user: &UserInfo) {
    with_record(|record| record.event.impersonated_user = Some(user.into()));
}

/// Records the authorization of the request. Further checks by its handler do not replace it.
pub(crate) fn authorized(decision: &Decision) {
    let (verdict, reason) = match decision {
        Decision::Allow(reason) => ("allow", reason),
        Decision::Deny(reason) | Decision::NoOpinion(reason) => ("forbid", reason),
    };
    with_record(|record| {
        record.annotate(DECISION, verdict);
        record.annotate(REASON, reason);
    });
}

/// Records an annotation from an admission plugin, policy or webhook. Its value can quote the request's object.
pub(crate) fn admission_annotation(key: &str, value: &str) {
    with_record(|record| {
        let is_sensitive = record.sensitivity != Sensitivity::None;
        record.annotate(key, if is_sensitive { redact::REDACTED } else { value });
    });
}

/// Records the undecoded body of a request, if it is a patch.
pub(crate) fn request_body(bytes: &Bytes) {
    with_record(|record| {
        if record.event.verb == "patch" && record.needs_request_object() {
            let patch = parse(bytes).filter(|patch| patch.is_object() || patch.is_array());
            record.event.request_object = patch.map(|patch| record.sanitize(patch));
        }
    });
}

/// Records the decoded body of a request other than a patch.
pub(crate) fn request_object(object: &Value) {
    with_record(|record| {
        if record.event.verb == "patch" {
            return;
        }
        if let Some(reference) = &mut record.event.object_ref {
            reference.complete(object);
        }
        if record.needs_request_object() {
            // The body of a delete holds only options.
            let is_options = record.event.verb.starts_with("delete");
            record.event.request_object =
                Some(if is_options { object.clone() } else { record.sanitize(object.clone()) });
        }
    });
}

/// Makes the request's last event a `Panic`.
pub(crate) fn panicked() {
    with_record(|record| {
        let status = json!({"metadata": {}, "status": "Failure", "reason": "InternalError", "code": 500});
        (record.last_stage, record.event.response_status) = (Stage::Panic, Some(status));
    });
}
