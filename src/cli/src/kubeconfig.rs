//! `coracle kubeconfig`: a kubeconfig with a context for every server, and adding ours to the user's.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use ::server::Member;
use clap::Args;
use fs_utils::files;
use serde_yaml_ng::{Mapping, Value};

use crate::{
    CliError,
    cluster::{ClusterOptions, invalid, users},
    context::say,
    member,
};

/// Prints a kubeconfig.
#[derive(Debug, Args)]
pub struct Kubeconfig {
    /// Write it into this file, which only its owner may read
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Add it to the kubeconfig of this user, and make it the current one
    #[arg(long, conflicts_with = "output")]
    merge: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

impl Kubeconfig {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let (path, text) = self.cluster.read()?;
        let members = member::list(&self.cluster).await?.members;
        let kubeconfig = serde_yaml_ng::from_str(&text).map_err(|error| invalid(&path, error))?;
        let kubeconfig = with_contexts(&kubeconfig, &members)
            .ok_or_else(|| invalid(&path, "its current context names no cluster and user that stand in it"))?;
        if self.merge {
            return merge_into_users(kubeconfig, &path);
        }
        let text = serde_yaml_ng::to_string(&kubeconfig).map_err(|error| invalid(&path, error))?;
        match &self.output {
            Some(file) => files::write_private(file, text.as_bytes()).map_err(CliError::file(file)),
            None => {
                say(text.trim_end());
                Ok(())
            }
        }
    }
}

/// The current context of a kubeconfig alone, and beside it one for every server, called after it.
fn with_contexts(kubeconfig: &Value, members: &[Member]) -> Option<Value> {
    let current = kubeconfig.get("current-context")?.as_str()?;
    let context = entry(kubeconfig, "contexts", current)?.get("context")?.clone();
    let cluster_name = context.get("cluster")?.as_str()?;
    let cluster = entry(kubeconfig, "clusters", cluster_name)?.get("cluster")?.clone();
    let user = entry(kubeconfig, "users", context.get("user")?.as_str()?)?.clone();
    let url = |member: &Member| format!("https://{}", member.server.api_address);
    let named = |name: &str, what: &str, value: Value| mapping([("name", name.into()), (what, value)]);
    let mut clusters = vec![named(cluster_name, "cluster", with_servers(&cluster, members.iter().map(url).collect())?)];
    let mut contexts = vec![named(current, "context", context.clone())];
    for member in members {
        let same = members.iter().filter(|other| other.server.name == member.server.name).count();
        let name = match same {
            1 => format!("{cluster_name}-{}", member.server.name),
            _ => format!("{cluster_name}-{}-{}", member.server.name, member.id),
        };
        let (mut own, mut to_it) = (cluster.clone(), context.clone());
        own.as_mapping_mut()?.insert("server".into(), url(member).into());
        // Whoever chose it wants this one.
        own.as_mapping_mut()?.remove("extensions");
        to_it.as_mapping_mut()?.insert("cluster".into(), name.as_str().into());
        clusters.push(named(&name, "cluster", own));
        contexts.push(named(&name, "context", to_it));
    }
    Some(mapping([
        ("apiVersion", "v1".into()),
        ("kind", "Config".into()),
        ("clusters", clusters.into()),
        ("contexts", contexts.into()),
        ("current-context", current.into()),
        ("preferences", Mapping::new().into()),
        ("users", vec![user].into()),
    ]))
}

fn mapping<const N: usize>(entries: [(&str, Value); N]) -> Value {
    Value::Mapping(entries.into_iter().map(|(key, value)| (key.into(), value)).collect())
}

/// A cluster with all its servers in the extension; other extensions stay.
fn with_servers(cluster: &Value, servers: Vec<String>) -> Option<Value> {
    let mut cluster = cluster.clone();
    let mut extensions = cluster.get("extensions").and_then(Value::as_sequence).cloned().unwrap_or_default();
    extensions.retain(|extension| extension.get("name").and_then(Value::as_str) != Some(::server::SERVERS_EXTENSION));
    extensions.push(mapping([("name", ::server::SERVERS_EXTENSION.into()), ("extension", servers.into())]));
    cluster.as_mapping_mut()?.insert("extensions".into(), extensions.into());
    Some(cluster)
}

fn entry<'a>(kubeconfig: &'a Value, list: &str, name: &str) -> Option<&'a Value> {
    kubeconfig.get(list)?.as_sequence()?.iter().find(|entry| entry.get("name").and_then(Value::as_str) == Some(name))
}

/// Adds the cluster of the kubeconfig at `ours` to the user's, and makes it the current context. What else is in the
/// user's stays; a file that does not parse is left alone.
pub fn merge(ours: &Path) -> Result<(), CliError> {
    let own = fs::read_to_string(ours).map_err(CliError::file(ours))?;
    let own = serde_yaml_ng::from_str(&own).map_err(|error| invalid(ours, error))?;
    merge_into_users(own, ours)
}

