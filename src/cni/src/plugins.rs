//! Runs external CNI plugins, according to version 1.0.0 of the CNI specification.
//!
//! The network configuration is the first `.conflist` or `.conf` file by name. ADD calls its plugins in order, each with the result
//! of the previous one, and DEL calls them in reverse.

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt, process::Command};

use crate::veth::POD_END_NAME;

/// Long enough for a plugin that requests an address from a server.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A failed CNI operation.
#[derive(Debug, thiserror::Error)]
pub enum PluginError {
    /// The configuration directory has no network configuration.
    #[error("no network is configured for Pods: {0} has no .conflist or .conf file")]
    Unconfigured(PathBuf),
    /// The network configuration is unreadable or invalid.
    #[error("failed to load CNI configuration {path}: {reason}")]
    Configuration {
        /// The configuration file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// A plugin could not be started, or timed out.
    #[error("failed to run CNI plugin {path}: {source}")]
    Run {
        /// The plugin's binary.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A plugin returned an error.
    #[error("CNI plugin {plugin} failed: {reason}")]
    Failed {
        /// The plugin's `type`.
        plugin: String,
        /// The plugin's message.
        reason: String,
    },
    /// The result of this network has no IP.
    #[error("CNI network {0} assigned no IP to the Pod")]
    NoIp(String),
}

/// The node's CNI plugins and their configuration.
#[derive(Debug, Clone)]
pub struct Plugins {
    bin_dir: PathBuf,
    conf_dir: PathBuf,
}

/// The sandbox that a CNI operation applies to.
#[derive(Debug, Clone, Copy)]
pub struct SandboxInfo<'a> {
    /// The sandbox ID.
    pub id: &'a str,
    /// The Pod's name, namespace and UID.
    pub names: [&'a str; 3],
    /// The path of the network namespace, which need not exist for DEL.
    pub namespace: &'a Path,
}

/// The configuration and result of an ADD, which DEL requires.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attachment {
    list: Value,
    result: Value,
}

impl Plugins {
    /// Uses the plugin binaries in `bin_dir` and the network configuration in `conf_dir`.
    pub fn new(bin_dir: PathBuf, conf_dir: PathBuf) -> Self {
        Self { bin_dir, conf_dir }
    }

    /// Runs ADD, and returns at least one Pod IP. Plugins with the `ipRanges` capability receive the node's `blocks`.
    ///
    /// # Errors
    /// Fails if no network is configured or a plugin fails. DEL has then been run.
    pub async fn add(&self, pod: SandboxInfo<'_>, blocks: &[IpNet]) -> Result<(Attachment, Vec<IpAddr>), PluginError> {
        let mut attachment = Attachment { list: self.load_config(blocks)?, result: Value::Null };

        match self.run_add(pod, &mut attachment).await {
            Ok(ips) => Ok((attachment, ips)),
            Err(error) => {
                // Report the original error, not a cleanup error.
                let _ = self.remove(pod, &attachment).await;
                Err(error)
            }
        }
    }

    /// Runs DEL, which is idempotent.
    ///
    /// # Errors
    /// Returns the first error after all plugins have run.
    pub async fn remove(&self, pod: SandboxInfo<'_>, attachment: &Attachment) -> Result<(), PluginError> {
        let mut result = Ok(());
        for plugin in plugins(&attachment.list).iter().rev() {
            let removed = self.run("DEL", pod, plugin, attachment).await;
            result = result.and(removed.map(drop));
        }
        result
    }

    async fn run_add(&self, pod: SandboxInfo<'_>, attachment: &mut Attachment) -> Result<Vec<IpAddr>, PluginError> {
        for plugin in plugins(&attachment.list) {
            attachment.result = self.run("ADD", pod, plugin, attachment).await?;
        }

        let parse = |entry: &Value| entry["address"].as_str()?.split('/').next()?.parse().ok();
        let ips: Vec<IpAddr> = attachment.result["ips"].as_array().into_iter().flatten().filter_map(parse).collect();
        if ips.is_empty() {
            return Err(PluginError::NoIp(attachment.list["name"].as_str().unwrap_or_default().to_owned()));
        }
        Ok(ips)
    }

