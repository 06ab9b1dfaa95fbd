//! The name of a node. It is derived from the host name once, and is stored from then on.

use std::{collections::BTreeSet, fs, path::Path};

use apimachinery::names;
use cli_base::CliError;
use fs_utils::data_dir;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, Client, ResourceExt, api::ListParams};
use sha2::{Digest, Sha256};

use crate::DaemonError;

/// The name is also the value of the label `kubernetes.io/hostname`.
const LENGTH_MAX: usize = 63;
const HASH_BYTES: usize = 4;

/// Validates a node name.
///
/// # Errors
/// Returns Kubernetes' validation messages.
pub fn parse(text: &str) -> Result<String, String> {
    let mut errors = names::is_dns1123_subdomain(text);
    if errors.is_empty() {
        errors = names::is_label_value(text);
    }
    if errors.is_empty() { Ok(text.to_owned()) } else { Err(errors.join("; ")) }
}

/// Returns this host's name as a valid node name.
pub fn host_name() -> String {
    sanitize(String::from_utf8_lossy(&fs::read("/proc/sys/kernel/hostname").unwrap_or_default()).trim())
}

/// The kernel accepts any 64 bytes as a host name.
fn sanitize(host_name: &str) -> String {
    let is_valid = |character: char| character.is_ascii_alphanumeric() || matches!(character, '-' | '.');
    let replaced = host_name.to_ascii_lowercase().replace(|character| !is_valid(character), "-");
    let labels = replaced.split('.').map(|label| label.trim_matches('-')).filter(|label| !label.is_empty());
    let mut name = labels.collect::<Vec<_>>().join(".");

    // The hash keeps the names of different hosts distinct.
    let hash = hex::encode(&Sha256::digest(host_name)[..HASH_BYTES]);
    if name.is_empty() {
        return format!("node-{hash}");
    }
    if name.len() > LENGTH_MAX {
        name.truncate(LENGTH_MAX - hash.len() - 1);
        return format!("{}-{hash}", name.trim_end_matches(['-', '.']));
    }
    name
}

/// Returns the stored name of the node of `coracle up`, whose agent uses `agent_dir`.
///
/// # Errors
/// Fails if the name cannot be read.
pub fn stored(agent_dir: &Path) -> Result<Option<String>, DaemonError> {
    let stored = ::agent::Identity::stored_node_name(agent_dir).map_err(::agent::AgentError::from)?;
    // Earlier releases stored names under which no Node can register.
    Ok(stored.filter(|name| parse(name).is_ok()))
}

/// Finds the Node of a directory that has run a kubelet but has no stored name: the Node of the Pods in it, or else the
/// cluster's only Node. `client` must be able to list Nodes and Pods.
///
/// # Errors
/// Fails if a list fails.
pub async fn recover(agent_dir: &Path, client: Client) -> Result<Option<String>, CliError> {
    let Ok(entries) = fs::read_dir(agent_dir.join(data_dir::KUBELET).join("pods")) else { return Ok(None) };
    let uids: BTreeSet<String> = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();

    let pods = Api::<Pod>::all(client.clone()).list(&ListParams::default()).await?;
    let mut local = pods.into_iter().filter(|pod| pod.metadata.uid.as_ref().is_some_and(|uid| uids.contains(uid)));
    if let Some(name) = local.find_map(|pod| pod.spec?.node_name) {
        return Ok(Some(name));
    }

    let nodes = Api::<Node>::all(client).list(&ListParams::default()).await?;
    Ok(if let [only] = &nodes.items[..] { Some(only.name_any()) } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_are_changed_as_little_as_possible() {
        let longest = "a".repeat(LENGTH_MAX);
        for (host_name, expected) in [
            ("edge-1.example.com", "edge-1.example.com"),
            ("Shop_12", "shop-12"),
            ("(none)", "none"),
            ("a_.b..c.", "a.b.c"),
            (&longest, &longest),
        ] {
            assert_eq!(sanitize(host_name), expected);
        }
    }

    #[test]
    fn long_and_non_ascii_host_names_stay_distinct() {
        let prefix = "a".repeat(LENGTH_MAX);
        assert_ne!(sanitize(&format!("{prefix}1")), sanitize(&format!("{prefix}2")));
        assert_ne!(sanitize("東京"), sanitize("大阪"));
    }

    #[test]
    fn every_host_name_yields_a_valid_node_name() {
        const ALPHABET: [&str; 6] = ["", "A", "-", ".", "_", "é"];
        for padding in [0, 52, 53, 62] {
            for number in 0..ALPHABET.len().pow(4) {
                let digit = |position| ALPHABET[number / ALPHABET.len().pow(position) % ALPHABET.len()];
                let start = "a".repeat(padding) + &(0..4).map(digit).collect::<String>();
                for host_name in [format!("{start}zzzzzzzzzz"), start] {
                    assert!(parse(&sanitize(&host_name)).is_ok(), "{host_name:?}");
                }
            }
        }
    }
}