fn merge_into_users(own: Value, ours: &Path) -> Result<(), CliError> {
    let target = users()?;
    let merged = match fs::read_to_string(&target) {
        Ok(text) if !text.trim().is_empty() => {
            let existing = serde_yaml_ng::from_str(&text).map_err(|error| invalid(&target, error))?;
            merged(existing, &own).ok_or_else(|| invalid(&target, "it is not a mapping, so it is left alone"))?
        }
        Ok(_) => own,
        Err(error) if error.kind() == io::ErrorKind::NotFound => own,
        Err(error) => return Err(CliError::file(&target)(error)),
    };
    let text = serde_yaml_ng::to_string(&merged).map_err(|error| invalid(ours, error))?;
    let folder = target.parent().map_or(Ok(()), fs::create_dir_all);
    folder.and_then(|()| files::write_private(&target, text.as_bytes())).map_err(CliError::file(&target))
}

/// `existing` with the named entries of `own` added or replaced.
fn merged(mut existing: Value, own: &Value) -> Option<Value> {
    let root = existing.as_mapping_mut()?;
    for list in ["clusters", "users", "contexts"] {
        let mut entries = root.get(list).and_then(|entries| entries.as_sequence()).cloned().unwrap_or_default();
        for entry in own.get(list).and_then(|entries| entries.as_sequence()).into_iter().flatten() {
            entries.retain(|other| other.get("name") != entry.get("name"));
            entries.push(entry.clone());
        }
        root.insert(list.into(), entries.into());
    }
    if let Some(context) = own.get("current-context") {
        root.insert("current-context".into(), context.clone());
    }
    Some(existing)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn yaml(text: &str) -> Value {
        serde_yaml_ng::from_str(text).expect("YAML")
    }

    #[test]
    fn every_server_has_a_context_and_the_first_one_knows_all() {
        let members: Vec<Member> = serde_json::from_value(json!([
            {"id": 1, "server": {"name": "a", "api_address": "10.0.0.1:6443"}, "voter": true, "leader": true},
            {"id": 4, "server": {"name": "b", "api_address": "10.0.0.4:6443"}, "voter": true, "leader": false},
            {"id": 5, "server": {"name": "b", "api_address": "10.0.0.5:6443"}, "voter": false, "leader": false},
        ]))
        .expect("members");
        let own = yaml(
            "{current-context: x, contexts: [{name: y, context: {cluster: z}}, {name: x, context: {cluster: k, user: u, namespace: n}}], \
             clusters: [{name: k, cluster: {server: 'https://old:1', certificate-authority-data: c, extensions: [{name: other, extension: 1}]}}], \
             users: [{name: v}, {name: u, user: {token: t}}]}",
        );
        let made = with_contexts(&own, &members).expect("it is whole");
        assert_eq!(made["users"], yaml("[{name: u, user: {token: t}}]"));
        assert_eq!(made["current-context"], yaml("x"));
        let names = |list: &str| -> Vec<String> {
            let entries = made[list].as_sequence().expect("a list").iter();
            entries.map(|entry| entry["name"].as_str().expect("a name").to_owned()).collect()
        };
        assert_eq!(names("clusters"), ["k", "k-a", "k-b-4", "k-b-5"]);
        assert_eq!(names("contexts"), ["x", "k-a", "k-b-4", "k-b-5"]);
        let all = "['https://10.0.0.1:6443', 'https://10.0.0.4:6443', 'https://10.0.0.5:6443']";
        assert_eq!(
            made["clusters"][0]["cluster"]["extensions"],
            yaml(&format!("[{{name: other, extension: 1}}, {{name: coracle.dev/servers, extension: {all}}}]"))
        );
        assert_eq!(
            made["clusters"][2]["cluster"],
            yaml("{server: 'https://10.0.0.4:6443', certificate-authority-data: c}")
        );
        assert_eq!(made["contexts"][3]["context"], yaml("{cluster: k-b-5, user: u, namespace: n}"));
        assert!(with_contexts(&yaml("{current-context: q, contexts: []}"), &members).is_none());
    }

    #[test]
    fn merging_keeps_what_is_there_and_replaces_its_own() {
        let existing = yaml(
            "{clusters: [{name: a}, {name: coracle, old: true}], contexts: [], current-context: a, preferences: {x: 1}}",
        );
        let own = yaml(
            "{clusters: [{name: coracle}], users: [{name: coracle}], contexts: [{name: coracle}], current-context: coracle}",
        );
        let merged = merged(existing, &own).expect("a mapping");
        assert_eq!(merged["clusters"], yaml("[{name: a}, {name: coracle}]"));
        assert_eq!(merged["current-context"], yaml("coracle"));
        assert_eq!(merged["preferences"], yaml("{x: 1}"));
    }

    #[test]
    fn a_kubeconfig_that_is_no_mapping_is_left_alone() {
        assert!(merged(yaml("[1]"), &yaml("{}")).is_none());
    }
}
