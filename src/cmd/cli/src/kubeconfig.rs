//! `coracle kubeconfig`: generates the administrator's kubeconfig, with one context per server, or that of a user.

mod access;
mod pod_security;
mod remote;
mod user;

use std::path::PathBuf;

use apimachinery::SERVERS_EXTENSION;
use clap::Args;
use cli_base::{
    CliError,
    cluster::{ClusterOptions, HOME_KUBECONFIG, invalid, user_kubeconfig},
    kubeconfig::{OtherCluster, entry, merge_into},
    output::{print_hint, print_line},
};
use component_base::errors::printable;
use fs_utils::files;
use server::Member;
use yaml::{Mapping, Value};

use self::remote::Remote;
pub use self::{access::AccessError, user::UserError};
use crate::{HostError, member};

/// Arguments of `coracle kubeconfig`.
#[derive(Debug, Args)]
pub struct Kubeconfig {
    /// Write to this file (mode 0600) instead of stdout
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Merge into the user's kubeconfig and make it the current context
    #[arg(long, conflicts_with = "output")]
    merge: bool,
    /// Give a user of this host administrator access: add the cluster to their ~/.kube/config as the current context.
    /// Needs root
    #[arg(long, value_name = "USER", conflicts_with_all = ["output", "merge"])]
    for_user: Option<String>,
    #[command(flatten)]
    remote: Remote,
    #[command(flatten)]
    cluster: ClusterOptions,
}

impl Kubeconfig {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        self.cluster.reject_site()?;
        if self.remote.revoke(&self.cluster).await? {
            return Ok(());
        }

        let user = self.for_user.as_deref().map(user::find).transpose()?;
        // Root's current context may be any other cluster, whose credentials must not be handed out.
        let cluster = if user.is_some() { self.cluster.or_local_server()? } else { self.cluster };

        let members = member::list(&cluster).await?.members;
        let context = cluster.select()?;
        let path = &context.path;
        let kubeconfig = yaml::from_str(&context.read()?).map_err(|error| invalid(path, error))?;
        let kubeconfig = with_contexts(&kubeconfig, context.name.as_deref(), &members)
            .ok_or_else(|| invalid(path, "the current context, or its cluster or user, is missing"))?;
        let kubeconfig = self.remote.issue(&cluster, &kubeconfig, &members).await?.unwrap_or(kubeconfig);

        if let Some(user) = user {
            user::switch_to(&user)?;
            let target = user.dir.join(HOME_KUBECONFIG);
            let name = merge_into(&target, kubeconfig, OtherCluster::Keep)?;
            print_hint(&printable(&format!("The current context of {} is now {name:?}", target.display())));
            return Ok(());
        }
        if self.merge {
            merge_into(&user_kubeconfig()?, kubeconfig, OtherCluster::Replace)?;
            return Ok(());
        }

        let text = yaml::to_string(&kubeconfig).map_err(|error| invalid(path, error))?;
        match &self.output {
            Some(file) => files::write_private(file, text.as_bytes()).map_err(CliError::file(file))?,
            None => print_line(text.trim_end()),
        }
        Ok(())
    }
}

