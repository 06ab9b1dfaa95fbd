//! Splits a proxy URL into the API server's part and the backend's.

use crate::{chain::RequestInfo, query};

/// The two parts of a proxy request's path, both percent-encoded.
#[derive(Debug, PartialEq, Eq)]
pub struct ProxyPath<'a> {
    /// The path up to and including `/proxy`, normalized so that it is safe in headers and HTML.
    pub prefix: String,
    /// The rest, as the client sent it. It is empty or begins with a slash.
    pub backend: &'a str,
}

impl<'a> ProxyPath<'a> {
    /// Splits by position, because names and the backend's path may contain `/proxy` too.
    pub fn split(info: &'a RequestInfo) -> Self {
        let segments = || info.path.split('/').filter(|segment| !segment.is_empty());
        let (mut prefix, mut backend) = (String::new(), info.path.as_str());
        for segment in segments().take(segments().count().saturating_sub(info.rest.len())) {
            backend = &backend.trim_start_matches('/')[segment.len()..];
            prefix.push('/');
            prefix.push_str(&encode_path(&query::decode_path(segment)));
        }
        Self { prefix, backend }
    }
}

/// Percent-encodes a path, except for its slashes and colons.
pub fn encode_path(path: &str) -> String {
    query::encode(path).replace("%2F", "/").replace("%3A", ":")
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    #[test]
    fn splits_after_the_subresource() {
        let pod = "/api/v1/namespaces/proxy-x/pods/proxy:80/proxy";
        for (path, prefix, backend) in [
            (pod.to_owned(), pod, ""),
            (format!("{pod}/"), pod, "/"),
            (format!("{pod}/proxy//a%2Fb/"), pod, "/proxy//a%2Fb/"),
            ("/api//v1/nodes/a'b/%70roxy/c".to_owned(), "/api/v1/nodes/a%27b/proxy", "/c"),
        ] {
            let info = RequestInfo::parse(&Method::GET, &path.parse().unwrap());
            assert_eq!(ProxyPath::split(&info), ProxyPath { prefix: prefix.to_owned(), backend }, "{path}");
        }
    }
}
