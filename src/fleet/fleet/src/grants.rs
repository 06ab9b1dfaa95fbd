//! The secrets and Services that a hub grants to its sites. Each grant is a Secret in [`NAMESPACE`], so it is encrypted at rest.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
};

use apimachinery::selectors::LabelSelector;
use k8s_openapi::{
    ByteString, Resource,
    api::core::v1::Secret,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use serde_json::json;

use crate::{Site, protocol::AppSecret, short_hash};

/// The only namespace whose Secrets are grants.
pub const NAMESPACE: &str = "coracle-fleet";
/// The key of an offer with the name of the header that carries the calling site's name. The app has a secret of the same name.
///
/// Other clients can reach the Service too. The header's name is random, so they cannot send it, and the app has no check to forget.
pub const HEADER_KEY: &str = "CORACLE_SITE_HEADER";
/// The start of that header's name.
pub const HEADER_PREFIX: &str = "coracle-site-";
/// The key of an offer with the Service's port. It is empty if the Service has only one.
pub const PORT_KEY: &str = "port";

const TARGET_ANNOTATION: &str = "fleet.coracle.dev/target";
const SELECTOR_ANNOTATION: &str = "fleet.coracle.dev/site-selector";
const NAME_DIGITS: usize = 16;
const CHECKSUM_DIGITS: usize = 32;

/// The subject of a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The secrets of an app at the sites.
    Secrets,
    /// A Service of the hub.
    Service,
}

/// The sites that get a grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// Those with matching labels. The empty selector matches all.
    Selector(String),
    /// One Site. A later one with the same name does not get it.
    #[expect(missing_docs, reason = "they are those of the Site")]
    Site { name: String, uid: String },
}

/// The identity of a grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key {
    /// Its subject.
    pub kind: Kind,
    /// The namespace of the app or the Service.
    pub namespace: String,
    /// The name of the app or the Service.
    pub name: String,
    /// Its sites.
    pub scope: Scope,
}

/// A stored grant.
#[derive(Clone, PartialEq)]
pub struct Grant {
    /// Its identity.
    pub key: Key,
    /// The data of its Secret.
    pub data: BTreeMap<String, ByteString>,
    selector: LabelSelector,
    uid: String,
    resource_version: String,
}

/// All grants of a hub.
#[derive(Default)]
pub struct Grants {
    /// The most specific last.
    by_selector: Vec<Grant>,
    by_site_uid: HashMap<String, Vec<Grant>>,
}

impl Kind {
    fn secret_type(self) -> &'static str {
        match self {
            Self::Secrets => "fleet.coracle.dev/secrets",
            Self::Service => "fleet.coracle.dev/service",
        }
    }
}

impl Scope {
    /// Whether it has `site`. [`Grant::applies_to`] is faster.
    pub fn contains(&self, site: &Site) -> bool {
        self.matches(site, |text, labels| LabelSelector::parse(text).is_ok_and(|selector| selector.matches(labels)))
    }

    fn matches(&self, site: &Site, selects: impl Fn(&str, &BTreeMap<String, String>) -> bool) -> bool {
        match self {
            Self::Site { uid, .. } => site.metadata.uid.as_ref() == Some(uid),
            Self::Selector(text) => selects(text, site.metadata.labels.as_ref().unwrap_or(&BTreeMap::new())),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Selector(selector) if selector.is_empty() => formatter.write_str("all sites"),
            Self::Selector(text) | Self::Site { name: text, .. } => formatter.write_str(text),
        }
    }
}

impl Key {
    /// Returns its Secret, without data. That of one Site is deleted with the Site.
    pub fn secret(&self) -> Secret {
        let Self { kind, namespace, name, scope } = self;
        let mut annotations = BTreeMap::from([(TARGET_ANNOTATION.to_owned(), format!("{namespace}/{name}"))]);
        let mut owner_references = None;
        let scope_id = match scope {
            Scope::Selector(selector) => {
                annotations.insert(SELECTOR_ANNOTATION.to_owned(), selector.clone());
                json!({"selector": selector})
            }
            Scope::Site { name, uid } => {
                owner_references = Some(vec![OwnerReference {
                    api_version: Site::API_VERSION.to_owned(),
                    kind: Site::KIND.to_owned(),
                    name: name.clone(),
                    uid: uid.clone(),
                    ..OwnerReference::default()
                }]);
                json!({"uid": uid})
            }
        };

        let id = json!([kind.secret_type(), namespace, name, scope_id]).to_string();
        let metadata = ObjectMeta {
            name: Some(format!("{name}-{}", short_hash(id.as_bytes(), NAME_DIGITS))),
            annotations: Some(annotations),
            owner_references,
            ..ObjectMeta::default()
        };
        Secret { metadata, type_: Some(kind.secret_type().to_owned()), ..Secret::default() }
    }
}

impl Grant {
    /// Returns `None` for another Secret, and for one without a valid scope, which so applies to no site.
    pub fn from_secret(secret: &Secret) -> Option<Self> {
        let ObjectMeta { annotations, owner_references, uid, resource_version, .. } = &secret.metadata;
        let kind =
            [Kind::Secrets, Kind::Service].into_iter().find(|it| secret.type_.as_deref() == Some(it.secret_type()))?;
        let annotations = annotations.as_ref()?;
        let (namespace, name) = annotations.get(TARGET_ANNOTATION)?.split_once('/')?;

        let (scope, selector) = match owner_references.iter().flatten().find(|owner| owner.kind == Site::KIND) {
            Some(site) => (Scope::Site { name: site.name.clone(), uid: site.uid.clone() }, LabelSelector::nothing()),
            None => {
                let selector = annotations.get(SELECTOR_ANNOTATION)?;
                (Scope::Selector(selector.clone()), LabelSelector::parse(selector).ok()?)
            }
        };
        Some(Self {
            key: Key { kind, namespace: namespace.to_owned(), name: name.to_owned(), scope },
            data: secret.data.clone().unwrap_or_default(),
            selector,
            uid: uid.clone()?,
            resource_version: resource_version.clone()?,
        })
    }

