//! Formats API errors like client-go, because HPA conditions and events quote them.

/// The reason that kube sets when an error response is not a `Status`.
const UNPARSABLE_REASON: &str = "Failed to parse error data";
/// The message for a path that is not served, which may also arrive in a `Status`.
const NOT_FOUND_MESSAGE: &str = "the server could not find the requested resource";

/// Formats the error of a request with the lower-case `verb` for a `resource` such as `pods.metrics.k8s.io`.
pub fn format_error(error: &kube::Error, verb: &str, resource: &str, name: Option<&str>) -> String {
    let kube::Error::Api(status) = error else { return error.to_string() };
    if status.reason != UNPARSABLE_REASON && status.message != NOT_FOUND_MESSAGE {
        return status.message.clone();
    }

    let generic = match status.code {
        400 => "the server rejected our request for an unknown reason".to_owned(),
        401 => "the server has asked for the client to provide credentials".to_owned(),
        404 => NOT_FOUND_MESSAGE.to_owned(),
        405 => "the server does not allow this method on the requested resource".to_owned(),
        409 => "the server reported a conflict".to_owned(),
        422 => "the server rejected our request due to an error in our request".to_owned(),
        429 => "the server has received too many requests and has asked us to try again later".to_owned(),
        503 => "the server is currently unable to handle the request".to_owned(),
        504 => {
            "the server was unable to return a response in the time allotted, but may still be processing the request"
                .to_owned()
        }
        500.. => format!("an error on the server ({:?}) has prevented the request from succeeding", status.message),
        code => format!("the server responded with the status code {code} but did not return more information"),
    };
    match name {
        Some(name) => format!("{generic} ({verb} {resource} {name})"),
        None => format!("{generic} ({verb} {resource})"),
    }
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    #[test]
    fn missing_api_error_matches_client_go() {
        let failed =
            |text: &str, reason: &str, code| kube::Error::Api(Status::failure(text, reason).with_code(code).boxed());
        let plain = failed("404 page not found", UNPARSABLE_REASON, 404);
        assert_eq!(
            format_error(&plain, "get", "pods.metrics.k8s.io", None),
            "the server could not find the requested resource (get pods.metrics.k8s.io)"
        );

        let readable = failed(NOT_FOUND_MESSAGE, "NotFound", 404);
        let expected = "the server could not find the requested resource (get daemonsets x)";
        assert_eq!(format_error(&readable, "get", "daemonsets", Some("x")), expected);
        let known = failed("deployments.apps \"x\" not found", "NotFound", 404);
        assert_eq!(format_error(&known, "get", "deployments.apps", Some("x")), "deployments.apps \"x\" not found");
    }
}
