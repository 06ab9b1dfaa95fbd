//! Maps registry requests to the cluster's authentication and RBAC.
//!
//! | repository | RBAC resource in `registry.coracle.dev` | scope |
//! |---|---|---|
//! | `app` | `repositories` | cluster |
//! | `team/app` | `repositories` | namespace `team` |
//! | `docker.io/library/app` | `mirrors` | cluster |
//!
//! Nodes prefer a mirror to the registry that it is named after, so writing to one needs a permission of its own.

use async_trait::async_trait;
use auth::{Attributes, UserInfo};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderValue, header, request::Parts};

use crate::names::Name;

const API_GROUP: &str = "registry.coracle.dev";

/// The cluster's authenticator and authorizer.
#[async_trait]
pub trait AccessControl: Send + Sync + 'static {
    /// Identifies the user by client certificate or bearer token. A request with neither is anonymous.
    async fn authenticate(&self, request: &mut Parts) -> Result<UserInfo, AccessError>;

    /// Checks that the request is allowed.
    async fn authorize(&self, attributes: &Attributes) -> Result<(), AccessError>;
}

/// The reason a request was not admitted.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AccessError {
    /// The credentials are missing or invalid.
    #[error("authentication required: use a client certificate, or a token as bearer token or as password")]
    Unauthenticated,
    /// The user lacks the permission.
    #[error("{0}")]
    Forbidden(String),
    /// No decision is possible at the moment.
    #[error("{0}")]
    Unavailable(String),
}

/// The RBAC verbs of the registry.
#[derive(Debug, Clone, Copy)]
pub enum Verb {
    /// Pull, and list tags.
    Get,
    /// List the repositories.
    List,
    /// Push blobs, manifests and new tags.
    Create,
    /// Move an existing tag to another manifest.
    Update,
    /// Delete tags, manifests and blobs.
    Delete,
}

/// Builds the authorization attributes for `verb` on a repository, or on all of them.
pub fn attributes(user: &UserInfo, verb: Verb, name: Option<&Name>) -> Attributes {
    let name = name.map_or("", Name::as_str);
    let (resource, namespace) = match name.split_once('/') {
        Some((first, _)) if is_host(first) => ("mirrors", ""),
        Some((first, _)) => ("repositories", first),
        None => ("repositories", ""),
    };
    let verb = match verb {
        Verb::Get => "get",
        Verb::List => "list",
        Verb::Create => "create",
        Verb::Update => "update",
        Verb::Delete => "delete",
    };

    Attributes {
        user: user.clone(),
        verb: verb.to_owned(),
        api_group: API_GROUP.to_owned(),
        resource: resource.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        resource_request: true,
        ..Attributes::default()
    }
}

pub fn is_mirror(name: &Name) -> bool {
    name.as_str().split_once('/').is_some_and(|(first, _)| is_host(first))
}

/// Whether a path component names a registry host. `HOST:PORT` is written `HOST_PORT`. Nothing but `localhost` is also a
/// valid namespace name.
fn is_host(component: &str) -> bool {
    let has_port = component.rsplit_once('_').is_some_and(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    component.contains('.') || component == "localhost" || has_port
}

pub fn is_anonymous(user: &UserInfo) -> bool {
    user.groups.iter().any(|group| group == "system:unauthenticated")
}

/// Rewrites Basic credentials as a bearer token. The password is the token, and the user name is ignored.
pub fn basic_to_bearer(headers: &mut HeaderMap) -> Result<(), AccessError> {
    let credentials = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.trim().split_once(' '));
    let Some((_, encoded)) = credentials.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic")) else {
        return Ok(());
    };

    let decoded = STANDARD.decode(encoded.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let token = decoded.as_deref().and_then(|pair| pair.split_once(':')).map(|(_, password)| password.trim());
    let bearer = token.and_then(|token| HeaderValue::from_str(&format!("Bearer {token}")).ok());
    headers.insert(header::AUTHORIZATION, bearer.ok_or(AccessError::Unauthenticated)?);
    Ok(())
}