    /// Whether `site` is in its scope.
    pub fn applies_to(&self, site: &Site) -> bool {
        self.key.scope.matches(site, |_, labels| self.selector.matches(labels))
    }

    /// Returns a value as text, or the empty string.
    pub fn text(&self, key: &str) -> &str {
        self.data.get(key).and_then(|value| str::from_utf8(&value.0).ok()).unwrap_or_default()
    }
}

impl FromIterator<Grant> for Grants {
    fn from_iter<T: IntoIterator<Item = Grant>>(all: T) -> Self {
        let mut grants = Self::default();
        for grant in all {
            match &grant.key.scope {
                Scope::Selector(_) => grants.by_selector.push(grant),
                Scope::Site { uid, .. } => grants.by_site_uid.entry(uid.clone()).or_default().push(grant),
            }
        }
        grants.by_selector.sort_by_cached_key(|it| (it.selector.requirements().len(), it.key.scope.to_string()));
        grants
    }
}

impl Grants {
    /// Iterates over a site's grants of one kind, the most specific last.
    pub fn of<'a>(&'a self, site: &'a Site, kind: Kind) -> impl Iterator<Item = &'a Grant> {
        let own = site.metadata.uid.as_ref().and_then(|uid| self.by_site_uid.get(uid)).into_iter().flatten();
        self.by_selector.iter().chain(own).filter(move |grant| grant.key.kind == kind && grant.applies_to(site))
    }

    /// Identifies the state of a site's secrets, so that a command can wait until the site has seen its change.
    pub fn revision(&self, site: &Site) -> String {
        let versions = BTreeSet::from_iter(self.of(site, Kind::Secrets).map(|grant| &grant.resource_version));
        short_hash(json!(versions).to_string().as_bytes(), NAME_DIGITS)
    }

    /// Returns a site's secrets for `apps`, which are namespaces and names. Of several values for a name, the most specific wins.
    pub fn secrets(&self, site: &Site, apps: &BTreeSet<(String, String)>) -> Vec<AppSecret> {
        let mut secrets = BTreeMap::new();
        for Grant { key, data, uid, .. } in self.of(site, Kind::Secrets) {
            if !apps.contains(&(key.namespace.clone(), key.name.clone())) {
                continue;
            }

            for (name, value) in data {
                let secret = AppSecret {
                    namespace: key.namespace.clone(),
                    app: key.name.clone(),
                    name: name.clone(),
                    value: value.clone(),
                    checksum: short_hash(json!([uid, name, value]).to_string().as_bytes(), CHECKSUM_DIGITS),
                    is_site_specific: matches!(key.scope, Scope::Site { .. }),
                };
                secrets.insert((&key.namespace, &key.name, name), secret);
            }
        }
        secrets.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(uid: &str, labels: serde_json::Value) -> Site {
        serde_json::from_value(json!({"metadata": {"name": "berlin", "uid": uid, "labels": labels}})).unwrap()
    }

    fn grant(scope: Scope, value: &str) -> Grant {
        let mut secret =
            Key { kind: Kind::Secrets, namespace: "default".to_owned(), name: "shop".to_owned(), scope }.secret();
        secret.metadata.uid = Some(value.to_owned());
        secret.metadata.resource_version = Some(value.to_owned());
        secret.data = Some([("TOKEN".to_owned(), ByteString(value.into()))].into());
        Grant::from_secret(&secret).unwrap()
    }

    #[test]
    fn site_gets_the_most_specific_of_its_own_values_for_the_apps_that_it_runs() {
        let selector = |text: &str| grant(Scope::Selector(text.to_owned()), text);
        let own = grant(Scope::Site { name: "berlin".to_owned(), uid: "1".to_owned() }, "own");
        let grants = Grants::from_iter([own, selector("a=1,b=1"), selector("b=1"), selector("")]);
        let apps = BTreeSet::from([("default".to_owned(), "shop".to_owned())]);
        let value = |site: Site| String::from_utf8(grants.secrets(&site, &apps).remove(0).value.0).unwrap();

        assert_eq!(value(site("1", json!({"a": "1", "b": "1"}))), "own");
        assert_eq!(value(site("2", json!({"a": "1", "b": "1"}))), "a=1,b=1");
        assert_eq!(value(site("2", json!({"b": "1"}))), "b=1");
        assert_eq!(value(site("2", json!({"a": "1"}))), "");
        assert_eq!(grants.secrets(&site("1", json!({})), &BTreeSet::new()), []);
    }

    #[test]
    fn stored_grant_opens_and_applies_to_no_site_once_its_owner_is_removed() {
        let mut secret: Secret = serde_json::from_str(include_str!("../testdata/grant-1.json")).unwrap();
        let grant = Grant::from_secret(&secret).unwrap();
        assert!(grant.applies_to(&site("1", json!({}))));
        assert_eq!(grant.text("TOKEN"), "value");
        assert_eq!(grant.key.secret().metadata.name, secret.metadata.name);

        secret.metadata.owner_references = None;
        assert!(Grant::from_secret(&secret).is_none());
    }
}