    fn load_config(&self, blocks: &[IpNet]) -> Result<Value, PluginError> {
        let is_config = |path: &PathBuf| path.extension().is_some_and(|end| end == "conflist" || end == "conf");
        let entries = fs::read_dir(&self.conf_dir).into_iter().flatten().flatten();
        let path = entries.map(|entry| entry.path()).filter(is_config).min();
        let path = path.ok_or_else(|| PluginError::Unconfigured(self.conf_dir.clone()))?;

        let invalid = |reason: String| PluginError::Configuration { path: path.clone(), reason };
        let contents = fs_utils::text::read(&path).map_err(|error| invalid(error.to_string()))?;
        let mut list: Value = serde_json::from_str(&contents).map_err(|error| invalid(error.to_string()))?;
        if list.get("plugins").is_none() {
            // A `.conf` file configures a single plugin.
            list = json!({"name": list["name"], "cniVersion": list["cniVersion"], "plugins": [list]});
        }
        if !list["name"].is_string() || !list["cniVersion"].is_string() || plugins(&list).is_empty() {
            return Err(invalid("name, cniVersion and plugins are required".to_owned()));
        }

        for plugin in list["plugins"].as_array_mut().into_iter().flatten() {
            if !plugin["type"].as_str().is_some_and(|name| !name.is_empty() && !name.contains('/')) {
                return Err(invalid("each plugin's type must be the file name of its binary".to_owned()));
            }
            if !blocks.is_empty() && plugin["capabilities"]["ipRanges"] == true {
                plugin["runtimeConfig"] = json!({"ipRanges": range_sets(blocks)});
            }
        }
        Ok(list)
    }

    /// Runs one plugin and returns its result.
    async fn run(
        &self,
        command: &str,
        pod: SandboxInfo<'_>,
        plugin: &Value,
        attachment: &Attachment,
    ) -> Result<Value, PluginError> {
        let name = plugin["type"].as_str().unwrap_or_default();
        let path = self.bin_dir.join(name);
        let run_error = |source| PluginError::Run { path: path.clone(), source };

        let mut request = plugin.clone();
        for key in ["name", "cniVersion"] {
            request[key] = attachment.list[key].clone();
        }
        if !attachment.result.is_null() {
            request["prevResult"] = attachment.result.clone();
        }

        let mut child = self.command(&path, command, pod).spawn().map_err(run_error)?;
        let mut stdin = child.stdin.take().expect("stdin is piped");
        let exchange = async {
            // A plugin that stops reading reports the reason on stdout.
            let _ = stdin.write_all(request.to_string().as_bytes()).await;
            drop(stdin);
            child.wait_with_output().await
        };
        let output = tokio::time::timeout(PLUGIN_TIMEOUT, exchange).await;
        let output = output.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(run_error)?;

        let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() {
            return Ok(response);
        }

        let parts = [&response["msg"], &response["details"]].into_iter().filter_map(Value::as_str);
        let mut reason = parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ");
        if reason.is_empty() {
            reason = format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
        }
        Err(PluginError::Failed { plugin: name.to_owned(), reason })
    }

