//! The HTTP trigger's schema, which manifests and locked applications share.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{AppError, Executor, RouteTarget, event_trigger::Table};

/// An HTTP trigger. `C` is a component ID or, in a manifest, also an inline component.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct HttpTrigger<C> {
    #[serde(default, skip_serializing)]
    pub id: String,
    pub route: RouteConfig,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub component: Option<C>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub static_response: Option<StaticResponse>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub executor: Option<Executor>,
    #[serde(default, skip_serializing)]
    pub dependencies: TriggerDependencies<Value>,
}

/// The dependencies of a trigger. Spin knows only middleware.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TriggerDependencies<T> {
    #[serde(default = "Vec::new")]
    pub middleware: Vec<T>,
}

impl<T> Default for TriggerDependencies<T> {
    fn default() -> Self {
        Self { middleware: Vec::new() }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged, expecting = "a route is a path such as \"/...\", or { private = true }")]
pub(crate) enum RouteConfig {
    Pattern(String),
    Private { private: bool },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StaticResponse {
    status_code: Option<u16>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    body: Option<String>,
}

/// Returns the prefix of all routes from an application's settings for HTTP triggers.
pub(crate) fn base(settings: &Table) -> Result<Option<String>, AppError> {
    let Some(base) = settings.get("base").filter(|base| !base.is_null()) else { return Ok(None) };
    let base = base.as_str().ok_or_else(|| AppError::invalid("key", "base", "expected a path such as \"/api\""))?;
    Ok(Some(base.to_owned()))
}

impl RouteConfig {
    /// Returns `None` for a private endpoint.
    pub fn pattern(&self) -> Result<Option<String>, AppError> {
        match self {
            Self::Pattern(pattern) => Ok(Some(pattern.clone())),
            Self::Private { private: true } => Ok(None),
            Self::Private { private: false } => {
                Err(AppError::invalid("route", "{ private = false }", "a public route is a path such as \"/...\""))
            }
        }
    }

    fn label(&self) -> &str {
        match self {
            Self::Pattern(pattern) => pattern,
            Self::Private { .. } => "{ private = true }",
        }
    }
}

impl<C> HttpTrigger<C> {
    pub fn with_component(self, component: Option<String>) -> HttpTrigger<String> {
        let Self { id, route, static_response, executor, dependencies, .. } = self;
        HttpTrigger { id, route, component, static_response, executor, dependencies }
    }

    pub fn invalid(&self, problem: impl ToString) -> AppError {
        AppError::invalid("route", self.route.label(), problem)
    }
}

impl HttpTrigger<String> {
    pub fn new(route: Option<&str>, target: &RouteTarget, executor: Option<Executor>) -> Self {
        let route = route.map_or(RouteConfig::Private { private: true }, |route| RouteConfig::Pattern(route.into()));
        let (component, static_response) = match target.clone() {
            RouteTarget::Component(id) => (Some(id), None),
            RouteTarget::Static { status, headers, body } => {
                let headers = headers.into_iter().collect();
                (None, Some(StaticResponse { status_code: Some(status), headers, body: Some(body) }))
            }
        };
        Self {
            id: String::new(),
            route,
            component,
            static_response,
            executor,
            dependencies: TriggerDependencies::default(),
        }
    }

    pub fn target(&self) -> Result<RouteTarget, AppError> {
        if !self.dependencies.middleware.is_empty() {
            return Err(self.invalid("middleware needs a component and manifest version 2"));
        }
        match (&self.component, &self.static_response) {
            (Some(id), None) => Ok(RouteTarget::Component(id.clone())),
            (None, Some(response)) => response.target().map_err(|problem| self.invalid(problem)),
            _ => Err(self.invalid("a trigger needs exactly one of `component` and `static_response`")),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum StaticResponseError {
    #[error("status_code {0} is not between 200 and 999")]
    Status(u16),
    #[error("header {0:?} has an invalid name or value")]
    Header(String),
}

impl StaticResponse {
    fn target(&self) -> Result<RouteTarget, StaticResponseError> {
        let status = self.status_code.unwrap_or(200);
        if !(200..=999).contains(&status) {
            return Err(StaticResponseError::Status(status));
        }

        let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
        let is_control = |byte: u8| byte.is_ascii_control() && byte != b'\t';
        for (name, value) in &self.headers {
            if name.is_empty() || !name.bytes().all(is_token) || value.bytes().any(is_control) {
                return Err(StaticResponseError::Header(name.clone()));
            }
        }

        let headers = self.headers.clone().into_iter().collect();
        Ok(RouteTarget::Static { status, headers, body: self.body.clone().unwrap_or_default() })
    }
}
