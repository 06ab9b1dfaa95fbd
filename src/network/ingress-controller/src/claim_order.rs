//! The order in which hosts were claimed, and its persistence.
//!
//! An object's age says nothing about the age of its claims, because it can be edited. So the controller numbers each claim
//! when it first appears. Claims that appear together, such as all those of an upgraded cluster, are numbered by the age of
//! their objects. The numbers are stored in ConfigMaps in `coracle-system`, where a namespace's editors cannot forge them.
//!
//! Each ConfigMap holds one range of numbers, so a change rewrites little. They are written in ascending order: after a
//! crash, every stored claim is still older than every claim that was not stored.
//!
//! `v1.json` holds the claims with HTTP and HTTPS, and `v2.json` those with other protocols. An older controller would
//! fail to decode the latter, and then lose the order of all claims in the same key.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use api_client::ObjectKey;
use ingress_config::{Host, Protocol, secret::NAMESPACE};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    snapshot::{Store, trimmed},
    translate::INGRESS_PORTS,
    writes::Write,
};

const NAME_PREFIX: &str = "ingress-claims-";
const KEY_V1: &str = "v1.json";
const KEY_V2: &str = "v2.json";
const CLAIMS_PER_CONFIG_MAP: u64 = 128;

/// The identity of a claim.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimKey {
    pub port: u16,
    pub protocol: Protocol,
    pub host: Host,
    /// `Ingress` or `Gateway`.
    pub owner_kind: String,
    pub owner_namespace: String,
    /// The owner, or a route of it, as `Kind namespace/name`.
    pub object: String,
    /// The static addresses of a Gateway. One that moves makes new claims, and so takes no host that is served there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub addresses: BTreeSet<IpAddr>,
}

impl ClaimKey {
    fn without_object(&self) -> Self {
        Self { object: String::new(), ..self.clone() }
    }
}

/// The age of a claim. The lesser one is older.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seniority {
    /// The number with which the namespace's uninterrupted claim began. A namespace therefore keeps a host while it
    /// replaces one object with another.
    pub namespace: u64,
    /// The claim's own number.
    pub object: u64,
}

impl Seniority {
    /// The index of the claim's ConfigMap.
    fn range(self) -> u64 {
        self.object / CLAIMS_PER_CONFIG_MAP
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    claim: ClaimKey,
    seniority: Seniority,
}

/// The seniority of all current claims, granted or not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClaimOrder(BTreeMap<ClaimKey, Seniority>);

impl ClaimOrder {
    /// Returns the order of exactly `claims`. The new ones follow the known ones, in the given order.
    pub fn updated(&self, claims: impl IntoIterator<Item = ClaimKey>) -> Self {
        let mut namespaces = BTreeMap::new();
        let mut last = None;

        let mut updated = BTreeMap::new();
        for claim in claims {
            updated.entry(claim).or_insert_with_key(|claim| {
                self.get(claim).unwrap_or_else(|| {
                    let number = last.unwrap_or_else(|| self.last_number()).saturating_add(1);
                    last = Some(number);
                    let namespace = namespaces.entry(claim.without_object());
                    let namespace = *namespace.or_insert_with_key(|key| self.namespace_number(key).unwrap_or(number));
                    Seniority { namespace, object: number }
                })
            });
        }
        Self(updated)
    }

    fn last_number(&self) -> u64 {
        self.0.values().map(|seniority| seniority.object).max().unwrap_or_default()
    }

    /// Returns the [`Seniority::namespace`] of the claims that differ from `key` only in their object.
    fn namespace_number(&self, key: &ClaimKey) -> Option<u64> {
        let claims = self.on_host(key.port, key.protocol, &key.host);
        claims.filter(|(claim, _)| claim.without_object() == *key).last().map(|(_, seniority)| seniority.namespace)
    }

    fn on_host(&self, port: u16, protocol: Protocol, host: &Host) -> impl Iterator<Item = (&ClaimKey, &Seniority)> {
        let first = ClaimKey {
            port,
            protocol,
            host: host.clone(),
            owner_kind: String::new(),
            owner_namespace: String::new(),
            object: String::new(),
            addresses: BTreeSet::new(),
        };
        let claims = self.0.range(first..);
        claims.take_while(move |(claim, _)| claim.port == port && claim.protocol == protocol && claim.host == *host)
    }

    /// Adds the claims of `updated`, and removes all others that Ingresses have made for `hosts`. `None` removes all others.
    /// Returns the ConfigMaps that this changes.
    pub fn replace(&mut self, hosts: Option<&BTreeSet<Host>>, updated: Self) -> BTreeSet<ObjectKey> {
        let mut replaced = Vec::new();
        match hosts {
            None => replaced.extend(self.0.keys()),
            Some(hosts) => {
                for (port, protocol) in INGRESS_PORTS {
                    let claims = hosts.iter().flat_map(|host| self.on_host(port, protocol, host));
                    replaced.extend(claims.map(|(claim, _)| claim));
                }
            }
        }
        let obsolete: Vec<_> = replaced.into_iter().filter(|claim| updated.get(claim).is_none()).cloned().collect();

        let mut changed: Vec<_> = obsolete.iter().filter_map(|claim| self.0.remove(claim)).collect();
        for (claim, seniority) in updated.0 {
            if self.0.insert(claim, seniority).is_none() {
                changed.push(seniority);
            }
        }
        changed.into_iter().map(|seniority| config_map_key(seniority.range())).collect()
    }

