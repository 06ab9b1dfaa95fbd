//! Writes the secrets from the hub into the Secrets of a version's apps, beside those that were set on site.
//!
//! The more specific value wins. A value that was set on site replaces one that the hub has for a selector. Between it and one that
//! the hub has for this site by name, the later change wins.

use std::collections::{BTreeMap, BTreeSet};

use fleet::{
    protocol::AppSecret,
    references::{self, Reference},
};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{Client, ResourceExt};
use manifest_file::Manifest;
use rollout::{AppClient, Reporter, secret::store::Store};
use serde_json::json;

use crate::{Site, templates::short_hash, workloads::namespace};

/// Has a hash of each value that the hub has provided, as JSON. A secret whose value has that hash is the hub's.
const ANNOTATION: &str = "fleet.coracle.dev/hub-values";
/// Counts the writes that have restored a value of the hub, so that each of those changes the [`fingerprint`].
const RESTORES_ANNOTATION: &str = "fleet.coracle.dev/restores";

type Hashes = BTreeMap<String, String>;

/// The Secrets before and after a [`write`].
#[derive(Default)]
pub struct Changes {
    secrets: Vec<(AppClient, Secret, Secret)>,
    /// The names that a signed version does not declare.
    pub ignored: BTreeSet<String>,
}

/// Makes `secrets` the hub's secrets of each app that `objects` refer to. After an error, `changes` has the writes so far.
pub async fn write(
    site: &Site,
    objects: &[Manifest],
    secrets: &[AppSecret],
    changes: &mut Changes,
) -> Result<(), rollout::Error> {
    for (namespace, name) in references::apps(objects) {
        let mut provided = Vec::from_iter(secrets.iter().filter(|it| it.namespace == namespace && it.app == name));
        // Any other variable, such as LD_PRELOAD, would let the hub change what the signer has published.
        if site.config.keys.is_some() {
            let undeclared = provided.extract_if(.., |secret| !is_declared(objects, secret));
            changes.ignored.extend(undeclared.map(|secret| secret.name.clone()));
        }
        if provided.is_empty() && fingerprint(&site.client, &namespace, &name).await?.is_none() {
            continue;
        }

        let app = AppClient::new(site.client.clone(), &namespace, &name, Reporter::new(drop));
        let edit = |secret: &mut Secret| {
            let before = secret.clone();
            merge(secret, &provided);
            (before, secret.clone())
        };
        let (before, after) = Store(&app).modify(edit).await?;
        changes.secrets.push((app, before, after));
    }
    Ok(())
}

/// Returns a string that changes with the hub's secrets of an app, or `None` if it has none.
pub async fn fingerprint(client: &Client, namespace: &str, app: &str) -> kube::Result<Option<String>> {
    let app = AppClient::new(client.clone(), namespace, app, Reporter::new(drop));
    let Some(secret) = Store(&app).get().await? else { return Ok(None) };
    Ok(secret.annotations().get(ANNOTATION).map(|hashes| format!("{hashes} {}", restores(&secret))))
}

impl Changes {
    /// Restores the earlier values, except for those that have been changed on site since.
    pub async fn undo(&self) {
        for (app, before, after) in &self.secrets {
            let restore = |secret: &mut Secret| {
                let names = before.data.iter().chain(&after.data).flat_map(BTreeMap::keys);
                for name in Vec::from_iter(names.filter(|name| value(secret, name) == value(after, name))) {
                    set(secret, name, value(before, name));
                }
                set_hashes(secret, &hashes(before));
            };
            if let Err(error) = Store(app).modify(restore).await {
                tracing::warn!(%error, app = app.name, "failed to restore the previous secrets");
            }
        }
    }
}

fn is_declared(objects: &[Manifest], secret: &AppSecret) -> bool {
    let names = |reference: &Reference<'_>| reference.app() == Some(&secret.app) && reference.key == Some(&secret.name);
    objects
        .iter()
        .any(|manifest| namespace(manifest) == secret.namespace && references::of(&manifest.object).iter().any(names))
}

