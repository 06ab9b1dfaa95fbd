//! The connection from a site to its hub: HTTP/2 on the API's port, with an ALPN protocol of its own.
//!
//! | Request | Purpose |
//! |---|---|
//! | `POST /enroll` | With a site token and an [`Enrollment`], creates the Site. Responds with [`Enrolled`] |
//! | `GET /session/NAME` | Authenticates the connection. Responds with a line of JSON for each new [`Assignment`] |
//! | `PUT /report` | Replaces the site's [`Report`](crate::Report) |
//! | `PUT /certificate` | Replaces the digest of its certificate, which ends the session |
//! | `GET /v2/…` | Reads the current versions of its channels, and their images |
//! | `CONNECT` | Opens a reverse tunnel to its API, which carries HTTP/1.1 with [`USER_HEADER`] |
//!
//! A site's certificate is self-signed, and its Site pins it. So it is no credential for the hub's API, and deleting the Site
//! revokes it at once.

use serde::{Deserialize, Serialize};

use crate::Channel;

/// The ALPN protocol.
pub const ALPN: &[u8] = b"coracle-site/1";
/// See the [module](self).
pub const ENROLL_PATH: &str = "/enroll";
/// The name of the site follows.
pub const SESSION_PATH: &str = "/session/";
/// See the [module](self).
pub const REPORT_PATH: &str = "/report";
/// See the [module](self).
pub const CERTIFICATE_PATH: &str = "/certificate";
/// The size limit of a message in either direction.
pub const MESSAGE_BYTES_MAX: usize = 128 << 10;
/// Names the hub's user in a request to a site's API.
pub const USER_HEADER: &str = "coracle-hub-user";
/// On the hub's API, a site's API is at this path, a slash and the site's name.
pub const PROXY_PATH: &str = "/sites";

/// The request of a new site.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Enrollment {
    /// The name of its Site.
    pub name: String,
    /// Whether the hub may add a suffix if the name is taken. Devices with one disk image have one host name.
    pub may_rename: bool,
}

/// The response to an [`Enrollment`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Enrolled {
    /// The name of the Site.
    pub name: String,
    /// The hub's CAs, in PEM.
    pub cas: String,
}

/// The hub's desired state of a site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// Each channel, with the digest of its version if it has one.
    pub channels: Vec<(Channel, Option<String>)>,
    /// See [`SiteSpec`](crate::SiteSpec).
    pub hold: bool,
    /// See [`SiteSpec`](crate::SiteSpec).
    pub retry: String,
    /// The hub's CAs, in PEM. They change during a rotation.
    pub cas: String,
}
