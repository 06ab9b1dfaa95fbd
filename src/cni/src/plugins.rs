//! Networks that other programs make for pods, by CNI's protocol (version 1.0.0 of its specification).
//!
//! One folder has the programs, another says which are called and what they are told: there the first file by name counts
//! that ends in `.conflist` or `.conf`. They are called one after the other, each with what the last one said, and in the
//! opposite order when the pod ends.

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt, process::Command};

use crate::Range;

/// Some ask others for an address; nobody waits longer for one.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(60);
const LINK: &str = "eth0";

/// Why a pod has no network.
#[derive(Debug, thiserror::Error)]
pub enum PluginError {
    /// Nothing says what is to be called.
    #[error("no network is configured for pods: {0} has no file that ends in .conflist or .conf")]
    Unconfigured(PathBuf),
    /// What is said cannot be understood.
    #[error("network configuration {path}: {why}")]
    Configuration {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// A program cannot be run.
    #[error("run network plug-in {path}: {source}")]
    Run {
        /// The program.
        path: PathBuf,
        /// The operating system's answer.
        source: io::Error,
    },
    /// A program refused.
    #[error("network plug-in {plugin}: {why}")]
    Refused {
        /// The program's name.
        plugin: String,
        /// In its words.
        why: String,
    },
}

/// The programs.
#[derive(Debug, Clone)]
pub struct Plugins {
    programs: PathBuf,
    settings: PathBuf,
}

/// Whose network it is.
#[derive(Debug, Clone, Copy)]
pub struct PodFacts<'a> {
    /// The sandbox's id.
    pub id: &'a str,
    /// The Pod's name, namespace and uid.
    pub names: [&'a str; 3],
    /// A file that stands for the namespace; it may be gone when the network is removed.
    pub namespace: &'a Path,
}

/// What was made for a pod, and is needed to undo it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attachment {
    list: Value,
    result: Value,
}

impl Plugins {
    /// The programs of one folder, as the files of the other say.
    pub fn new(programs: PathBuf, settings: PathBuf) -> Self {
        Self { programs, settings }
    }

    /// Makes a pod's network. Who has a say in its address is told the node's `range`.
    ///
    /// # Errors
    /// When it is not configured, or one of the programs refuses; what others did is undone then.
    pub async fn add(&self, pod: PodFacts<'_>, range: Option<Range>) -> Result<(Attachment, IpAddr), PluginError> {
        let mut attachment = Attachment { list: self.list(range)?, result: Value::Null };
        for plugin in plugins(&attachment.list) {
            match self.call("ADD", pod, plugin, &attachment).await {
                Ok(result) => attachment.result = result,
                Err(error) => {
                    // It is the first error that is told.
                    let _ = self.remove(pod, &attachment).await;
                    return Err(error);
                }
            }
        }

        let address = attachment.result.pointer("/ips/0/address").and_then(Value::as_str);
        let address = address.and_then(|text| text.split('/').next()?.parse().ok());
        match address {
            Some(address) => Ok((attachment, address)),
            None => {
                let _ = self.remove(pod, &attachment).await;
                let plugin = attachment.list["name"].as_str().unwrap_or_default().to_owned();
                Err(PluginError::Refused { plugin, why: "it gave the pod no address".to_owned() })
            }
        }
    }

    /// Undoes what was made for a pod. What is gone is no error.
    ///
    /// # Errors
    /// With the first that could not be undone, after all others were.
    pub async fn remove(&self, pod: PodFacts<'_>, attachment: &Attachment) -> Result<(), PluginError> {
        let mut outcome = Ok(());
        for plugin in plugins(&attachment.list).iter().rev() {
            let removed = self.call("DEL", pod, plugin, attachment).await;
            outcome = outcome.and(removed.map(|_| ()));
        }
        outcome
    }

