//! The CAs and the service account key that all servers share, and the steps of their rotation.
//!
//! ```text
//!            stage                activate                 retire
//! signing    old        old                  new                   new
//! trusted    old        old, new (staged)    new, old (retiring)   new
//! ```
//!
//! A key is activated only once every server has staged it, so no server rejects what another has signed. A new CA is
//! also cross-signed by the old one, so clients need not receive it first.

mod files;

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use self::files::KEYRING_FILE;
use crate::{ClusterCa, PkiError, tokens};

/// The purpose of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyName {
    /// The CA of the API server's certificate and of its clients.
    Cluster,
    /// The CA of the kubelets' serving certificates.
    KubeletServing,
    /// The CA of the client certificate that aggregated API servers trust for identity headers.
    FrontProxy,
    /// The CA of the connections between servers.
    Peer,
    /// The CA of the etcd API.
    Etcd,
    /// The key that signs service account tokens.
    ServiceAccount,
}

impl KeyName {
    /// The CAs, which are rotated together.
    pub const CAS: [Self; 5] = [Self::Cluster, Self::KubeletServing, Self::FrontProxy, Self::Peer, Self::Etcd];

    /// Returns the name that operators see.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::KubeletServing => "kubelet-serving",
            Self::FrontProxy => "front-proxy",
            Self::Peer => "peer",
            Self::Etcd => "etcd",
            Self::ServiceAccount => "service-account",
        }
    }
}

/// A private key and, for a CA, its certificates. All are PEM.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Key {
    /// The PKCS #8 private key.
    pub private_key: String,
    /// The self-signed certificate. Empty for the service account key.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub certificate: String,
    /// A certificate for the same name and key, signed by the previous CA. Empty if there was none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cross_certificate: String,
}

impl Key {
    fn generate(name: KeyName, previous: Option<&Self>, now: Timestamp) -> Result<Self, PkiError> {
        if name == KeyName::ServiceAccount {
            return Ok(Self { private_key: tokens::generate_key()?, ..Self::default() });
        }
        ClusterCa::generate(name.as_str(), previous.map(ClusterCa::new).transpose()?.as_ref(), now)
    }
}

/// The keys of one purpose.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Slot {
    /// The key that signs.
    pub signing: Key,
    /// The next key, which the servers already trust.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staged: Option<Key>,
    /// The previous key, which is still trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retiring: Option<Key>,
    /// The time at which `signing` replaced another key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotated_at: Option<Timestamp>,
}

impl Slot {
    fn new(signing: Key) -> Self {
        Self { signing, staged: None, retiring: None, rotated_at: None }
    }

    /// Iterates over the keys that the servers trust, starting with the signing key.
    pub fn trusted(&self) -> impl Iterator<Item = &Key> {
        [&self.signing].into_iter().chain(&self.retiring).chain(&self.staged)
    }
}

/// All shared keys. Each step of a rotation returns the next version.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", try_from = "Unchecked")]
pub struct Keyring {
    version: u64,
    generation: u64,
    keys: BTreeMap<KeyName, Slot>,
    /// The certificates of the retired cluster CAs, oldest first. Join tokens may still name them.
    retired_cas: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Unchecked {
    version: u64,
    generation: u64,
    keys: BTreeMap<KeyName, Slot>,
    retired_cas: Vec<String>,
}

impl TryFrom<Unchecked> for Keyring {
    type Error = String;

    fn try_from(Unchecked { version, generation, keys, retired_cas }: Unchecked) -> Result<Self, String> {
        for name in [KeyName::Cluster, KeyName::Peer, KeyName::Etcd, KeyName::ServiceAccount] {
            keys.get(&name).ok_or_else(|| format!("the {} key is missing", name.as_str()))?;
        }
        for (name, key) in keys.iter().flat_map(|(name, slot)| slot.trusted().map(move |key| (*name, key))) {
            let parsed = match name {
                KeyName::ServiceAccount => tokens::key_id(&key.private_key).map(drop),
                _ => ClusterCa::new(key).map(drop),
            };
            parsed.map_err(|error| format!("the {} key is invalid: {error}", name.as_str()))?;
        }
        Ok(Self { version, generation, keys, retired_cas })
    }
}

impl Keyring {
    fn generate(now: Timestamp) -> Result<Self, PkiError> {
        let names = KeyName::CAS.into_iter().chain([KeyName::ServiceAccount]);
        let keys = names.map(|name| Ok((name, Slot::new(Key::generate(name, None, now)?))));
        Ok(Self { version: 1, generation: 0, keys: keys.collect::<Result<_, PkiError>>()?, retired_cas: Vec::new() })
    }

    /// Increases with every change. It is 0 for the unchanged keys of a release that had no keyring.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Increases whenever all leaf certificates must be issued again.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the keys of a purpose. A cluster of an earlier release uses its cluster CA for kubelets and the front
    /// proxy, until the CAs are first rotated.
    pub fn slot(&self, name: KeyName) -> &Slot {
        self.keys.get(&name).unwrap_or_else(|| &self.keys[&KeyName::Cluster])
    }

    /// Returns the CA that signs for a purpose.
    ///
    /// # Errors
    /// Fails if `name` is not a CA.
    pub fn ca(&self, name: KeyName) -> Result<ClusterCa, PkiError> {
        ClusterCa::new(&self.slot(name).signing)
    }

