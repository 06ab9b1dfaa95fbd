//! The connection from a site to its hub: HTTP/2 on the API's port, with an ALPN protocol of its own.
//!
//! | Request | Purpose |
//! |---|---|
//! | `POST /enroll` | With a site token and an [`Enrollment`], creates the Site, or takes over a replaced one. Responds with [`Enrolled`] |
//! | `GET /session/NAME` | Authenticates the connection. Responds with a line of JSON for each new [`Assignment`] |
//! | `PUT /report` | Replaces the site's [`Report`](crate::Report) |
//! | `PUT /certificate` | Replaces the digest of its certificate, which ends the session |
//! | `GET /v2/…` | Reads the current versions of its channels, and their images |
//! | Any at `/services/NAMESPACE/NAME/…` | Calls a Service that the hub has offered to the site |
//! | `CONNECT` | Opens a reverse tunnel to its API, which carries HTTP/1.1 with [`USER_HEADER`] |
//!
//! A site's certificate is self-signed, and its Site pins it. So it is no credential for the hub's API, and deleting the Site
//! revokes it at once.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use serde::{Deserialize, Serialize};

use crate::{Channel, Removal};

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
/// A namespace, the name of a Service and a path follow.
pub const SERVICES_PATH: &str = "/services/";
/// The size limit of a message in either direction, except for an [`Assignment`].
pub const MESSAGE_BYTES_MAX: usize = 128 << 10;
/// The size limit of an [`Assignment`], which has the site's values.
pub const ASSIGNMENT_BYTES_MAX: usize = 16 << 20;
/// A random ID in the request for a session, which is new for each term of the site's leader. An ID that returns after another
/// shows that two devices have the site's certificate.
pub const INSTANCE_HEADER: &str = "coracle-site-instance";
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
#[serde(default, rename_all = "camelCase")]
pub struct Assignment {
    /// Each channel, with the digest of its version if it has one.
    pub channels: Vec<(Channel, Option<String>)>,
    /// The [number](crate::rollout::Version::number) of each version, by the name of its channel.
    pub numbers: BTreeMap<String, u64>,
    /// See [`SiteSpec`](crate::SiteSpec).
    pub removals: Vec<Removal>,
    /// `None` leaves the site's values as they are. A site without an instance, or in a conflict, gets none.
    pub values: Option<Values>,
    /// Whether the hub has offered the site any Service.
    pub has_services: bool,
    /// See [`SiteStatus::conflict`](crate::SiteStatus::conflict).
    pub conflict: bool,
    /// See [`SiteSpec`](crate::SiteSpec).
    pub hold: bool,
    /// See [`SiteSpec`](crate::SiteSpec).
    pub retry: String,
    /// The hub's CAs, in PEM. They change during a rotation.
    pub cas: String,
}

/// The inputs of a site's apps that differ between sites.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Values {
    /// See [`Grants::revision`](crate::grants::Grants::revision).
    pub revision: String,
    /// The environment variables with the site's name and labels.
    pub variables: BTreeMap<String, String>,
    /// The secrets of the apps in each version, by the name of its channel.
    pub secrets: BTreeMap<String, Vec<AppSecret>>,
}

/// One secret of an app, as `coracle secret set` stores it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppSecret {
    /// The app's namespace.
    pub namespace: String,
    /// The app's name.
    pub app: String,
    /// The secret's name.
    pub name: String,
    /// Its value.
    pub value: ByteString,
    /// Changes with the value. It is salted, so that it need not be secret.
    pub checksum: String,
    /// Whether it was set for this site by name, and not through a selector.
    pub is_site_specific: bool,
}

impl std::fmt::Debug for AppSecret {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{} {} ({})", self.namespace, self.app, self.name, self.checksum)
    }
}
