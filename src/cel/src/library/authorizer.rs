//! The Kubernetes authorizer library, with which expressions run authorization checks.

use std::{fmt, sync::Arc};

use apimachinery::names;

use super::{EvalResult, fail, no_overload};
use crate::{
    functions::Declaration,
    value::{Opaque, Value},
};

pub(super) const FUNCTIONS: &[Declaration] = &[
    ("path", path, &["kubernetes.authorization.Authorizer.(string) kubernetes.authorization.PathCheck"]),
    ("group", group, &["kubernetes.authorization.Authorizer.(string) kubernetes.authorization.GroupCheck"]),
    (
        "serviceAccount",
        service_account,
        &["kubernetes.authorization.Authorizer.(string, string) kubernetes.authorization.Authorizer"],
    ),
    ("resource", resource, &["kubernetes.authorization.GroupCheck.(string) kubernetes.authorization.ResourceCheck"]),
    (
        "subresource",
        |args| set_attribute(args, |attributes, text| attributes.subresource = text),
        RESOURCE_CHECK_SETTER,
    ),
    ("namespace", |args| set_attribute(args, |attributes, text| attributes.namespace = text), RESOURCE_CHECK_SETTER),
    ("name", |args| set_attribute(args, |attributes, text| attributes.name = text), RESOURCE_CHECK_SETTER),
    (
        "fieldSelector",
        |args| set_attribute(args, |attributes, text| attributes.field_selector = text),
        RESOURCE_CHECK_SETTER,
    ),
    (
        "labelSelector",
        |args| set_attribute(args, |attributes, text| attributes.label_selector = text),
        RESOURCE_CHECK_SETTER,
    ),
    (
        "check",
        check,
        &[
            "kubernetes.authorization.PathCheck.(string) kubernetes.authorization.Decision",
            "kubernetes.authorization.ResourceCheck.(string) kubernetes.authorization.Decision",
        ],
    ),
    (
        "allowed",
        |args| decision(args, |decision| Value::Bool(decision.allowed)),
        &["kubernetes.authorization.Decision.() bool"],
    ),
    (
        "reason",
        |args| decision(args, |decision| Value::string(&decision.reason)),
        &["kubernetes.authorization.Decision.() string"],
    ),
    (
        "errored",
        |args| decision(args, |decision| Value::Bool(!decision.error.is_empty())),
        &["kubernetes.authorization.Decision.() bool"],
    ),
    (
        "error",
        |args| decision(args, |decision| Value::string(&decision.error)),
        &["kubernetes.authorization.Decision.() string"],
    ),
];

const RESOURCE_CHECK_SETTER: &[&str] =
    &["kubernetes.authorization.ResourceCheck.(string) kubernetes.authorization.ResourceCheck"];

/// Answers the authorization checks that expressions make.
pub trait Authorizer: Send + Sync {
    /// Authorizes the requesting user, or the ServiceAccount `account` (namespace, name) if given.
    fn authorize(&self, account: Option<(&str, &str)>, attributes: &AuthorizationAttributes) -> Decision;
}

/// The attributes of an authorization check. Unset attributes are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthorizationAttributes {
    /// The API verb, such as `get`.
    pub verb: String,
    /// The URL path of a non-resource request; empty for a resource request.
    pub path: String,
    /// The API group; empty for the core group.
    pub group: String,
    /// The plural resource name, such as `pods`.
    pub resource: String,
    /// The subresource, such as `status`.
    pub subresource: String,
    /// The namespace; empty for cluster-scoped or cluster-wide requests.
    pub namespace: String,
    /// The object name.
    pub name: String,
    /// The unparsed field selector.
    pub field_selector: String,
    /// The unparsed label selector.
    pub label_selector: String,
}

/// The result of an authorization check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request is allowed.
    pub allowed: bool,
    /// The authorizer's explanation, if any.
    pub reason: String,
    /// The authorizer's error message; empty on success.
    pub error: String,
}

/// An authorization check under construction, or its decision.
#[derive(Clone)]
pub struct Check {
    authorizer: Arc<dyn Authorizer>,
    account: Option<(String, String)>,
    stage: Stage,
}

#[derive(Debug, Clone)]
enum Stage {
    Authorizer,
    Path(String),
    Group(String),
    Resource(Box<AuthorizationAttributes>),
    Decision(Decision),
}

impl fmt::Debug for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.stage)
    }
}