    /// The list of plug-ins that counts.
    fn list(&self, range: Option<Range>) -> Result<Value, PluginError> {
        let is_list = |path: &PathBuf| path.extension().is_some_and(|end| end == "conflist" || end == "conf");
        let entries = fs::read_dir(&self.settings).into_iter().flatten().flatten();
        let path = entries.map(|entry| entry.path()).filter(is_list).min();
        let path = path.ok_or_else(|| PluginError::Unconfigured(self.settings.clone()))?;
        let wrong = |why: String| PluginError::Configuration { path: path.clone(), why };
        let text = fs::read(&path).map_err(|error| wrong(error.to_string()))?;
        let mut list: Value = serde_json::from_slice(&text).map_err(|error| wrong(error.to_string()))?;
        if list.get("plugins").is_none() {
            // One plug-in alone, as older files have it.
            list = json!({"name": list["name"], "cniVersion": list["cniVersion"], "plugins": [list]});
        }
        if !list["name"].is_string() || !list["cniVersion"].is_string() || plugins(&list).is_empty() {
            return Err(wrong("it needs a name, a cniVersion and plugins".to_owned()));
        }

        let range = range.map(|range| json!([[{"subnet": range.to_string()}]]));
        for plugin in list["plugins"].as_array_mut().into_iter().flatten() {
            if !plugin["type"].as_str().is_some_and(|name| !name.is_empty() && !name.contains('/')) {
                return Err(wrong("each plug-in needs a type, which is its program's name".to_owned()));
            }
            if let Some(range) = range.as_ref().filter(|_| plugin["capabilities"]["ipRanges"] == true) {
                plugin["runtimeConfig"] = json!({"ipRanges": range});
            }
        }
        Ok(list)
    }

    /// Calls one program; what it says is the network as it is now.
    async fn call(
        &self,
        command: &str,
        pod: PodFacts<'_>,
        plugin: &Value,
        attachment: &Attachment,
    ) -> Result<Value, PluginError> {
        let name = plugin["type"].as_str().unwrap_or_default();
        let path = self.programs.join(name);
        let failed = |source| PluginError::Run { path: path.clone(), source };
        let mut told = plugin.clone();
        for key in ["name", "cniVersion"] {
            told[key] = attachment.list[key].clone();
        }

        if !attachment.result.is_null() {
            told["prevResult"] = attachment.result.clone();
        }

        let [pod_name, pod_namespace, pod_uid] = pod.names;
        let arguments = format!(
            "IgnoreUnknown=1;K8S_POD_NAMESPACE={pod_namespace};K8S_POD_NAME={pod_name};\
             K8S_POD_INFRA_CONTAINER_ID={};K8S_POD_UID={pod_uid}",
            pod.id
        );

        // Some call further programs, which they look for as usual.
        let search = std::env::var_os("PATH").unwrap_or_default();
        let mut child = Command::new(&path)
            .env_clear()
            .env("PATH", search)
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", pod.id)
            .env("CNI_NETNS", pod.namespace)
            .env("CNI_IFNAME", LINK)
            .env("CNI_ARGS", arguments)
            .env("CNI_PATH", &self.programs)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let mut input = child.stdin.take().expect("it is piped");
        let text = serde_json::to_vec(&told).expect("JSON encodes");
        let answered = async {
            // One that does not read to the end says why on its output.
            let _ = input.write_all(&text).await;
            drop(input);
            child.wait_with_output().await
        };
        let output = tokio::time::timeout(ANSWER_TIME_MAX, answered).await;
        let output = output.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(failed)?;
        let said: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() {
            return Ok(said);
        }

        let words =
            [&said["msg"], &said["details"]].into_iter().filter_map(Value::as_str).filter(|word| !word.is_empty());
        let mut why = words.collect::<Vec<_>>().join(": ");
        if why.is_empty() {
            why = format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
        }
        Err(PluginError::Refused { plugin: name.to_owned(), why })
    }
}

