//! Redirects. The client follows them itself, so that it selects the credentials for each host.

use http::{StatusCode, header};
use oci::Error;
use reqwest::Response;
use url::Url;

/// As in containerd.
const REDIRECTS_MAX: usize = 10;

/// Counts the redirects of one request.
#[derive(Default)]
pub struct Redirects(usize);

impl Redirects {
    /// Returns the URL to request next, or `None` if `response` is not a redirect.
    pub fn next(&mut self, response: &Response) -> Result<Option<Url>, Error> {
        let is_redirect = matches!(
            response.status(),
            StatusCode::MOVED_PERMANENTLY
                | StatusCode::FOUND
                | StatusCode::SEE_OTHER
                | StatusCode::TEMPORARY_REDIRECT
                | StatusCode::PERMANENT_REDIRECT
        );
        let Some(location) = response.headers().get(header::LOCATION).filter(|_| is_redirect) else { return Ok(None) };

        self.0 += 1;
        if self.0 > REDIRECTS_MAX {
            return Err(Error::Other(format!("stopped after {REDIRECTS_MAX} redirects")));
        }
        let target = response.url().join(&String::from_utf8_lossy(location.as_bytes()));
        target.map(Some).map_err(|error| Error::Other(format!("invalid redirect: {error}")))
    }
}
