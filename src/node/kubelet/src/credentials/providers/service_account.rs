//! `tokenAttributes`: passes a token of the Pod's ServiceAccount to a provider, which exchanges it for credentials.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::names;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::{Api, Client};
use kubelet_base::{pod::PodExt, tokens::Tokens};
use serde::Deserialize;
use serde_json::Value;

/// A provider's `tokenAttributes`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TokenAttributes {
    #[serde(rename = "serviceAccountTokenAudience")]
    audience: String,
    pub cache_type: CacheType,
    pub require_service_account: bool,
    #[serde(default, rename = "requiredServiceAccountAnnotationKeys")]
    required_annotations: Vec<String>,
    #[serde(default, rename = "optionalServiceAccountAnnotationKeys")]
    optional_annotations: Vec<String>,
}

/// The Pods that share a cached response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum CacheType {
    /// Only the one that has the token.
    Token,
    /// Those of one ServiceAccount.
    ServiceAccount,
}

/// Invalid `tokenAttributes`.
#[derive(Debug, thiserror::Error)]
pub enum AttributesError {
    #[error("serviceAccountTokenAudience is empty")]
    NoAudience,
    #[error("requireServiceAccount cannot be false when requiredServiceAccountAnnotationKeys is set")]
    AccountNotRequired,
    #[error("{0:?} is not a valid annotation key")]
    InvalidKey(String),
    #[error("the annotation key {0:?} is listed twice")]
    DuplicateKey(String),
}

/// A failed request for a Pod's [`Identity`].
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("failed to get service account: {0}")]
    Account(#[source] Box<kube::Error>),
    #[error("failed to get service account token: {0}")]
    Token(#[source] Box<kube::Error>),
}

/// The ServiceAccount of a Pod, as a provider receives it.
pub struct Identity {
    pub account_uid: String,
    /// A token that is bound to the Pod.
    pub token: String,
    pub annotations: BTreeMap<String, String>,
}

/// A Pod that pulls an image, with access to its ServiceAccount.
pub struct PodAccount<'a> {
    pod: &'a Pod,
    name: &'a str,
    client: &'a Client,
    tokens: &'a Tokens,
}

impl TokenAttributes {
    pub fn validate(&self) -> Result<(), AttributesError> {
        if self.audience.is_empty() {
            return Err(AttributesError::NoAudience);
        }
        if !self.require_service_account && !self.required_annotations.is_empty() {
            return Err(AttributesError::AccountNotRequired);
        }

        let mut seen = BTreeSet::new();
        for key in self.required_annotations.iter().chain(&self.optional_annotations) {
            if !names::is_qualified_name(&key.to_lowercase()).is_empty() {
                return Err(AttributesError::InvalidKey(key.clone()));
            }
            if !seen.insert(key) {
                return Err(AttributesError::DuplicateKey(key.clone()));
            }
        }
        Ok(())
    }
}

impl Identity {
    /// Returns a string that is equal for the identities that may share a response.
    pub fn cache_scope(&self, cache_type: CacheType) -> String {
        let token = if cache_type == CacheType::Token { self.token.as_str() } else { "" };
        format!("{} {:?} {token}", self.account_uid, self.annotations)
    }
}

impl<'a> PodAccount<'a> {
    /// Returns `None` for a Pod without a ServiceAccount, such as a static Pod.
    pub fn of(pod: &'a Pod, client: &'a Client, tokens: &'a Tokens) -> Option<Self> {
        let name = pod.pod_spec()?.service_account_name.as_deref().filter(|name| !name.is_empty())?;
        Some(Self { pod, name, client, tokens })
    }

    /// Returns `None` if the ServiceAccount lacks a required annotation, in which case the provider does not apply.
    pub async fn identity(&self, attributes: &TokenAttributes) -> Result<Option<Identity>, IdentityError> {
        let accounts = Api::<ServiceAccount>::namespaced(self.client.clone(), self.pod.namespace());
        let account = accounts.get(self.name).await.map_err(|error| IdentityError::Account(error.into()))?;

        let TokenAttributes { required_annotations: required, optional_annotations: optional, .. } = attributes;
        let mut annotations = account.metadata.annotations.unwrap_or_default();
        annotations.retain(|key, _| required.contains(key) || optional.contains(key));
        if !required.iter().all(|key| annotations.contains_key(key)) {
            return Ok(None);
        }

        let token = self.token(attributes).await?;
        Ok(Some(Identity { account_uid: account.metadata.uid.unwrap_or_default(), token, annotations }))
    }

    /// Returns the UID of the ServiceAccount. It is read from the token, which the node also has while it is offline.
    pub async fn uid(&self, attributes: &TokenAttributes) -> Option<String> {
        let token = self.token(attributes).await.ok()?;
        let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
        claims["kubernetes.io"]["serviceaccount"]["uid"].as_str().map(str::to_owned)
    }

    async fn token(&self, attributes: &TokenAttributes) -> Result<String, IdentityError> {
        let token = self.tokens.get(self.pod, Some(&attributes.audience), None).await;
        Ok(token.map_err(|error| IdentityError::Token(error.into()))?.token)
    }
}
