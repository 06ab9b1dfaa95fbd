//! The audit `Policy`: parsing, validation and matching.

use std::{io, path::Path};

use apimachinery::names;
use auth::UserInfo;
use serde::{Deserialize, Serialize, de::IgnoredAny};

use crate::chain::RequestInfo;

const API_VERSION: &str = "audit.k8s.io/v1";

/// The reason that a policy file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// The file is unreadable.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The file is not YAML, or has an unknown or mistyped field.
    #[error(transparent)]
    Syntax(#[from] yaml::Error),
    /// The file holds another type of object.
    #[error("expected a Policy of {API_VERSION}, found {kind} of {api_version}")]
    WrongType {
        /// The object's `apiVersion`.
        api_version: String,
        /// The object's `kind`.
        kind: String,
    },
    /// The policy would audit nothing.
    #[error("the policy has no rules")]
    NoRules,
    /// A rule is invalid.
    #[error("rules[{index}].{source}")]
    Rule {
        /// The rule's position, from 0.
        index: usize,
        /// The problem with it.
        source: RuleError,
    },
}

/// An invalid rule. Each message starts with the path of the field.
#[derive(Debug, thiserror::Error)]
pub enum RuleError {
    /// No request is both for a resource and for a non-resource URL.
    #[error("nonResourceURLs: a rule cannot also have resources or namespaces")]
    MixedTargets,
    /// This non-resource URL is malformed.
    #[error("nonResourceURLs: {0:?} must start with \"/\", and may have \"*\" only at its end")]
    InvalidUrl(String),
    /// This group is not a DNS subdomain.
    #[error("resources.group: {0:?} is not the name of an API group")]
    InvalidGroup(String),
    /// `resourceNames` is set without `resources`.
    #[error("resources.resourceNames: requires at least one resource")]
    NamesWithoutResources,
}

/// How much of a request is recorded, in increasing order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

/// The point in a request at which an event is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    RequestReceived,
    /// Only for long-running requests, and those that fail authentication.
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// Unknown fields are rejected, because a misspelled one would make a rule match more than intended.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Policy {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: IgnoredAny,
    #[serde(default)]
    rules: Vec<Rule>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

/// An empty list matches everything.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Level,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<GroupResources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// The policy's result for an audited request.
#[derive(Debug)]
pub(super) struct Settings {
    pub level: Level,
    pub omit_stages: Vec<Stage>,
    pub omit_managed_fields: bool,
}

impl Policy {
    /// Reads and parses a policy file.
    pub fn load(path: &Path) -> Result<Self, PolicyError> {
        Self::parse(&fs_utils::text::read(path)?)
    }

    /// Parses YAML or JSON.
    pub fn parse(text: &str) -> Result<Self, PolicyError> {
        let policy: Self = yaml::from_str(text)?;
        if (policy.api_version.as_str(), policy.kind.as_str()) != (API_VERSION, "Policy") {
            return Err(PolicyError::WrongType { api_version: policy.api_version, kind: policy.kind });
        }
        if policy.rules.is_empty() {
            return Err(PolicyError::NoRules);
        }

        for (index, rule) in policy.rules.iter().enumerate() {
            rule.validate().map_err(|source| PolicyError::Rule { index, source })?;
        }
        Ok(policy)
    }

    /// Applies the first matching rule. Returns `None` if the request is not audited. `user` is `None` if
    /// authentication failed.
    pub fn evaluate(&self, info: &RequestInfo, user: Option<&UserInfo>) -> Option<Settings> {
        let rule = self.rules.iter().find(|rule| rule.matches(info, user)).filter(|rule| rule.level != Level::None)?;
        Some(Settings {
            level: rule.level,
            omit_stages: [&self.omit_stages[..], &rule.omit_stages[..]].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

fn is_empty_or_any<T>(list: &[T], matches: impl Fn(&T) -> bool) -> bool {
    list.is_empty() || list.iter().any(matches)
}

impl Rule {
    fn selects_resources(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    fn validate(&self) -> Result<(), RuleError> {
        if self.selects_resources() && !self.non_resource_urls.is_empty() {
            return Err(RuleError::MixedTargets);
        }

        let is_valid = |prefix: &str| prefix.starts_with('/') && !prefix.contains('*');
        let mut urls = self.non_resource_urls.iter().filter(|url| *url != "*");
        if let Some(url) = urls.find(|url| !is_valid(url.strip_suffix('*').unwrap_or(url))) {
            return Err(RuleError::InvalidUrl(url.clone()));
        }

        for GroupResources { group, resources, resource_names } in &self.resources {
            if !matches!(group.as_str(), "" | "*") && !names::is_dns1123_subdomain(group).is_empty() {
                return Err(RuleError::InvalidGroup(group.clone()));
            }
            if resources.is_empty() && !resource_names.is_empty() {
                return Err(RuleError::NamesWithoutResources);
            }
        }
        Ok(())
    }

    fn matches(&self, info: &RequestInfo, user: Option<&UserInfo>) -> bool {
        is_empty_or_any(&self.users, |name| user.is_some_and(|user| user.name == *name))
            && is_empty_or_any(&self.user_groups, |group| user.is_some_and(|user| user.groups.contains(group)))
            && is_empty_or_any(&self.verbs, |verb| *verb == info.verb)
            && self.matches_target(info)
    }

    fn matches_target(&self, info: &RequestInfo) -> bool {
        if info.is_resource {
            return self.non_resource_urls.is_empty()
                && is_empty_or_any(&self.namespaces, |namespace| *namespace == info.namespace)
                && is_empty_or_any(&self.resources, |resources| resources.matches(info));
        }

        let matches_path =
            |url: &String| url.strip_suffix('*').map_or(*url == info.path, |prefix| info.path.starts_with(prefix));
        !self.selects_resources() && is_empty_or_any(&self.non_resource_urls, matches_path)
    }
}

impl GroupResources {
    fn matches(&self, info: &RequestInfo) -> bool {
        let matches_resource = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || (*pattern == info.resource && info.subresource.is_empty()),
            Some((resource, "*")) => resource == info.resource,
            Some((resource, subresource)) => {
                !subresource.is_empty()
                    && subresource == info.subresource
                    && (resource == "*" || resource == info.resource)
            }
        };
        (self.group == "*" || self.group == info.group)
            && is_empty_or_any(&self.resource_names, |name| *name == info.name)
            && is_empty_or_any(&self.resources, matches_resource)
    }
}