fn plugins(list: &Value) -> &[Value] {
    list["plugins"].as_array().map(Vec::as_slice).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node {
        folder: tempfile::TempDir,
        plugins: Plugins,
    }

    impl Node {
        /// Plug-ins that write down how they were called.
        fn new(list: &str) -> Self {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let [programs, settings] = ["bin", "net.d"].map(|name| folder.path().join(name));
            fs::create_dir(&programs).expect("a folder");
            fs::create_dir(&settings).expect("a folder");
            fs::write(settings.join("10-test.conflist"), list).expect("written");
            fs::write(settings.join("20-other.conflist"), "not looked at").expect("written");

            let calls = folder.path().join("calls");
            for (name, answer) in [
                ("first", r#"echo '{"cniVersion": "1.0.0", "ips": [{"address": "10.1.2.3/24"}]}'"#),
                ("second", r#"echo "$input" | sed 's/.*"prevResult"://; s/}]}.*/}]}/'"#),
                ("refuses", r#"echo '{"code": 7, "msg": "no", "details": "never"}'; [ $CNI_COMMAND = DEL ]"#),
            ] {
                let text = folder.path().join(name);
                let note = format!("echo $CNI_COMMAND {name} $CNI_CONTAINERID $CNI_IFNAME >> {}", calls.display());
                fs::write(&text, format!("#!/bin/sh\ninput=$(cat)\n{note}\n{answer}\n")).expect("written");
                // Copied by another process: a child that another test is starting may have a copy of the descriptor that
                // wrote it here, and a file that is open for writing is not run.
                let installed = std::process::Command::new("install").arg(&text).arg(&programs).status();
                assert!(installed.expect("install runs").success());
            }

            let plugins = Plugins::new(programs, settings);
            Self { folder, plugins }
        }

        fn calls(&self) -> Vec<String> {
            let text = fs::read_to_string(self.folder.path().join("calls")).unwrap_or_default();
            text.lines().map(str::to_owned).collect()
        }
    }

    fn pod() -> PodFacts<'static> {
        PodFacts { id: "s1", names: ["web", "default", "u1"], namespace: Path::new("/run/n") }
    }

    #[tokio::test]
    async fn plugins_are_called_in_order_and_back() {
        let list = r#"{"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "first"}, {"type": "second"}]}"#;
        let node = Node::new(list);
        let (attachment, address) = node.plugins.add(pod(), None).await.expect("a network");
        assert_eq!(address.to_string(), "10.1.2.3");
        node.plugins.remove(pod(), &attachment).await.expect("removed");
        assert_eq!(
            node.calls(),
            ["ADD first s1 eth0", "ADD second s1 eth0", "DEL second s1 eth0", "DEL first s1 eth0"]
        );
    }

    #[tokio::test]
    async fn what_one_refuses_the_others_undo() {
        let list = r#"{"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "first"}, {"type": "refuses"}]}"#;
        let node = Node::new(list);
        let refused = node.plugins.add(pod(), None).await.expect_err("refused");
        assert_eq!(refused.to_string(), "network plug-in refuses: no: never");
        assert_eq!(node.calls()[2..], ["DEL refuses s1 eth0", "DEL first s1 eth0"]);
    }

    #[tokio::test]
    async fn what_is_wrong_is_said() {
        let said = async |list: &str| Node::new(list).plugins.add(pod(), None).await.expect_err("refused").to_string();
        assert!(said("{").await.contains("10-test.conflist"));
        assert!(said(r#"{"cniVersion": "1.0.0", "name": "n"}"#).await.contains("type"));
        let absent = r#"{"cniVersion": "1.0.0", "name": "n", "type": "absent"}"#;
        assert!(said(absent).await.contains("bin/absent"));
        let outside = r#"{"cniVersion": "1.0.0", "name": "n", "type": "../first"}"#;
        assert!(said(outside).await.contains("type"));
        let nowhere = Plugins::new("/none".into(), "/none".into());
        assert!(nowhere.add(pod(), None).await.expect_err("refused").to_string().contains("no network is configured"));
    }
}