    /// Returns the claims that belong in these ConfigMaps.
    pub fn in_config_maps(&self, keys: &BTreeSet<ObjectKey>) -> Self {
        let ranges = keys.iter().filter_map(|key| key.name.strip_prefix(NAME_PREFIX)?.parse().ok());
        let ranges: BTreeSet<u64> = ranges.filter(|range| keys.contains(&config_map_key(*range))).collect();
        if ranges.is_empty() {
            return Self::default();
        }

        let claims = self.0.iter().filter(|(_, seniority)| ranges.contains(&seniority.range()));
        Self(claims.map(|(claim, seniority)| (claim.clone(), *seniority)).collect())
    }

    pub fn get(&self, claim: &ClaimKey) -> Option<Seniority> {
        self.0.get(claim).copied()
    }

    /// Reads the stored order. The claims in a malformed key count as new.
    pub fn load(stored: &Store<ConfigMap>) -> Self {
        let mut order = BTreeMap::new();
        for (key, config_map) in stored.iter() {
            for json in [KEY_V1, KEY_V2].into_iter().filter_map(|version| config_map.data.as_ref()?.get(version)) {
                match serde_json::from_str::<Vec<Record>>(json) {
                    Ok(records) => order.extend(records.into_iter().map(|record| (record.claim, record.seniority))),
                    Err(error) => tracing::warn!(%error, "failed to decode the host claims in ConfigMap {key}"),
                }
            }
        }
        Self(order)
    }

    /// Returns the writes that store this order. They must be sent one after another, up to the first failure.
    pub fn diff(&self, stored: &Store<ConfigMap>) -> Vec<Write> {
        let mut ranges = BTreeMap::<u64, Vec<Record>>::new();
        for (claim, &seniority) in &self.0 {
            let record = Record { claim: claim.clone(), seniority };
            ranges.entry(seniority.range()).or_default().push(record);
        }

        let mut writes = Vec::new();
        let mut obsolete = (**stored).clone();
        for (index, records) in ranges {
            let key = config_map_key(index);
            let data = Some(encode(records));
            match obsolete.remove(&key) {
                Some(current) if current.data == data => {}
                Some(current) => writes.push(Write::replace(&ConfigMap { data, ..(*current).clone() })),
                None => {
                    let metadata = json!({"namespace": key.namespace, "name": key.name});
                    writes.push(Write::create::<ConfigMap>(json!({"metadata": metadata, "data": data})));
                }
            }
        }
        writes.extend(obsolete.values().map(|config_map| Write::delete(&**config_map)));
        writes
    }
}

/// Selects the ConfigMaps that hold claims among those of their namespace.
pub fn select(config_map: ConfigMap) -> Option<ConfigMap> {
    trimmed(config_map).filter(|config_map| config_map.name_any().starts_with(NAME_PREFIX))
}

fn config_map_key(range: u64) -> ObjectKey {
    ObjectKey::new(NAMESPACE, format!("{NAME_PREFIX}{range}"))
}

fn encode(records: Vec<Record>) -> BTreeMap<String, String> {
    let to_json = |records: &[Record]| serde_json::to_string(records).expect("a record has no map or fallible field");
    let (version_1, version_2): (Vec<_>, Vec<_>) =
        records.into_iter().partition(|record| matches!(record.claim.protocol, Protocol::Http | Protocol::Https));

    let mut data = BTreeMap::from([(KEY_V1.to_owned(), to_json(&version_1))]);
    if !version_2.is_empty() {
        data.insert(KEY_V2.to_owned(), to_json(&version_2));
    }
    data
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::Value;

    use super::*;
    use crate::writes::Action;

    const SAMPLE_V1: &str = include_str!("../samples/claims-v1.json");

    #[test]
    fn version_1_sample_round_trips() {
        let config_map = ConfigMap { data: Some([(KEY_V1.into(), SAMPLE_V1.into())].into()), ..ConfigMap::default() };
        let stored = Arc::new([(ObjectKey::new(NAMESPACE, "ingress-claims-0"), Arc::new(config_map))].into());

        let writes = ClaimOrder::load(&stored).diff(&Store::default());

        let [Write { key, action: Action::Create(created), .. }] = &writes[..] else { panic!("expected one create") };
        let parse = |json: &str| serde_json::from_str::<Value>(json).expect("JSON");
        assert_eq!(key.to_string(), "coracle-system/ingress-claims-0");
        assert_eq!(parse(created["data"]["v1.json"].as_str().expect("a string")), parse(SAMPLE_V1));
    }
}