/// Reduces a kubeconfig to the context `name` or the current one, and adds one context per server, named
/// `CLUSTER-SERVER`.
fn with_contexts(kubeconfig: &Value, name: Option<&str>, members: &[Member]) -> Option<Value> {
    let current = name.or_else(|| kubeconfig.get("current-context")?.as_str())?;
    let context = entry(kubeconfig, "contexts", current)?.get("context")?.clone();
    let cluster_name = context.get("cluster")?.as_str()?;
    let cluster = entry(kubeconfig, "clusters", cluster_name)?.get("cluster")?.clone();
    let user = entry(kubeconfig, "users", context.get("user")?.as_str()?)?.clone();
    let url = |member: &Member| format!("https://{}", member.server.api_address);
    let named = |name: &str, key: &str, value: Value| mapping([("name", name.into()), (key, value)]);
    let mut clusters = vec![named(cluster_name, "cluster", with_servers(&cluster, members.iter().map(url).collect())?)];
    let mut contexts = vec![named(current, "context", context.clone())];
    for member in members {
        let same_name = members.iter().filter(|other| other.server.name == member.server.name).count();
        let name = match same_name {
            1 => format!("{cluster_name}-{}", member.server.name),
            _ => format!("{cluster_name}-{}-{}", member.server.name, member.id),
        };
        let mut member_cluster = cluster.clone();
        let mut member_context = context.clone();
        member_cluster.as_mapping_mut()?.insert("server".into(), url(member).into());

        // A per-server context must not fail over to other servers.
        member_cluster.as_mapping_mut()?.remove("extensions");
        member_context.as_mapping_mut()?.insert("cluster".into(), name.as_str().into());
        clusters.push(named(&name, "cluster", member_cluster));
        contexts.push(named(&name, "context", member_context));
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

/// Returns `cluster` with `servers` in Coracle's extension. Other extensions are preserved.
fn with_servers(cluster: &Value, servers: Vec<String>) -> Option<Value> {
    let mut cluster = cluster.clone();
    let mut extensions = cluster.get("extensions").and_then(Value::as_sequence).cloned().unwrap_or_default();
    extensions.retain(|extension| extension.get("name").and_then(Value::as_str) != Some(SERVERS_EXTENSION));
    extensions.push(mapping([("name", SERVERS_EXTENSION.into()), ("extension", servers.into())]));
    cluster.as_mapping_mut()?.insert("extensions".into(), extensions.into());
    Some(cluster)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn yaml(text: &str) -> Value {
        yaml::from_str(text).expect("YAML")
    }

    #[test]
    fn each_server_gets_a_context_and_default_context_lists_all() {
        let members: Vec<Member> = serde_json::from_value(json!([
            {"id": 1, "server": {"name": "a", "api_address": "10.0.0.1:6443"}, "voter": true, "leader": true},
            {"id": 4, "server": {"name": "b", "api_address": "10.0.0.4:6443"}, "voter": true, "leader": false},
            {"id": 5, "server": {"name": "b", "api_address": "10.0.0.5:6443"}, "voter": false, "leader": false},
        ]))
        .expect("members");

        let admin = yaml(
            "{current-context: x, contexts: [{name: y, context: {cluster: z}}, {name: x, context: {cluster: k, user: u, namespace: n}}], \
             clusters: [{name: k, cluster: {server: 'https://old:1', certificate-authority-data: c, extensions: [{name: other, extension: 1}]}}], \
             users: [{name: v}, {name: u, user: {token: t}}]}",
        );
        let generated = with_contexts(&admin, None, &members).expect("complete kubeconfig");
        assert_eq!(generated["users"], yaml("[{name: u, user: {token: t}}]"));
        assert_eq!(generated["current-context"], yaml("x"));

        let names = |list: &str| -> Vec<String> {
            let entries = generated[list].as_sequence().expect("a list").iter();
            entries.map(|entry| entry["name"].as_str().expect("a name").to_owned()).collect()
        };
        assert_eq!(names("clusters"), ["k", "k-a", "k-b-4", "k-b-5"]);
        assert_eq!(names("contexts"), ["x", "k-a", "k-b-4", "k-b-5"]);

        let all = "['https://10.0.0.1:6443', 'https://10.0.0.4:6443', 'https://10.0.0.5:6443']";
        assert_eq!(
            generated["clusters"][0]["cluster"]["extensions"],
            yaml(&format!("[{{name: other, extension: 1}}, {{name: coracle.dev/servers, extension: {all}}}]"))
        );
        assert_eq!(
            generated["clusters"][2]["cluster"],
            yaml("{server: 'https://10.0.0.4:6443', certificate-authority-data: c}")
        );
        assert_eq!(generated["contexts"][3]["context"], yaml("{cluster: k-b-5, user: u, namespace: n}"));
        assert!(with_contexts(&yaml("{current-context: q, contexts: []}"), None, &members).is_none());
    }
}
