//! Recognises the API requests that Pods depend on in order to start.

use std::borrow::Cow;

use bytes::Bytes;
use futures::FutureExt;
use http::{Method, Request};
use ingress_config::secret;
use kube::client::Body;
use percent_encoding::percent_decode_str;
use serde_json::Value;

/// A cache key that is stable across restarts: `RESOURCE/NAMESPACE/SUBJECT`, for example `secrets/default/app`, or
/// `services//` for all Services.
pub type CacheKey = String;

/// The key of all Pods of the cluster, which NetworkPolicy selects from. Keys that start with `pods/` hold only the node's own.
pub const POLICY_PEERS: &str = "peers//";

/// The key of the Secrets that hold the ingress proxy's virtual hosts.
pub const VIRTUAL_HOSTS: &str = "secrets/coracle-system/";

/// A request that the offline cache can record or serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheableRequest {
    /// A list, with its continue token.
    List { key: CacheKey, after: Option<String> },
    /// A watch from the resource version `since`.
    Watch { key: CacheKey, since: String },
    /// A get by name.
    Get { key: CacheKey },
    /// A TokenRequest for a Pod; `parameters` are the service account and the request's spec.
    Token { key: CacheKey, parameters: String },
    /// A patch of the status of a Pod, named `NAMESPACE/NAME`.
    Status { pod: String, patch: Bytes },
}

impl CacheableRequest {
    /// Returns `None` if Pods do not depend on the request.
    pub fn parse(request: &Request<Body>) -> Option<Self> {
        let segments: Vec<&str> = request.uri().path().trim_start_matches('/').split('/').collect();
        let (["api", _, rest @ ..] | ["apis", _, _, rest @ ..]) = &segments[..] else { return None };
        let (namespace, rest) = match rest {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
            rest => ("", rest),
        };

        match (request.method(), rest) {
            (&Method::GET, [resource]) => Self::list_or_watch(resource, namespace, request.uri().query()?),
            (
                &Method::GET,
                [resource @ ("persistentvolumeclaims" | "persistentvolumes" | "runtimeclasses" | "nodes"), name],
            ) => Some(Self::Get { key: format!("{resource}/{namespace}/{name}") }),
            (&Method::POST, ["serviceaccounts", account, "token"]) => {
                let spec = serde_json::from_slice::<Value>(&body(request)?).ok()?["spec"].take();
                let pod = spec["boundObjectRef"]["uid"].as_str()?;
                Some(Self::Token { key: format!("tokens/{namespace}/{pod}"), parameters: format!("{account} {spec}") })
            }
            (&Method::PATCH, ["pods", name, "status"]) => {
                Some(Self::Status { pod: format!("{namespace}/{name}"), patch: body(request)? })
            }
            _ => None,
        }
    }

    fn list_or_watch(resource: &str, namespace: &str, query: &str) -> Option<Self> {
        let find = |parameter: &str| -> Option<Cow<'_, str>> {
            let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
            let (_, value) = pairs.find(|(name, _)| *name == parameter)?;
            Some(percent_decode_str(value).decode_utf8_lossy())
        };
        let fields = find("fieldSelector").unwrap_or_default();
        let subject = match (resource, fields.split_once('=')) {
            ("secrets", None) if namespace == secret::NAMESPACE && find("labelSelector")? == secret::LABEL => "",
            _ if find("labelSelector").is_some() => return None,
            ("services" | "endpointslices" | "nodes", None) if namespace.is_empty() && fields.is_empty() => "",
            ("networkpolicies" | "namespaces", None) if namespace.is_empty() && fields.is_empty() => "",
            ("servicecidrs", None) if fields.is_empty() => "",
            ("pods", None) if namespace.is_empty() && fields.is_empty() => "",
            ("pods", Some(("spec.nodeName", node))) if namespace.is_empty() => node,
            ("nodes" | "configmaps" | "secrets", Some(("metadata.name", name))) => name,
            _ => return None,
        };
        let key = match (resource, subject) {
            ("pods", "") => POLICY_PEERS.to_owned(),
            _ => format!("{resource}/{namespace}/{subject}"),
        };
        Some(match find("watch") {
            Some(_) => Self::Watch { key, since: find("resourceVersion")?.into_owned() },
            None => Self::List { key, after: find("continue").map(Cow::into_owned) },
        })
    }
}

