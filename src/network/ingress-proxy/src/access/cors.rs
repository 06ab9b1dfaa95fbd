//! Cross-origin resource sharing.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use ingress_config::{InvalidRoute, WebOrigin, parse_header_value};

use crate::proxy::has_token;

const WILDCARD: HeaderValue = HeaderValue::from_static("*");

pub struct Cors {
    origins: Vec<WebOrigin>,
    allows_any_origin: bool,
    /// Sandboxed frames and local files send the origin `null`.
    allows_null_origin: bool,
    allows_credentials: bool,
    methods: List,
    headers: List,
    exposed: List,
    max_age: HeaderValue,
}

/// The value of a header that lists names.
enum List {
    Empty,
    Any,
    Names(HeaderValue),
}

impl List {
    fn compile(names: &[String]) -> Result<Self, InvalidRoute> {
        match names {
            [] => Ok(Self::Empty),
            _ if names.iter().any(|name| name == "*") => Ok(Self::Any),
            _ => parse_header_value(&names.join(", ")).map(Self::Names),
        }
    }

    /// Browsers take `*` literally in a request with credentials, so `any` lists the names that it stands for.
    fn value(&self, any: impl FnOnce() -> Option<HeaderValue>) -> Option<HeaderValue> {
        match self {
            Self::Empty => None,
            Self::Any => any(),
            Self::Names(names) => Some(names.clone()),
        }
    }
}

impl Cors {
    pub fn compile(config: &ingress_config::Cors) -> Result<Self, InvalidRoute> {
        let lists = |value: &str| config.allow_origins.iter().any(|origin| origin == value);
        Ok(Self {
            origins: config.allow_origins.iter().filter_map(|origin| WebOrigin::parse(origin)).collect(),
            allows_any_origin: lists("*"),
            allows_null_origin: lists("null"),
            allows_credentials: config.allow_credentials,
            methods: List::compile(&config.allow_methods)?,
            headers: List::compile(&config.allow_headers)?,
            exposed: List::compile(&config.expose_headers)?,
            max_age: config.max_age_seconds.into(),
        })
    }

    /// The response, if the request is a preflight. It still needs [`Self::add_headers`].
    pub fn preflight(&self, request: &Parts) -> Option<Response<Bytes>> {
        if request.method != Method::OPTIONS {
            return None;
        }
        let origin = request.headers.get(header::ORIGIN)?;
        let method = request.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;

        let mut response = Response::new(Bytes::new());
        *response.status_mut() = StatusCode::NO_CONTENT;
        if self.allows(origin) {
            let requested = request.headers.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS);
            let requested = || join(requested.iter().map(HeaderValue::as_bytes));
            let headers = response.headers_mut();
            set(headers, header::ACCESS_CONTROL_ALLOW_METHODS, self.methods.value(|| Some(method.clone())));
            set(headers, header::ACCESS_CONTROL_ALLOW_HEADERS, self.headers.value(requested));
            headers.insert(header::ACCESS_CONTROL_MAX_AGE, self.max_age.clone());
        }
        Some(response)
    }

    /// Adds the headers for a request's `Origin` to a response. The backend cannot allow more than the route does.
    pub fn add_headers(&self, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
        let allowed = if self.allows_any_origin && !self.allows_credentials {
            Some(WILDCARD)
        } else {
            if !has_token(headers, &header::VARY, "origin") {
                headers.append(header::VARY, HeaderValue::from_static("Origin"));
            }
            origin.filter(|origin| self.allows(origin)).cloned()
        };

        let all_names = || {
            if self.allows_credentials {
                join(headers.keys().map(|name| name.as_str().as_bytes()))
            } else {
                Some(WILDCARD)
            }
        };
        if let Some(exposed) = allowed.as_ref().and_then(|_| self.exposed.value(all_names)) {
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
        }
        let credentials = (allowed.is_some() && self.allows_credentials).then_some(HeaderValue::from_static("true"));
        set(headers, header::ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials);
        set(headers, header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
    }

    fn allows(&self, origin: &HeaderValue) -> bool {
        let is_listed = |origin: WebOrigin| self.origins.iter().any(|pattern| pattern.covers(&origin));
        self.allows_any_origin
            || self.allows_null_origin && origin == "null"
            || origin.to_str().ok().and_then(WebOrigin::parse).is_some_and(is_listed)
    }
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: Option<HeaderValue>) {
    match value {
        Some(value) => headers.insert(name, value),
        None => headers.remove(name),
    };
}

fn join<'a>(names: impl Iterator<Item = &'a [u8]>) -> Option<HeaderValue> {
    let joined = names.collect::<Vec<_>>().join(b", ".as_slice());
    HeaderValue::try_from(joined).ok().filter(|joined| !joined.is_empty())
}