    /// Returns the CA bundle for clients: the signing CA, then the retiring one.
    pub fn bundle(&self, name: KeyName) -> String {
        let Slot { signing, retiring, .. } = self.slot(name);
        [signing].into_iter().chain(retiring).map(|key| key.certificate.as_str()).collect()
    }

    /// Returns the CA bundle that the servers verify against, which includes a staged CA.
    pub fn trusted_bundle(&self, name: KeyName) -> String {
        self.slot(name).trusted().map(|key| key.certificate.as_str()).collect()
    }

    /// Returns the certificates of all cluster CAs, past and present.
    pub fn all_cluster_cas(&self) -> String {
        self.trusted_bundle(KeyName::Cluster) + &self.retired_cas.concat()
    }

    /// Returns the current and the previous cluster CA. The API server sends both, because a joining host only knows
    /// the hash of one.
    pub fn joinable_cas(&self) -> String {
        let Slot { signing, retiring, .. } = self.slot(KeyName::Cluster);
        let previous = retiring.as_ref().map(|key| &key.certificate).or(self.retired_cas.last());
        signing.certificate.clone() + previous.map_or("", String::as_str)
    }

    /// Requires all leaf certificates to be issued again.
    #[must_use]
    pub fn renew_leaves(&self) -> Self {
        Self { generation: self.generation + 1, ..self.next() }
    }

    /// Generates new keys for `names`, none of which may have a retiring key. Keys that an interrupted rotation staged
    /// are reused, because a server that has since been lost may have signed with them.
    ///
    /// # Errors
    /// Fails if a key cannot be generated.
    pub fn stage(&self, names: &[KeyName], now: Timestamp) -> Result<Self, PkiError> {
        let mut next = self.next();
        for name in names.iter().filter(|name| self.keys.get(name).is_none_or(|slot| slot.staged.is_none())) {
            let slot = self.slot(*name);
            let staged = Some(Key::generate(*name, Some(&slot.signing), now)?);
            next.keys.insert(*name, Slot { staged, ..slot.clone() });
        }
        Ok(next)
    }

    /// Starts to sign with the staged keys of `names`.
    #[must_use]
    pub fn activate(&self, names: &[KeyName], now: Timestamp) -> Self {
        let replaces_ca = names.contains(&KeyName::Cluster) && self.slot(KeyName::Cluster).staged.is_some();
        let mut next = if replaces_ca { self.renew_leaves() } else { self.next() };
        for (_, slot) in next.keys.iter_mut().filter(|(name, _)| names.contains(name)) {
            if let Some(staged) = slot.staged.take() {
                slot.retiring = Some(std::mem::replace(&mut slot.signing, staged));
                slot.rotated_at = Some(now);
            }
        }
        next
    }

    /// Stops trusting the retiring keys of `names`.
    #[must_use]
    pub fn retire(&self, names: &[KeyName]) -> Self {
        let mut next = self.next();
        for name in names {
            let retired = next.keys.get_mut(name).and_then(|slot| slot.retiring.take());
            next.retired_cas.extend(retired.filter(|_| *name == KeyName::Cluster).map(|key| key.certificate));
        }
        next
    }

    fn next(&self) -> Self {
        Self { version: self.version + 1, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use component_base::{Entropy, entropy::SeededEntropy};

    use super::*;

    #[test]
    fn repeated_rotation_activates_the_keys_of_the_interrupted_one() {
        let (now, names) = (Timestamp::UNIX_EPOCH, &KeyName::CAS[..]);
        let staged = Keyring::generate(now).unwrap().stage(names, now).unwrap();
        let lost = staged.activate(names, now);

        let other = [KeyName::ServiceAccount];
        let survivor = staged.stage(&other, now).unwrap().activate(&other, now);
        assert!(survivor.slot(KeyName::Cluster).retiring.is_none());

        let repeated = survivor.stage(names, now).unwrap().activate(names, now);
        assert!(names.iter().all(|name| repeated.slot(*name).signing == lost.slot(*name).signing));
    }

    #[test]
    fn consecutive_versions_trust_each_others_signing_keys() {
        let (entropy, now) = (SeededEntropy::new(1), Timestamp::UNIX_EPOCH);
        let mut keyring = Keyring::generate(now).unwrap();
        keyring.keys.remove(&KeyName::KubeletServing);

        for _ in 0..100 {
            let mut random = [0; 2];
            entropy.fill(&mut random);
            let names = if random[0] % 2 == 0 { &KeyName::CAS[..] } else { &[KeyName::ServiceAccount] };
            let next = match random[1] % 4 {
                0 => keyring.renew_leaves(),
                1 => keyring.activate(names, now),
                2 if keyring.slot(names[0]).retiring.is_none() => keyring.stage(names, now).unwrap(),
                _ => keyring.retire(names),
            };

            assert_eq!(next.version, keyring.version + 1);
            for name in KeyName::CAS.into_iter().chain([KeyName::ServiceAccount]) {
                let (old, new) = (keyring.slot(name), next.slot(name));
                assert!(old.trusted().any(|key| *key == new.signing) && new.trusted().any(|key| *key == old.signing));
                assert!(
                    name == KeyName::ServiceAccount
                        || old.signing == new.signing
                        || next.generation > keyring.generation
                );
            }
            assert!(next.all_cluster_cas().contains(&keyring.slot(KeyName::Cluster).signing.certificate));
            keyring = next;
        }

        assert!(keyring.bundle(KeyName::KubeletServing) != keyring.bundle(KeyName::Cluster));
    }
}
