//! Serves a guest's publish requests. The guest names no app, so it reaches only the topics of its own.

use std::sync::Arc;

use http::{HeaderValue, Method, StatusCode, Uri, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use topic_log::{BODY_BYTES_MAX, Reply};

use crate::{
    container::environment::ContainerResources,
    http::{Request, Response, text_response},
};

const HOST: &str = "live.coracle.internal";

pub(crate) fn is_publish_target(uri: &Uri) -> bool {
    uri.host().is_some_and(|host| host.trim_end_matches('.').eq_ignore_ascii_case(HOST))
}

pub(crate) async fn publish(container: Arc<ContainerResources>, request: Request) -> Response {
    if request.method() != Method::POST || request.uri().path().trim_matches('/') != "publish" {
        return text_response(StatusCode::NOT_FOUND, "the only request is POST /publish/\n");
    }

    let body = match Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => {
            return rejection(StatusCode::PAYLOAD_TOO_LARGE, format_args!("the limit is {BODY_BYTES_MAX} bytes"));
        }
        Err(error) => return rejection(StatusCode::BAD_REQUEST, error),
    };
    if let Err(error) = grip::publish::parse(&body) {
        return rejection(StatusCode::BAD_REQUEST, error);
    }
    let _reservation = match container.memory.reserve(body.len()) {
        Ok(reservation) => reservation,
        Err(error) => return rejection(StatusCode::SERVICE_UNAVAILABLE, error),
    };

    match container.topics().publish(body).await {
        Reply::Done(()) => text_response(StatusCode::OK, "Published\n"),
        Reply::DoneLocally(()) => text_response(StatusCode::ACCEPTED, "Published on this node, which has no server\n"),
        Reply::Throttled(cause) => {
            let mut response = rejection(StatusCode::TOO_MANY_REQUESTS, cause);
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
            response
        }
        Reply::Invalid(cause) => rejection(StatusCode::BAD_REQUEST, cause),
        Reply::Forbidden(cause) | Reply::Unavailable(cause) => rejection(StatusCode::SERVICE_UNAVAILABLE, cause),
        Reply::Page(_) | Reply::Gap(()) => rejection(StatusCode::BAD_GATEWAY, "the agent's reply is of another call"),
    }
}

fn rejection(status: StatusCode, cause: impl std::fmt::Display) -> Response {
    text_response(status, format!("failed to publish: {cause}\n"))
}
