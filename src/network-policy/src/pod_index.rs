//! All known Pods, and the owner of each Pod IP.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use crate::pod::PodInfo;

/// The origin of a Pod's record. A local Pod usually has two records, of which its sandbox's takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Source {
    /// The Pod watch. Records are named `NAMESPACE/NAME`.
    Pods,
    /// The Node watch, for ingress proxies. Records are named after the node.
    Nodes,
    /// The kubelet. Records are named by the Pod's UID.
    Kubelet,
}

/// An IP whose owner has changed or has been modified.
#[derive(Debug)]
pub(crate) struct OwnerChange {
    pub ip: IpAddr,
    pub old: Option<Arc<PodInfo>>,
    pub new: Option<Arc<PodInfo>>,
}

#[derive(Debug, Default)]
pub(crate) struct PodIndex {
    records: HashMap<(Source, String), Arc<PodInfo>>,
    /// The records that list each IP.
    claims: HashMap<IpAddr, Vec<Arc<PodInfo>>>,
    /// The owners of all IPs, by namespace.
    owners: HashMap<String, BTreeMap<IpAddr, Arc<PodInfo>>>,
}

impl PodIndex {
    pub fn names(&self, source: Source) -> Vec<String> {
        self.records.keys().filter(|(other, _)| *other == source).map(|(_, name)| name.clone()).collect()
    }

    /// Stores or removes a record.
    pub fn set(&mut self, source: Source, name: String, pod: Option<PodInfo>) -> Vec<OwnerChange> {
        let key = (source, name);
        if self.records.get(&key).map(Arc::as_ref) == pod.as_ref() {
            return Vec::new();
        }

        let new = pod.map(Arc::new);
        let old = match &new {
            Some(new) => self.records.insert(key, new.clone()),
            None => self.records.remove(&key),
        };
        let ips: BTreeSet<IpAddr> = old.iter().chain(&new).flat_map(|pod| pod.ips.iter().copied()).collect();
        ips.into_iter().filter_map(|ip| self.replace_claim(ip, old.as_ref(), new.as_ref())).collect()
    }

    fn replace_claim(
        &mut self,
        ip: IpAddr,
        old: Option<&Arc<PodInfo>>,
        new: Option<&Arc<PodInfo>>,
    ) -> Option<OwnerChange> {
        let owner = |claims: &[Arc<PodInfo>]| claims.iter().max_by_key(|pod| pod.precedence).cloned();
        let claims = self.claims.entry(ip).or_default();

        let old_owner = owner(claims);
        claims.retain(|claim| old.is_none_or(|old| !Arc::ptr_eq(claim, old)));
        claims.extend(new.filter(|pod| pod.ips.contains(&ip)).cloned());
        let new_owner = owner(claims);
        if claims.is_empty() {
            self.claims.remove(&ip);
        }
        if old_owner == new_owner {
            return None;
        }

        if let Some(pod) = &old_owner
            && let Some(owners) = self.owners.get_mut(&pod.namespace)
        {
            owners.remove(&ip);
            if owners.is_empty() {
                self.owners.remove(&pod.namespace);
            }
        }
        if let Some(pod) = &new_owner {
            self.owners.entry(pod.namespace.clone()).or_default().insert(ip, pod.clone());
        }
        Some(OwnerChange { ip, old: old_owner, new: new_owner })
    }

    /// Every owned IP, with its owner.
    pub fn all(&self) -> impl Iterator<Item = (IpAddr, &PodInfo)> {
        self.owners.values().flatten().map(|(ip, pod)| (*ip, pod.as_ref()))
    }

    pub fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = (IpAddr, &PodInfo)> + use<'_> {
        self.owners.get(namespace).into_iter().flatten().map(|(ip, pod)| (*ip, pod.as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::Precedence;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 32, 0, 2));

    fn pod(namespace: &str, precedence: Precedence) -> Option<PodInfo> {
        Some(PodInfo { namespace: namespace.to_owned(), precedence, ..PodInfo::cluster_dns(IP) })
    }

    fn owners(index: &PodIndex) -> Vec<&str> {
        index.all().map(|(_, pod)| pod.namespace.as_str()).collect()
    }

    #[test]
    fn reused_ip_belongs_to_the_newest_sandbox_or_else_the_newest_active_pod() {
        let status = |is_active, created| Precedence::Status { is_active, created };
        let records = [
            (Source::Kubelet, "new-sandbox", Precedence::Sandbox(2)),
            (Source::Kubelet, "old-sandbox", Precedence::Sandbox(1)),
            (Source::Pods, "new", status(true, 2)),
            (Source::Pods, "old", status(true, 1)),
            (Source::Pods, "terminating", status(false, 3)),
        ];
        let mut index = PodIndex::default();
        for (source, name, precedence) in records {
            index.set(source, name.to_owned(), pod(name, precedence));
        }

        for (source, name, _) in records {
            assert_eq!(owners(&index), [name]);
            assert_eq!(index.set(source, name.to_owned(), None).len(), 1);
        }
        assert!(index.records.is_empty() && index.claims.is_empty() && index.owners.is_empty());
    }

    #[test]
    fn removing_the_previous_pod_of_a_reused_ip_changes_nothing() {
        let mut index = PodIndex::default();
        index.set(Source::Pods, "old".to_owned(), pod("old", Precedence::Status { is_active: true, created: 1 }));
        index.set(Source::Kubelet, "new".to_owned(), pod("new", Precedence::Sandbox(1)));

        assert!(index.set(Source::Pods, "old".to_owned(), None).is_empty());
        assert_eq!(owners(&index), ["new"]);
    }
}
