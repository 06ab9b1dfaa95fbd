//! Reads manifests, lists and small blobs into memory. A `reference` is a tag or a digest.

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};

use super::{Error, Repository, header};
use crate::{Descriptor, Digest, Document, MANIFEST_BYTES_MAX, media_type};

impl Repository {
    /// Resolves a reference with a `HEAD` request, which does not count against Docker Hub's quota. Returns `None` if the
    /// registry does not report the digest.
    pub async fn resolve(&self, reference: &str) -> Result<Option<Digest>, Error> {
        let response = self.request_manifest(Method::HEAD, reference).await?;
        let reported = || Digest::parse(header(&response, "docker-content-digest")?).ok();
        Ok(Digest::parse(reference).ok().or_else(reported))
    }

    /// Reads a manifest or an index.
    pub async fn manifest(&self, reference: &str) -> Result<Document, Error> {
        let response = self.request_manifest(Method::GET, reference).await?;
        if reference.contains(':') {
            let expected = Digest::parse(reference).map_err(|error| Error::Other(error.to_string()))?;
            Error::check_digest(expected, expected.algorithm().digest(response.body()))?;
        }
        Document::parse(response.body().clone(), header(&response, "content-type")).map_err(Error::Manifest)
    }

    /// Like [`Self::manifest`], but returns `None` if there is none.
    pub async fn find(&self, reference: &str) -> Result<Option<Document>, Error> {
        match self.manifest(reference).await {
            Err(Error::NotFound { .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Reads a blob of at most `limit` bytes.
    pub async fn blob(&self, digest: Digest, limit: usize) -> Result<Bytes, Error> {
        let content = self.client.get(&self.blob_path(digest), limit).await;
        let content = content.map_err(|error| self.name_missing(&digest.to_string(), error))?;
        Error::check_digest(digest, digest.algorithm().digest(&content))?;
        Ok(content)
    }

    /// Reads a page of the manifests whose subject is `subject`, and the query of the next page. `query` is empty for the first.
    pub async fn referrers(&self, subject: Digest, query: &str) -> Result<(Vec<Descriptor>, Option<String>), Error> {
        let request = || Request::get(format!("/v2/{}/referrers/{subject}{query}", self.name));
        let (head, body) = self.client.fetch(request, MANIFEST_BYTES_MAX).await?.into_parts();
        let index = Document::parse(body, None).map_err(Error::Manifest)?;
        Ok((index.manifests.clone(), next_query(&head.headers)))
    }

    /// Lists the tags. `query` is empty, or limits their number.
    pub async fn tags(&self, query: &str) -> Result<Vec<String>, Error> {
        self.client.list(&format!("/v2/{}/tags/list{query}", self.name), "tags").await
    }

    async fn request_manifest(&self, method: Method, reference: &str) -> Result<Response<Bytes>, Error> {
        let request = || {
            let request = Request::builder().method(&method).uri(self.manifest_path(reference));
            request.header(header::ACCEPT, media_type::MANIFESTS.join(", "))
        };
        self.client.fetch(request, MANIFEST_BYTES_MAX).await.map_err(|error| self.name_missing(reference, error))
    }

    /// Converts a 404 to [`Error::NotFound`].
    pub(super) fn name_missing(&self, reference: &str, error: Error) -> Error {
        match error {
            Error::Status(response) if response.status == StatusCode::NOT_FOUND => {
                let separator = if reference.contains(':') { '@' } else { ':' };
                Error::NotFound { name: format!("{}{separator}{reference}", self.name), response }
            }
            other => other,
        }
    }
}

/// Returns the query of the `Link` to the next page. The rest of its URL is ignored, so it cannot lead to another server.
fn next_query(headers: &HeaderMap) -> Option<String> {
    let links = headers.get_all(header::LINK).iter().flat_map(|value| value.to_str());
    let mut links = links.flat_map(|value| value.split('<')).filter_map(|link| link.split_once('>'));
    let (url, _) = links.find(|(_, parameters)| parameters.contains("next"))?;
    url.find('?').map(|start| url[start..].to_owned())
}
