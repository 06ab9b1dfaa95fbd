//! Derives a site's desired state from its Site, the Rollouts of its channels, and its grants.

use std::collections::BTreeMap;

use fleet::{
    Site,
    grants::Kind,
    protocol::{Assignment, Values},
};
use kube::ResourceExt;

use crate::{Hub, session::Session};

const NAME_VARIABLE: &str = "CORACLE_SITE";
const LABEL_VARIABLE_PREFIX: &str = "CORACLE_SITE_LABEL_";

/// Returns `None` until the cache has all inputs. The leader creates the Rollout of a channel as soon as a site follows it.
pub async fn of(hub: &Hub, session: &Session) -> Result<Option<Assignment>, oci::Error> {
    let site = session.site();
    let rollouts = hub.cache.rollouts.borrow().clone();
    let grants = hub.cache.grants.borrow().clone();
    let Some((rollouts, grants)) = rollouts.zip(grants) else { return Ok(None) };

    let mut assignment = Assignment {
        removals: site.spec.removals.clone(),
        has_services: grants.of(&site, Kind::Service).next().is_some(),
        conflict: session.has_conflict(),
        hold: site.spec.hold,
        retry: site.spec.retry.clone(),
        cas: (hub.config.cas)(),
        ..Assignment::default()
    };
    let mut values = Values { revision: grants.revision(&site), variables: variables(&site), secrets: BTreeMap::new() };

    for channel in &site.spec.channels {
        let Some(rollout) = rollouts.get(channel) else { return Ok(None) };
        let version = rollout.status.assigned(&session.name);
        assignment.channels.push((channel.clone(), version.map(|version| version.digest.clone())));

        let Some(version) = version else { continue };
        assignment.numbers.insert(channel.name.clone(), version.number);
        if grants.of(&site, Kind::Secrets).next().is_some() {
            let apps = &hub.versions.get(&channel.name, &version.digest).await?.apps;
            values.secrets.insert(channel.name.clone(), grants.secrets(&site, apps));
        }
    }

    assignment.values = (!session.instance.is_empty() && !assignment.conflict).then_some(values);
    Ok(Some(assignment))
}

fn variables(site: &Site) -> BTreeMap<String, String> {
    let labels = site.labels().iter().map(|(key, value)| {
        let name = key.to_ascii_uppercase().replace(|it: char| !it.is_ascii_alphanumeric(), "_");
        (format!("{LABEL_VARIABLE_PREFIX}{name}"), value.clone())
    });
    labels.chain([(NAME_VARIABLE.to_owned(), site.name_any())]).collect()
}