    fn command(&self, binary: &Path, operation: &str, pod: SandboxInfo<'_>) -> Command {
        let [pod_name, pod_namespace, pod_uid] = pod.names;
        let arguments = format!(
            "IgnoreUnknown=1;K8S_POD_NAMESPACE={pod_namespace};K8S_POD_NAME={pod_name};\
             K8S_POD_INFRA_CONTAINER_ID={};K8S_POD_UID={pod_uid}",
            pod.id
        );

        let mut command = Command::new(binary);
        command
            .env_clear()
            // Some plugins run other binaries, such as iptables.
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("CNI_COMMAND", operation)
            .env("CNI_CONTAINERID", pod.id)
            .env("CNI_NETNS", pod.namespace)
            .env("CNI_IFNAME", POD_END_NAME)
            .env("CNI_ARGS", arguments)
            .env("CNI_PATH", &self.bin_dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }
}

fn plugins(list: &Value) -> &[Value] {
    list["plugins"].as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Groups `blocks` by IP family. A plugin allocates one IP from each range set.
fn range_sets(blocks: &[IpNet]) -> Vec<Vec<Value>> {
    let of_family = |is_ipv6: bool| {
        let blocks = blocks.iter().filter(|block| block.addr().is_ipv6() == is_ipv6);
        blocks.map(|block| json!({"subnet": block.to_string()})).collect::<Vec<_>>()
    };
    [false, true].into_iter().map(of_family).filter(|set| !set.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fake plugins that log their calls.
    struct Node {
        dir: tempfile::TempDir,
        plugins: Plugins,
    }

    impl Node {
        fn new(list: &str) -> Self {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let [bin_dir, conf_dir] = ["bin", "net.d"].map(|name| dir.path().join(name));
            fs::create_dir(&bin_dir).expect("a directory");
            fs::create_dir(&conf_dir).expect("a directory");
            fs::write(conf_dir.join("10-test.conflist"), list).expect("write succeeds");
            fs::write(conf_dir.join("20-other.conflist"), "ignored").expect("write succeeds");

            let calls = dir.path().join("calls");
            for (name, respond) in [
                ("first", r#"echo '{"cniVersion": "1.0.0", "ips": [{"address": "10.1.2.3/24"}]}'"#),
                ("second", r#"echo "$input" | sed 's/.*"prevResult"://; s/}]}.*/}]}/'"#),
                ("failing", r#"echo '{"code": 7, "msg": "no", "details": "never"}'; [ $CNI_COMMAND = DEL ]"#),
            ] {
                let script = dir.path().join(name);
                let log = format!("echo $CNI_COMMAND {name} $CNI_CONTAINERID $CNI_IFNAME >> {}", calls.display());
                fs::write(&script, format!("#!/bin/sh\ninput=$(cat)\n{log}\n{respond}\n")).expect("write succeeds");
                // Another process makes the copy. A child that another test forks may inherit the descriptor that wrote the
                // script, and executing it would then fail with ETXTBSY.
                let installed = std::process::Command::new("install").arg(&script).arg(&bin_dir).status();
                assert!(installed.expect("install runs").success());
            }

            Self { dir, plugins: Plugins::new(bin_dir, conf_dir) }
        }

        fn calls(&self) -> Vec<String> {
            let log = fs::read_to_string(self.dir.path().join("calls")).unwrap_or_default();
            log.lines().map(str::to_owned).collect()
        }
    }

    fn pod() -> SandboxInfo<'static> {
        SandboxInfo { id: "s1", names: ["web", "default", "u1"], namespace: Path::new("/run/n") }
    }

    #[tokio::test]
    async fn add_runs_plugins_in_order_and_del_in_reverse() {
        let list = r#"{"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "first"}, {"type": "second"}]}"#;
        let node = Node::new(list);

        let (attachment, ips) = node.plugins.add(pod(), &[]).await.expect("ADD succeeds");
        node.plugins.remove(pod(), &attachment).await.expect("DEL succeeds");

        assert_eq!(ips, [IpAddr::from([10, 1, 2, 3])]);
        assert_eq!(
            node.calls(),
            ["ADD first s1 eth0", "ADD second s1 eth0", "DEL second s1 eth0", "DEL first s1 eth0"]
        );
    }

    #[tokio::test]
    async fn failed_add_is_rolled_back() {
        let list = r#"{"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "first"}, {"type": "failing"}]}"#;
        let node = Node::new(list);

        let error = node.plugins.add(pod(), &[]).await.expect_err("ADD fails");

        assert_eq!(error.to_string(), "CNI plugin failing failed: no: never");
        assert_eq!(node.calls()[2..], ["DEL failing s1 eth0", "DEL first s1 eth0"]);
    }

    #[tokio::test]
    async fn invalid_configuration_is_reported() {
        let error = async |list: &str| Node::new(list).plugins.add(pod(), &[]).await.expect_err("invalid").to_string();
        assert!(error("{").await.contains("10-test.conflist"));
        assert!(error(r#"{"cniVersion": "1.0.0", "name": "n"}"#).await.contains("type"));
        assert!(error(r#"{"cniVersion": "1.0.0", "name": "n", "type": "absent"}"#).await.contains("bin/absent"));
        assert!(error(r#"{"cniVersion": "1.0.0", "name": "n", "type": "../first"}"#).await.contains("type"));

        let unconfigured = Plugins::new("/none".into(), "/none".into()).add(pod(), &[]).await;
        assert!(unconfigured.expect_err("unconfigured").to_string().contains("no network is configured"));
    }

    #[test]
    fn blocks_form_one_range_set_per_family() {
        let blocks = crate::parse_blocks("10.32.0.0/24,fd00::/64,10.32.5.0/24").expect("valid blocks");

        let expected = json!([[{"subnet": "10.32.0.0/24"}, {"subnet": "10.32.5.0/24"}], [{"subnet": "fd00::/64"}]]);
        assert_eq!(json!(range_sets(&blocks)), expected);
    }
}