fn merge(secret: &mut Secret, provided: &[&AppSecret]) {
    let earlier = hashes(secret);
    let hash = |value: &ByteString| short_hash(&json!(value));
    let is_from_hub =
        |secret: &Secret, name: &str| value(secret, name).is_none_or(|it| earlier.get(name) == Some(&hash(it)));

    for name in earlier.keys().filter(|name| provided.iter().all(|it| it.name != **name)) {
        if is_from_hub(secret, name) {
            set(secret, name, None);
        }
    }

    let mut later = Hashes::new();
    for AppSecret { name, value, is_site_specific, .. } in provided {
        let has_changed = earlier.get(name) != Some(&hash(value));
        if !has_changed && self::value(secret, name).is_none() {
            let count = restores(secret).wrapping_add(1);
            secret.annotations_mut().insert(RESTORES_ANNOTATION.to_owned(), count.to_string());
        }
        if is_from_hub(secret, name) || (*is_site_specific && has_changed) {
            set(secret, name, Some(value));
        }
        later.insert(name.clone(), hash(value));
    }
    set_hashes(secret, &later);
}

fn value<'a>(secret: &'a Secret, name: &str) -> Option<&'a ByteString> {
    secret.data.as_ref()?.get(name)
}

fn set(secret: &mut Secret, name: &str, value: Option<&ByteString>) {
    let data = secret.data.get_or_insert_default();
    match value {
        Some(value) => data.insert(name.to_owned(), value.clone()),
        None => data.remove(name),
    };
}

fn restores(secret: &Secret) -> u32 {
    secret.annotations().get(RESTORES_ANNOTATION).and_then(|count| count.parse().ok()).unwrap_or(0)
}

fn hashes(secret: &Secret) -> Hashes {
    secret.annotations().get(ANNOTATION).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
}

fn set_hashes(secret: &mut Secret, hashes: &Hashes) {
    if hashes.is_empty() {
        secret.annotations_mut().remove(ANNOTATION);
    } else {
        secret.annotations_mut().insert(ANNOTATION.to_owned(), json!(hashes).to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    enum Step {
        OnSite(&'static str),
        BySelector(&'static str),
        ByName(&'static str),
        DeletedAtHub,
    }
    use Step::*;

    fn result(steps: &[Step]) -> Option<String> {
        let mut secret = Secret::default();
        let provided = |value: &str, is_site_specific| AppSecret {
            namespace: "default".to_owned(),
            app: "shop".to_owned(),
            name: "TOKEN".to_owned(),
            value: ByteString(value.into()),
            checksum: String::new(),
            is_site_specific,
        };
        for step in steps {
            match step {
                OnSite(value) => set(&mut secret, "TOKEN", Some(&ByteString((*value).into()))),
                BySelector(value) => merge(&mut secret, &[&provided(value, false)]),
                ByName(value) => merge(&mut secret, &[&provided(value, true)]),
                DeletedAtHub => merge(&mut secret, &[]),
            }
        }
        value(&secret, "TOKEN").map(|value| String::from_utf8(value.0.clone()).unwrap())
    }

    #[test]
    fn hub_changes_and_deletes_its_own_values() {
        assert_eq!(result(&[BySelector("1"), ByName("2"), BySelector("3")]).as_deref(), Some("3"));
        assert_eq!(result(&[BySelector("1"), DeletedAtHub]), None);
    }

    #[test]
    fn value_of_the_site_yields_only_to_a_later_one_for_its_name() {
        assert_eq!(result(&[OnSite("own"), BySelector("1"), BySelector("2"), DeletedAtHub]).as_deref(), Some("own"));
        assert_eq!(result(&[ByName("1"), OnSite("own"), ByName("1")]).as_deref(), Some("own"));
        assert_eq!(result(&[ByName("1"), OnSite("own"), ByName("2")]).as_deref(), Some("2"));
    }
}
