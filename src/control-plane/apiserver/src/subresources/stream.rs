//! `pods/exec`, `pods/attach` and `pods/portforward`, proxied to the Pod's kubelet.
//!
//! The client's upgrade request is forwarded to the kubelet. If the kubelet accepts it, bytes are copied in both
//! directions, so the stream protocol (WebSocket or SPDY) is opaque to the API server. Kubelet errors are passed
//! through unchanged.

use std::{
    num::{IntErrorKind, ParseIntError},
    sync::Arc,
};

use admission::Operation;
use apimachinery::{
    json::{array_field, str_field, strs_field},
    status::Status,
};
use auth::Attributes;
use axum::body::Body;
use http::{HeaderMap, HeaderName, Request, Response, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use net_utils::relay;
use serde_json::{Value, json};

use super::{kubelet, log};
use crate::{
    admit::Admission,
    chain,
    core::Core,
    endpoints::{Context, Failure, HandlerResult},
    fail, keys,
    query::{self, Query},
    resources::Resource,
};

/// The header in which SPDY clients offer stream protocols.
const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// The boolean options of exec and attach, and their names in the kubelet API.
const STREAM_FLAGS: [(&str, &str); 4] = [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")];

/// Handles an exec, attach or port-forward request.
pub async fn stream(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    mut request: Request<Body>,
) -> HandlerResult {
    let info = &context.info;
    core.cacher.sync().await?;

    // A WebSocket handshake is a GET, but `get` permission must not allow running commands.
    let attributes = Attributes { verb: "create".to_owned(), ..chain::attributes(info, &context.user) };
    chain::check_permission(core, &attributes).await?;

    let mut options = options(&info.subresource, &Query::from_uri(&context.uri))?;
    let admission = Admission::new(core, context, resource, Some(&info.subresource), false);
    admission.action(Operation::Connect, &mut options).await?;

    let entry = resource.cache(&core.cacher).get(&keys::object(&info.namespace, &info.name));
    let pod = entry.ok_or_else(|| Box::new(fail::not_found("", "pods", &info.name)))?.object();
    let path = path(context, &options, &pod)?;
    let node = pod.pointer("/spec/nodeName").and_then(Value::as_str).unwrap_or_default();
    if node.is_empty() {
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", info.name)).into());
    }
    if !request.headers().contains_key(header::UPGRADE) {
        return Err(Status::bad_request("Upgrade request required").into());
    }

    let location = kubelet::locate(core, node)?;
    let mut outgoing = kubelet::request(request.method().clone(), &path)?;
    *outgoing.headers_mut() = upgrade_headers(request.headers());

    let mut upstream = core.kubelets.send(&location, outgoing).await?;
    if !kubelet::is_switching_protocols(&upstream) {
        let (parts, body) = upstream.into_parts();
        let mut response = Response::new(Body::new(body));
        *response.status_mut() = parts.status;
        if let Some(kind) = parts.headers.get(header::CONTENT_TYPE) {
            response.headers_mut().insert(header::CONTENT_TYPE, kind.clone());
        }
        return Ok(response);
    }

    splice(hyper::upgrade::on(&mut request), hyper::upgrade::on(&mut upstream));
    let mut response = Response::new(Body::empty());
    *response.status_mut() = upstream.status();
    *response.headers_mut() = upgrade_headers(upstream.headers());
    Ok(response)
}

/// Spawns a task that relays between two connections once both are upgraded.
pub fn splice(client: OnUpgrade, server: OnUpgrade) {
    let audit = crate::audit::current();
    tokio::spawn(async move {
        let _audit = audit;
        let (client, server) = match tokio::try_join!(client, server) {
            Ok(both) => both,
            Err(error) => {
                tracing::debug!(%error, "failed to upgrade stream");
                return;
            }
        };
        if let Err(error) = relay(TokioIo::new(client), TokioIo::new(server)).await {
            tracing::debug!(%error, "stream relay failed");
        }
    });
}

/// Selects the headers that are needed for the upgrade handshake.
fn upgrade_headers(headers: &HeaderMap) -> HeaderMap {
    let is_forwarded = |name: &HeaderName| {
        [header::CONNECTION, header::UPGRADE, header::USER_AGENT, header::ORIGIN, STREAM_PROTOCOL].contains(name)
            || name.as_str().starts_with("sec-websocket-")
    };
    headers.iter().filter(|(name, _)| is_forwarded(name)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Decodes the query as `PodExecOptions`, `PodAttachOptions` or `PodPortForwardOptions`.
fn options(subresource: &str, query: &Query) -> Result<Value, Failure> {
    let mut options = json!({"apiVersion": "v1"});
    if subresource == "portforward" {
        options["kind"] = "PodPortForwardOptions".into();
        let ports = query.all("ports").into_iter().flat_map(|ports| ports.split(',')).map(parse_port);
        let ports: Vec<u16> = ports.collect::<Result<_, _>>()?;
        if !ports.is_empty() {
            options["ports"] = ports.into();
        }
        return Ok(options);
    }

    if subresource == "exec" {
        options["kind"] = "PodExecOptions".into();
        options["command"] = query.all("command").into();
    } else {
        options["kind"] = "PodAttachOptions".into();
    }
    if let Some(container) = query.text("container") {
        options["container"] = container.into();
    }
    for (flag, _) in STREAM_FLAGS.iter().filter(|(flag, _)| query.flag(flag)) {
        options[*flag] = true.into();
    }
    Ok(options)
}

fn parse_port(port: &str) -> Result<u16, Failure> {
    port.parse().map_err(|error: ParseIntError| {
        let cause = if *error.kind() == IntErrorKind::PosOverflow { "value out of range" } else { "invalid syntax" };
        Status::bad_request(format!("cannot convert to []int32: strconv.ParseUint: parsing {port:?}: {cause}")).into()
    })
}

/// Builds the kubelet path and query from the admitted options.
fn path(context: &Context, options: &Value, pod: &Value) -> Result<String, Failure> {
    let info = &context.info;
    let mut parameters = Vec::new();
    let base = match info.subresource.as_str() {
        "portforward" => {
            let ports = array_field(options, "ports").iter().filter_map(Value::as_u64);
            parameters.extend(ports.map(|port| format!("port={port}")));
            format!("/portForward/{}/{}", info.namespace, info.name)
        }
        kind => {
            let requested = Some(str_field(options, "container")).filter(|name| !name.is_empty());
            let container = log::container(pod, requested, &info.name)?;
            let flags = STREAM_FLAGS.iter().filter(|(flag, _)| options[*flag] == true);
            parameters.extend(flags.map(|(_, parameter)| format!("{parameter}=1")));
            parameters.extend(strs_field(options, "command").map(|word| format!("command={}", query::encode(word))));
            format!("/{kind}/{}/{}/{container}", info.namespace, info.name)
        }
    };

    Ok(if parameters.is_empty() { base } else { format!("{base}?{}", parameters.join("&")) })
}
