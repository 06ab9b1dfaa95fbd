//! Makes the redirects and HTML links of a proxied response lead back through the proxy.

use std::io::Write;

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use flate2::write::GzDecoder;
use futures::{StreamExt, stream};
use http::{HeaderValue, Response, StatusCode, header};
use tower::BoxError;

use super::html::Rewriter;
use crate::endpoints::negotiate;

/// How much gzip data is decompressed at a time. It expands to at most about 1 MiB.
const COMPRESSED_STEP: usize = 1024;

/// Maps the URLs of one backend to those of the proxy.
#[derive(Debug)]
pub struct Links {
    /// The request path up to and including `/proxy`. It must need no escaping in HTML.
    pub prefix: String,
    /// The backend's `host:port`, which it receives as `Host`.
    pub authority: String,
}

impl Links {
    /// Rewrites the `Location` header and, if it is HTML that is uncompressed or in gzip, the body.
    pub fn rewrite_response(self, mut response: Response<Body>) -> Response<Body> {
        if let Some(location) = response.headers_mut().get_mut(header::LOCATION)
            && let Some(Ok(rewritten)) = self.rewrite(location.as_bytes()).map(HeaderValue::try_from)
        {
            *location = rewritten;
        }

        let is_html = negotiate::content_type(response.headers()).eq_ignore_ascii_case("text/html");
        if !is_html || response.status() == StatusCode::PARTIAL_CONTENT {
            return response;
        }
        let gzip = match response.headers().get(header::CONTENT_ENCODING).map(HeaderValue::as_bytes) {
            None => None,
            Some(b"gzip") => Some(GzDecoder::new(Vec::new())),
            Some(_) => return response,
        };

        for name in [header::CONTENT_LENGTH, header::CONTENT_ENCODING, header::ACCEPT_RANGES] {
            response.headers_mut().remove(name);
        }
        response.map(|body| self.rewrite_html(Document { body: body.into_data_stream(), gzip, unread: Bytes::new() }))
    }

    fn rewrite_html(self, document: Document) -> Body {
        let rewriter = Rewriter::new(move |link: &[u8]| self.rewrite(link));
        Body::from_stream(stream::try_unfold(Some((document, rewriter)), |state| async move {
            let Some((mut document, mut rewriter)) = state else { return Ok::<_, BoxError>(None) };
            Ok(Some(match document.read().await? {
                Some(html) => (rewriter.push(&html), Some((document, rewriter))),
                None => (rewriter.finish(), None),
            }))
        }))
    }

    /// Returns the proxy's path for an absolute path on the backend. Relative links and other hosts give `None`.
    fn rewrite(&self, link: &[u8]) -> Option<Vec<u8>> {
        let schemes: [&[u8]; 3] = [b"http://", b"https://", b"//"];
        let path = match schemes.iter().find_map(|scheme| link.strip_prefix(*scheme)) {
            Some(rest) => rest.strip_prefix(self.authority.as_bytes())?,
            None => link,
        };
        if !path.starts_with(b"/") {
            return None;
        }

        let prefix = self.prefix.as_bytes();
        Some(if path.starts_with(prefix) { path.to_vec() } else { [prefix, path].concat() })
    }
}

/// A response body, decompressed in bounded steps.
struct Document {
    body: BodyDataStream,
    gzip: Option<GzDecoder<Vec<u8>>>,
    unread: Bytes,
}

impl Document {
    async fn read(&mut self) -> Result<Option<Bytes>, BoxError> {
        if self.unread.is_empty() {
            let Some(chunk) = self.body.next().await else { return Ok(None) };
            self.unread = chunk?;
        }
        let Some(gzip) = &mut self.gzip else { return Ok(Some(std::mem::take(&mut self.unread))) };

        // The steps of one chunk are always ready, so they would not let other tasks run.
        tokio::task::coop::consume_budget().await;
        gzip.write_all(&self.unread.split_to(self.unread.len().min(COMPRESSED_STEP)))?;
        gzip.flush()?;
        Ok(Some(std::mem::take(gzip.get_mut()).into()))
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use flate2::{Compression, write::GzEncoder};

    use super::*;

    fn links() -> Links {
        Links { prefix: "/p/proxy".to_owned(), authority: "10.0.0.1:80".to_owned() }
    }

    #[test]
    fn only_absolute_paths_on_the_backend_are_rewritten() {
        for (link, expected) in [
            ("/", Some("/p/proxy/")),
            ("/a?b#c", Some("/p/proxy/a?b#c")),
            ("/p/proxy/a", Some("/p/proxy/a")),
            ("http://10.0.0.1:80/a", Some("/p/proxy/a")),
            ("//10.0.0.1:80/a", Some("/p/proxy/a")),
            ("http://10.0.0.1:8080/a", None),
            ("//example.test/a", None),
            ("a/b", None),
            ("mailto:a@example.test", None),
            ("", None),
        ] {
            assert_eq!(links().rewrite(link.as_bytes()).as_deref(), expected.map(str::as_bytes), "{link}");
        }
    }

    #[tokio::test]
    async fn gzip_is_decompressed_and_other_encodings_pass_through() {
        let html: String = (0..5000).map(|number| format!("<a href=\"/{number}\">")).collect();
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(html.as_bytes()).unwrap();
        let compressed = encoder.finish().unwrap();
        let rewrite = async |encoding: &str, body: &[u8]| {
            let response = Response::builder().header("content-type", "text/html").header("content-encoding", encoding);
            let response = links().rewrite_response(response.body(Body::from(body.to_vec())).unwrap());
            let is_encoded = response.headers().contains_key("content-encoding");
            (is_encoded, to_bytes(response.into_body(), usize::MAX).await.ok())
        };

        assert_eq!(rewrite("gzip", &compressed).await, (false, Some(html.replace("\"/", "\"/p/proxy/").into())));
        assert_eq!(rewrite("br", html.as_bytes()).await, (true, Some(html.clone().into())));
        assert_eq!(rewrite("gzip", html.as_bytes()).await, (false, None));
    }
}
