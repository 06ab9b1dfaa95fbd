//! Exec, attach and port-forward, proxied to the runtime's streaming server.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::{Path, Query, Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use cri::v1;
use cri_streaming::{StreamOptions, proxy_command, proxy_port_forward};
use kubelet_base::{pod::PodExt, rpc::rpc_error};

use super::Api;
use crate::pod::observed_pod::Phase;

type Options = Query<Vec<(String, String)>>;

/// An error response to a streaming request.
struct HttpError(StatusCode, String);

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}

impl From<tonic::Status> for HttpError {
    fn from(status: tonic::Status) -> Self {
        let code = match status.code() {
            tonic::Code::NotFound => StatusCode::NOT_FOUND,
            tonic::Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self(code, rpc_error(&status))
    }
}

/// Runs a command in a container.
pub(super) async fn exec(
    State(api): State<Arc<Api>>,
    Path(path): Path<(String, String, String)>,
    Query(options): Options,
    request: Request,
) -> Response {
    let prepare = async {
        let streams = stream_options(&options)?;
        let (container_id, _) = running_container(&api, &path)?;
        let StreamOptions { stdin, stdout, stderr, tty } = streams;
        let cmd = all(&options, "command").map(str::to_owned).collect();
        let cri_request = v1::ExecRequest { container_id, cmd, tty, stdin, stdout, stderr };
        Ok::<_, HttpError>((api.context.cri.runtime.clone().exec(cri_request).await?.into_inner().url, streams))
    };
    match prepare.await {
        Ok((url, streams)) => proxy_command(request, &url, streams).await.map(Body::from),
        Err(error) => error.into_response(),
    }
}

/// Attaches to a container's main process.
pub(super) async fn attach(
    State(api): State<Arc<Api>>,
    Path(path): Path<(String, String, String)>,
    Query(options): Options,
    request: Request,
) -> Response {
    let prepare = async {
        let streams = stream_options(&options)?;
        // The container spec, not the request, determines whether there is a TTY.
        let (container_id, tty) = running_container(&api, &path)?;
        let streams = StreamOptions { tty, stderr: streams.stderr && !tty, ..streams };
        let StreamOptions { stdin, stdout, stderr, .. } = streams;
        let cri_request = v1::AttachRequest { container_id, stdin, tty, stdout, stderr };
        Ok::<_, HttpError>((api.context.cri.runtime.clone().attach(cri_request).await?.into_inner().url, streams))
    };
    match prepare.await {
        Ok((url, streams)) => proxy_command(request, &url, streams).await.map(Body::from),
        Err(error) => error.into_response(),
    }
}

/// Forwards connections to a Pod's ports.
pub(super) async fn port_forward(
    State(api): State<Arc<Api>>,
    Path((namespace, pod)): Path<(String, String)>,
    Query(options): Options,
    request: Request,
) -> Response {
    let prepare = async {
        let port = all(&options, "port").map(port).collect::<Result<_, _>>()?;
        let snapshot = api.pods.find(&namespace, &pod).ok_or_else(pod_not_found)?.borrow().clone();
        let sandbox = snapshot.observed.sandbox().filter(|sandbox| sandbox.ready).ok_or_else(|| {
            HttpError(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("failed to find sandbox for pod \"{pod}_{namespace}\""),
            )
        })?;
        let cri_request = v1::PortForwardRequest { pod_sandbox_id: sandbox.id.clone(), port };
        Ok::<_, HttpError>(api.context.cri.runtime.clone().port_forward(cri_request).await?.into_inner().url)
    };
    match prepare.await {
        Ok(url) => proxy_port_forward(request, &url).await.map(Body::from),
        Err(error) => error.into_response(),
    }
}

fn pod_not_found() -> HttpError {
    HttpError(StatusCode::NOT_FOUND, "pod does not exist".to_owned())
}

/// Returns the ID of a running container and whether it has a TTY.
fn running_container(
    api: &Api,
    (namespace, pod, container): &(String, String, String),
) -> Result<(String, bool), HttpError> {
    let snapshot = api.pods.find(namespace, pod).ok_or_else(pod_not_found)?.borrow().clone();
    let spec = snapshot.pod.find_container(container);
    let instance = snapshot.observed.current(container).filter(|container| container.phase == Phase::Running);
    match (spec, instance) {
        (Some((spec, _)), Some(instance)) => Ok((instance.id.to_string(), spec.tty == Some(true))),
        _ => Err(HttpError(StatusCode::INTERNAL_SERVER_ERROR, format!("container not found (\"{container}\")"))),
    }
}

fn all<'o>(options: &'o [(String, String)], name: &'o str) -> impl Iterator<Item = &'o str> {
    options.iter().filter(move |(known, _)| known == name).map(|(_, value)| value.as_str())
}

fn stream_options(options: &[(String, String)]) -> Result<StreamOptions, HttpError> {
    let flag = |name| all(options, name).next() == Some("1");
    let tty = flag("tty");
    // A TTY merges stderr into stdout.
    let streams = StreamOptions { stdin: flag("input"), stdout: flag("output"), stderr: flag("error") && !tty, tty };
    if streams.stdin || streams.stdout || streams.stderr {
        return Ok(streams);
    }
    Err(HttpError(StatusCode::BAD_REQUEST, "you must specify at least 1 of stdin, stdout, stderr".to_owned()))
}

fn port(text: &str) -> Result<i32, HttpError> {
    let number = text.parse::<u16>().ok().filter(|number| *number > 0);
    number.map(i32::from).ok_or_else(|| HttpError(StatusCode::BAD_REQUEST, format!("port {text:?} must be 1 to 65535")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_least_one_stream_is_required_and_tty_disables_stderr() {
        let streams = |names: &[&str]| {
            let options: Vec<_> = names.iter().map(|name| ((*name).to_owned(), "1".to_owned())).collect();
            stream_options(&options).map_err(|HttpError(code, _)| code)
        };
        let both = StreamOptions { stdin: true, stdout: true, stderr: false, tty: true };
        assert_eq!(streams(&["input", "output", "error", "tty"]), Ok(both));
        assert_eq!(streams(&["tty", "error"]), Err(StatusCode::BAD_REQUEST));
        assert_eq!(streams(&[]), Err(StatusCode::BAD_REQUEST));
    }
}
