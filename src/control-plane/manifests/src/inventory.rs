//! The record of the objects that each server applies, and the rules that keep servers from undoing each other's work.
//!
//! A server writes its own inventory first and reads the others afterwards, so of two servers that act at once, at least
//! one sees the other. It writes again when it has finished, which makes the others repeat their pass.
//!
//! An inventory is a Secret, because a digest would let readers guess a weak password in a Secret's manifest. Its name
//! includes the cluster ID, so a restored cluster starts without one and prunes nothing that it has not applied.

use std::{collections::BTreeMap, fmt, path::Path};

use k8s_openapi::{
    ByteString,
    api::core::v1::{ObjectReference, Secret},
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

pub const NAMESPACE: &str = "kube-system";
const TYPE: &str = "coracle.dev/manifests";
/// The field selector of all inventories.
pub const SELECTOR: &str = "type=coracle.dev/manifests";
/// The field manager of the inventories and of the directory's objects.
pub const MANAGER: &str = "coracle-manifests";
/// The key of the inventory in the Secret's data.
const DATA_KEY: &str = "inventory.json";

/// Identifies an object, whatever its API version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "those are the parts of its URL")]
pub struct ObjectId {
    pub group: String,
    pub resource: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
}

impl fmt::Display for ObjectId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { group, resource, namespace, name } = self;
        let dot = if group.is_empty() { "" } else { "." };
        let slash = if namespace.is_empty() { "" } else { "/" };
        write!(formatter, "{resource}{dot}{group} {namespace}{slash}{name}")
    }
}

/// A server's record of one object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The API version without its group.
    pub version: String,
    /// The digest of the manifest, or `None` once the object has left the directory and awaits pruning.
    pub digest: Option<String>,
    /// The file that had the object last. An inventory of an earlier release lacks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<FileId>,
}

/// Identifies a file by a digest of its path, which keeps a large inventory within the size of a Secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileId(String);

impl FileId {
    pub fn of(path: &Path) -> Self {
        Self(hex::encode(&Sha256::digest(path.as_os_str().as_encoded_bytes())[..4]))
    }
}

/// The objects that one server has applied, or is about to apply.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    pub entries: BTreeMap<ObjectId, Entry>,
    /// Whether the server is still acting on its latest change to the entries.
    pub is_syncing: bool,
}

#[derive(Serialize, Deserialize)]
struct Serialized {
    objects: Vec<(ObjectId, Entry)>,
    syncing: bool,
}

impl Inventory {
    fn decode(json: &[u8]) -> serde_json::Result<Self> {
        let Serialized { objects, syncing } = serde_json::from_slice(json)?;
        Ok(Self { entries: objects.into_iter().collect(), is_syncing: syncing })
    }

    fn encode(&self) -> Vec<u8> {
        let serialized = Serialized { objects: self.entries.clone().into_iter().collect(), syncing: self.is_syncing };
        serde_json::to_vec(&serialized).expect("serializing to JSON cannot fail")
    }

    fn digest(&self, id: &ObjectId) -> Option<&str> {
        self.entries.get(id)?.digest.as_deref()
    }
}

/// The inventories of the current servers, by member ID.
#[derive(Debug, Default)]
pub struct Claims(BTreeMap<u64, Inventory>);

impl Claims {
    pub fn of(&self, member: u64) -> Inventory {
        self.0.get(&member).cloned().unwrap_or_default()
    }

    /// Returns the server that applies an object, and the digest of its manifest. It is the one with the lowest ID among
    /// those that have the object.
    pub fn owner(&self, id: &ObjectId) -> Option<(u64, &str)> {
        self.0.iter().find_map(|(member, inventory)| Some((*member, inventory.digest(id)?)))
    }
}

/// Reads all inventories, and writes this server's.
pub struct Inventories {
    secrets: Api<Secret>,
    /// The name of an inventory, without its member ID.
    prefix: String,
    pub member: u64,
}

impl Inventories {
    pub fn new(client: Client, cluster: &str, member: u64) -> Self {
        Self { secrets: Api::namespaced(client, NAMESPACE), prefix: format!("{MANAGER}-{cluster}-"), member }
    }

    pub fn own_name(&self) -> String {
        format!("{}{}", self.prefix, self.member)
    }

    /// The subject of this server's Events.
    pub fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Secret".to_owned()),
            namespace: Some(NAMESPACE.to_owned()),
            name: Some(self.own_name()),
            ..ObjectReference::default()
        }
    }

    /// Reads the inventories of this server and of `members`. That of a removed server claims nothing.
    pub async fn read(&self, members: &[u64]) -> kube::Result<Claims> {
        let mut claims = Claims::default();
        for secret in self.secrets.list(&ListParams::default().fields(SELECTOR)).await? {
            let member = secret.name_any().strip_prefix(&self.prefix).and_then(|id| id.parse().ok());
            let Some(member) = member.filter(|id| *id == self.member || members.contains(id)) else { continue };
            let Some(json) = secret.data.as_ref().and_then(|data| data.get(DATA_KEY)) else { continue };
            claims.0.insert(member, Inventory::decode(&json.0).map_err(kube::Error::SerdeError)?);
        }
        Ok(claims)
    }

    pub async fn write(&self, inventory: &Inventory) -> kube::Result<()> {
        let name = self.own_name();
        let data = json!({DATA_KEY: ByteString(inventory.encode())});
        let secret =
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": TYPE, "data": data});
        self.secrets.patch(&name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(&secret)).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &[u8] = include_bytes!("../testdata/inventory-1.json");

    fn id(text: &str) -> ObjectId {
        let [group, resource, namespace, name] = [0, 1, 2, 3].map(|at| text.split('/').nth(at).unwrap().to_owned());
        ObjectId { group, resource, namespace, name }
    }

    fn inventory(entries: &[(&str, Option<&str>)]) -> Inventory {
        let entry =
            |digest: Option<&str>| Entry { version: "v1".to_owned(), digest: digest.map(str::to_owned), file: None };
        Inventory {
            entries: entries.iter().map(|(text, digest)| (id(text), entry(*digest))).collect(),
            is_syncing: false,
        }
    }

    #[test]
    fn sample_decodes_and_encodes_unchanged() {
        let expected =
            inventory(&[("/namespaces//shop", None), ("apps/deployments/shop/web", Some("0123456789abcdef"))]);
        assert_eq!(Inventory::decode(SAMPLE).unwrap(), expected);
        assert_eq!(expected.encode(), SAMPLE.trim_ascii_end());
    }

    #[test]
    fn lowest_server_that_still_has_an_object_owns_it() {
        let object = "/configmaps/default/a";
        let digests = [(1, None), (2, Some("x")), (3, Some("y"))];
        let claims = Claims(digests.map(|(member, digest)| (member, inventory(&[(object, digest)]))).into());
        assert_eq!(claims.owner(&id(object)), Some((2, "x")));
        assert_eq!(claims.owner(&id("/configmaps/default/b")), None);
    }
}
