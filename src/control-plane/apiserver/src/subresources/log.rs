//! `pods/log`: streams container logs from the Pod's kubelet.

use std::sync::Arc;

use apimachinery::{schema::time, status::Status};
use axum::body::Body;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use serde_json::Value;

use super::{kubelet, websocket};
use crate::{
    core::Core,
    endpoints::{Context, Failure, HandlerResult},
    fail, keys,
    query::{self, Query},
    resources::Resource,
};

/// Query parameters that are forwarded to the kubelet unchanged.
const OPTIONS: &[&str] =
    &["follow", "previous", "sinceSeconds", "sinceTime", "timestamps", "tailLines", "limitBytes", "stream"];

/// Handles a log request.
pub async fn log(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let info = &context.info;
    let query = Query::from_uri(&context.uri);
    core.cacher.sync().await?;
    let entry = resource.cache(&core.cacher).get(&keys::object(&info.namespace, &info.name));
    let pod = entry.ok_or_else(|| Box::new(fail::not_found("", "pods", &info.name)))?.object();
    check_options(&query, &info.name)?;

    let container = container(&pod, query.text("container"), &info.name)?;
    let node = pod.pointer("/spec/nodeName").and_then(Value::as_str).unwrap_or_default();
    if node.is_empty() {
        // An unscheduled Pod has no logs yet, which is not an error.
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        return Ok(response);
    }

    let location = kubelet::locate(core, node)?;
    let mut path = format!("/containerLogs/{}/{}/{container}", info.namespace, info.name);
    let mut separator = '?';
    for option in OPTIONS {
        if let Some(value) = query.get(option) {
            path.push(separator);
            separator = '&';
            path.push_str(&format!("{option}={}", query::encode(value)));
        }
    }

    let upstream = core.kubelets.send(&location, kubelet::request(Method::GET, &path)?).await?;
    let status = upstream.status();
    let (parts, body) = upstream.into_parts();
    if !status.is_success() {
        let bytes =
            http_body_util::BodyExt::collect(body).await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes).trim().to_owned();
        return Err(kubelet_error(status, &text, &info.name).into());
    }

    if websocket::is_websocket(request.headers()) {
        return websocket::send_log(request, Body::new(body)).await;
    }
    let mut response = Response::new(Body::new(body));
    let kind = parts.headers.get(header::CONTENT_TYPE).cloned().unwrap_or(HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

/// Converts a kubelet error response to a `Status`.
fn kubelet_error(status: StatusCode, text: &str, name: &str) -> apimachinery::status::Status {
    match status {
        StatusCode::BAD_REQUEST => Status::bad_request(text),
        StatusCode::NOT_FOUND => {
            fail::status(404, "NotFound", text, Some(serde_json::json!({"kind": "pods/log", "name": name})))
        }
        _ => Status::internal(text),
    }
}

fn check_options(query: &Query, name: &str) -> Result<(), Failure> {
    if let Some(since) = query.text("sinceTime") {
        time::seconds(since).map_err(|error| Box::new(Status::bad_request(error.to_string())))?;
    }

    let mut causes = Vec::new();
    for (option, min) in [("tailLines", 0), ("limitBytes", 1), ("sinceSeconds", 1)] {
        let value = query.integer(option).map_err(|msg| Box::new(Status::bad_request(msg)))?;
        if let Some(value) = value.filter(|value| *value < min) {
            let message = if min == 0 {
                format!("Invalid value: {value}: must be greater than or equal to 0")
            } else {
                format!("Invalid value: {value}: must be greater than 0")
            };
            causes.push((option.to_owned(), "FieldValueInvalid".to_owned(), message));
        }
    }

    if query.text("sinceSeconds").is_some() && query.text("sinceTime").is_some() {
        let message = "Forbidden: at most one of `sinceTime` or `sinceSeconds` may be specified".to_owned();
        causes.push((String::new(), "FieldValueForbidden".to_owned(), message));
    }
    if causes.is_empty() { Ok(()) } else { Err(fail::invalid("", "PodLogOptions", name, &causes).into()) }
}

/// Resolves the target container: the requested one, or the Pod's only one.
///
/// # Errors
/// Returns 400 if it does not exist, or if the Pod has several and none was requested.
pub fn container(pod: &Value, requested: Option<&str>, name: &str) -> Result<String, Failure> {
    let names = |field: &str| {
        let list = pod.pointer(&format!("/spec/{field}")).and_then(Value::as_array);
        list.into_iter().flatten().filter_map(|container| container["name"].as_str())
    };
    let all: Vec<&str> = ["initContainers", "containers", "ephemeralContainers"].into_iter().flat_map(names).collect();
    match (requested, names("containers").collect::<Vec<_>>().as_slice()) {
        (Some(requested), _) if all.contains(&requested) => Ok(requested.to_owned()),
        (Some(requested), _) => {
            Err(Status::bad_request(format!("container {requested} is not valid for pod {name}")).into())
        }
        (None, [only]) => Ok((*only).to_owned()),
        (None, _) => {
            let all = all.join(" ");
            let msg = format!("a container name must be specified for pod {name}, choose one of: [{all}]");
            Err(Status::bad_request(msg).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn since_time_must_be_rfc3339() {
        let check = |query: &str| {
            let uri = format!("/log?{query}").parse().unwrap();
            check_options(&Query::from_uri(&uri), "p").map_err(|status| serde_json::to_value(status).unwrap())
        };
        assert!(check("sinceTime=2026-12-23T05:00:00Z").is_ok());
        let status = check("sinceTime=yesterday").unwrap_err();
        assert_eq!(status["code"], 400);
        assert!(status["message"].as_str().unwrap().starts_with("parsing time \"yesterday\""), "{status}");
    }

    #[test]
    fn container_defaults_only_when_unambiguous() {
        let one = json!({"spec": {"containers": [{"name": "a"}], "initContainers": [{"name": "i"}]}});
        assert_eq!(container(&one, None, "p").unwrap(), "a");
        let status = serde_json::to_value(container(&one, Some("z"), "p").unwrap_err()).unwrap();
        assert_eq!(status["message"], "container z is not valid for pod p");
        let two = json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]}});
        let status = serde_json::to_value(container(&two, None, "p").unwrap_err()).unwrap();
        assert_eq!(status["message"], "a container name must be specified for pod p, choose one of: [i a b]");
        assert_eq!(container(&two, Some("i"), "p").unwrap(), "i");
    }
}