/// The request body, which `kube::Api` always buffers.
fn body(request: &Request<Body>) -> Option<Bytes> {
    request.body().try_clone()?.collect_bytes().now_or_never()?.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(method: Method, uri: &str, body: &str) -> Option<CacheableRequest> {
        let request = Request::builder().method(method).uri(uri).body(Body::from(body.as_bytes().to_vec()));
        CacheableRequest::parse(&request.expect("a request"))
    }

    #[test]
    fn only_requests_that_pods_depend_on_are_cacheable() {
        let get = |uri: &str| classify(Method::GET, uri, "");
        let list = |key: &str, after: Option<&str>| {
            Some(CacheableRequest::List { key: key.to_owned(), after: after.map(str::to_owned) })
        };
        assert_eq!(get("/api/v1/pods?&fieldSelector=spec.nodeName%3Dn&limit=500"), list("pods//n", None));
        assert_eq!(get("/api/v1/services?&limit=500&continue=a%3D"), list("services//", Some("a=")));
        assert_eq!(get("/apis/discovery.k8s.io/v1/endpointslices?&limit=500"), list("endpointslices//", None));
        assert_eq!(get("/apis/networking.k8s.io/v1/networkpolicies?&limit=500"), list("networkpolicies//", None));
        assert_eq!(get("/api/v1/namespaces?&limit=500"), list("namespaces//", None));
        assert_eq!(get("/api/v1/pods?&limit=500"), list(POLICY_PEERS, None));
        let virtual_hosts = "/api/v1/namespaces/coracle-system/secrets?&labelSelector=coracle.dev%2Fvirtual-host";
        assert_eq!(get(virtual_hosts), list(VIRTUAL_HOSTS, None));

        let secret = "/api/v1/namespaces/default/secrets?&fieldSelector=metadata.name%3Dapp";
        assert_eq!(get(secret), list("secrets/default/app", None));
        let since = CacheableRequest::Watch { key: "secrets/default/app".to_owned(), since: "7".to_owned() };
        assert_eq!(get(&format!("{secret}&watch=true&resourceVersion=7")), Some(since));
        let expected = CacheableRequest::Get { key: "persistentvolumeclaims/default/data".to_owned() };
        assert_eq!(get("/api/v1/namespaces/default/persistentvolumeclaims/data"), Some(expected));

        for other in [
            "/api/v1/namespaces/default/secrets?&limit=500",
            "/api/v1/namespaces/default/pods?&limit=500",
            "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies?",
            "/apis/discovery.k8s.io/v1/endpointslices?&labelSelector=a%3Db",
            "/api/v1/namespaces/default",
            "/version",
        ] {
            assert_eq!(get(other), None, "{other}");
        }
    }

    #[test]
    fn token_is_keyed_by_pod_and_request_parameters() {
        let token_request = |body: &str| classify(Method::POST, "/api/v1/namespaces/n/serviceaccounts/a/token?", body);
        let body = r#"{"spec":{"audiences":["x"],"boundObjectRef":{"uid":"u"}}}"#;
        let Some(CacheableRequest::Token { key, parameters }) = token_request(body) else {
            panic!("not a token request")
        };
        assert_eq!((key.as_str(), parameters.starts_with("a {")), ("tokens/n/u", true));
        let other = token_request(&body.replace("\"x\"", "\"y\""));
        assert!(matches!(other, Some(CacheableRequest::Token { parameters: other, .. }) if other != parameters));
        assert_eq!(token_request(r#"{"spec":{}}"#), None);
    }
}
