//! Passes a site's request to a Service that the hub has offered to that site, with the site's name in a header.

use axum::{body::Body, response::Response};
use fleet::{
    Site,
    grants::{HEADER_KEY, HEADER_PREFIX, Kind, PORT_KEY},
    protocol::SERVICES_PATH,
};
use http::{HeaderName, HeaderValue, Request, StatusCode, Uri};
use kube::ResourceExt;

use crate::{Hub, connection::Rejection};

pub async fn forward(hub: &Hub, site: &Site, mut request: Request<Body>) -> Result<Response, Rejection> {
    let invalid =
        || Rejection(StatusCode::NOT_FOUND, "expected the path /NAMESPACE/SERVICE/ and that of the request".to_owned());
    let uri = request.uri().clone();
    let (namespace, name, target) = split(&uri).ok_or_else(invalid)?;

    let grants = hub.cache.grants.borrow().clone().ok_or_else(|| Rejection::unavailable("the hub is starting"))?;
    let offers =
        grants.of(site, Kind::Service).filter(|offer| offer.key.namespace == namespace && offer.key.name == name);
    let Some(offer) = offers.last() else {
        let message = format!("the hub does not offer {namespace}/{name} to this site; see `coracle site offer`");
        return Err(Rejection(StatusCode::FORBIDDEN, message));
    };

    // A site may have learned the header's name.
    let claims =
        Vec::from_iter(request.headers().keys().filter(|name| name.as_str().starts_with(HEADER_PREFIX)).cloned());
    for header in claims {
        request.headers_mut().remove(header);
    }
    if let Ok(header) = HeaderName::try_from(offer.text(HEADER_KEY)) {
        request.headers_mut().insert(header, HeaderValue::try_from(site.name_any()).map_err(Rejection::unavailable)?);
    }

    *request.uri_mut() = target;
    let response = hub.config.api.send_to_service(namespace, name, offer.text(PORT_KEY), request).await;
    response.map_err(|status| Rejection::unavailable(status.message))
}

/// Returns the namespace, the name of the Service, and the URI for that.
fn split(uri: &Uri) -> Option<(&str, &str, Uri)> {
    let (namespace, rest) = uri.path().strip_prefix(SERVICES_PATH)?.split_once('/')?;
    let (name, path) = rest.split_once('/').unwrap_or((rest, ""));
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    Some((namespace, name, format!("/{path}{query}").parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_of_the_path_and_the_query_reach_the_service() {
        for (uri, expected) in
            [("/services/a/b", "/"), ("/services/a/b?c=/", "/?c=/"), ("/services/a/b/../c%2F", "/../c%2F")]
        {
            assert_eq!(split(&uri.parse().unwrap()), Some(("a", "b", expected.parse().unwrap())));
        }
        assert_eq!(split(&"/services/a".parse().unwrap()), None);
    }
}