impl Check {
    pub(crate) fn type_name(&self) -> &'static str {
        match self.stage {
            Stage::Authorizer => "kubernetes.authorization.Authorizer",
            Stage::Path(_) => "kubernetes.authorization.PathCheck",
            Stage::Group(_) => "kubernetes.authorization.GroupCheck",
            Stage::Resource(_) => "kubernetes.authorization.ResourceCheck",
            Stage::Decision(_) => "kubernetes.authorization.Decision",
        }
    }

    fn advance(&self, stage: Stage) -> EvalResult {
        Ok(Opaque::Authorizer(Self { stage, ..self.clone() }).into())
    }
}

impl Value {
    /// Creates the `authorizer` variable, whose checks apply to the requesting user.
    pub fn authorizer(authorizer: Arc<dyn Authorizer>) -> Self {
        Opaque::Authorizer(Check { authorizer, account: None, stage: Stage::Authorizer }).into()
    }

    /// Creates `authorizer.requestResource`, a check preset to the resource of the request.
    pub fn resource_check(authorizer: Arc<dyn Authorizer>, attributes: AuthorizationAttributes) -> Self {
        Opaque::Authorizer(Check { authorizer, account: None, stage: Stage::Resource(Box::new(attributes)) }).into()
    }
}

fn check_and_argument(args: &[Value]) -> Option<(&Check, Option<&str>)> {
    match args.first() {
        Some(Value::Opaque(opaque)) => match &**opaque {
            Opaque::Authorizer(check) => Some((check, args.get(1).and_then(Value::as_str))),
            _ => None,
        },
        _ => None,
    }
}

fn path(args: &[Value]) -> EvalResult {
    match check_and_argument(args) {
        Some((_, Some(path))) if path.trim().is_empty() => fail("path must not be empty"),
        Some((check @ Check { stage: Stage::Authorizer, .. }, Some(path))) => {
            check.advance(Stage::Path(path.to_owned()))
        }
        _ => no_overload(),
    }
}

fn group(args: &[Value]) -> EvalResult {
    match check_and_argument(args) {
        Some((check @ Check { stage: Stage::Authorizer, .. }, Some(group))) => {
            check.advance(Stage::Group(group.to_owned()))
        }
        _ => no_overload(),
    }
}

fn service_account(args: &[Value]) -> EvalResult {
    let (Some((check @ Check { stage: Stage::Authorizer, .. }, Some(namespace))), Some(name)) =
        (check_and_argument(args), args.get(2).and_then(Value::as_str))
    else {
        return no_overload();
    };
    if !names::is_dns1123_subdomain(name).is_empty() {
        return fail("Invalid service account name");
    }
    if !names::is_dns1123_label(namespace).is_empty() {
        return fail("Invalid service account namespace");
    }

    let account = Some((namespace.to_owned(), name.to_owned()));
    Ok(Opaque::Authorizer(Check { account, ..check.clone() }).into())
}

fn resource(args: &[Value]) -> EvalResult {
    match check_and_argument(args) {
        Some((_, Some(resource))) if resource.trim().is_empty() => fail("resource must not be empty"),
        Some((check @ Check { stage: Stage::Group(group), .. }, Some(resource))) => {
            let attributes = AuthorizationAttributes {
                group: group.clone(),
                resource: resource.to_owned(),
                ..AuthorizationAttributes::default()
            };
            check.advance(Stage::Resource(Box::new(attributes)))
        }
        _ => no_overload(),
    }
}

fn set_attribute(args: &[Value], assign: fn(&mut AuthorizationAttributes, String)) -> EvalResult {
    match check_and_argument(args) {
        Some((check @ Check { stage: Stage::Resource(attributes), .. }, Some(text))) => {
            let mut attributes = attributes.clone();
            assign(&mut attributes, text.to_owned());
            check.advance(Stage::Resource(attributes))
        }
        _ => no_overload(),
    }
}

fn check(args: &[Value]) -> EvalResult {
    let Some((check, Some(verb))) = check_and_argument(args) else { return no_overload() };
    let attributes = match &check.stage {
        Stage::Path(path) => {
            AuthorizationAttributes { verb: verb.to_owned(), path: path.clone(), ..AuthorizationAttributes::default() }
        }
        Stage::Resource(attributes) => AuthorizationAttributes { verb: verb.to_owned(), ..(**attributes).clone() },
        _ => return no_overload(),
    };
    let account = check.account.as_ref().map(|(namespace, name)| (namespace.as_str(), name.as_str()));
    check.advance(Stage::Decision(check.authorizer.authorize(account, &attributes)))
}

fn decision(args: &[Value], getter: fn(&Decision) -> Value) -> EvalResult {
    match check_and_argument(args) {
        Some((Check { stage: Stage::Decision(decision), .. }, _)) => Ok(getter(decision)),
        _ => no_overload(),
    }
}
