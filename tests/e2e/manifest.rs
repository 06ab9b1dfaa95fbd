//! A builder of Pod manifests.
//!
//! Arguments named `fields` are entries of a YAML flow mapping, such as `stdin: true, resources: {limits: {cpu: 1}}`.

use std::fmt::{self, Display};

use serde_json::json;

/// A Pod whose first container is `c`. It displays as YAML.
#[derive(Clone, Default)]
pub struct Pod {
    image: String,
    metadata: Vec<String>,
    spec: Vec<String>,
    restart_policy: Option<String>,
    grace_seconds: Option<u32>,
    container: Vec<String>,
    mounts: Vec<String>,
    volumes: Vec<String>,
    other_containers: Vec<String>,
}

impl Pod {
    pub fn new(name: &str, image: &str) -> Self {
        Self::default().metadata(format!("name: {name}")).image(image)
    }

    /// Runs the guest `probe` of `wasm-examples/testing` once.
    pub fn probe(name: &str, arguments: &[&str]) -> Self {
        Self::new(name, "coracle.local/probe:v1").restart("Never").container(format!("args: {}", json!(arguments)))
    }

    /// Serves the guest `probe-http` on port 8080.
    pub fn http(name: &str) -> Self {
        Self::new(name, "coracle.local/probe-http:v1").container("ports: [{containerPort: 8080}]")
    }

    /// Runs a command, with a grace period of one second.
    pub fn command(name: &str, image: &str, restart_policy: &str, command: &[&str]) -> Self {
        Self::new(name, image).restart(restart_policy).grace(1).container(format!("command: {}", json!(command)))
    }

    /// Like [`Self::command`], for a shell script.
    pub fn shell(name: &str, image: &str, restart_policy: &str, script: &str) -> Self {
        Self::command(name, image, restart_policy, &["sh", "-c", script])
    }

    pub fn image(self, image: &str) -> Self {
        Self { image: image.to_owned(), ..self }
    }

    pub fn restart(self, policy: &str) -> Self {
        Self { restart_policy: Some(policy.to_owned()), ..self }
    }

    /// Sets `terminationGracePeriodSeconds`.
    pub fn grace(self, seconds: u32) -> Self {
        Self { grace_seconds: Some(seconds), ..self }
    }

    pub fn metadata(mut self, fields: impl Into<String>) -> Self {
        self.metadata.push(fields.into());
        self
    }

    pub fn spec(mut self, fields: impl Into<String>) -> Self {
        self.spec.push(fields.into());
        self
    }

    /// Adds fields to the first container.
    pub fn container(mut self, fields: impl Into<String>) -> Self {
        self.container.push(fields.into());
        self
    }

    pub fn add_container(mut self, name: &str, image: &str, fields: impl Display) -> Self {
        self.other_containers.push(format!("{{name: {name}, image: '{image}', {fields}}}"));
        self
    }

    /// Declares a volume with a source such as `emptyDir: {}`.
    pub fn volume(mut self, name: &str, source: impl Display) -> Self {
        self.volumes.push(format!("{{name: {name}, {source}}}"));
        self
    }

    /// Mounts a volume in the first container.
    pub fn mount(mut self, fields: impl Display) -> Self {
        self.mounts.push(format!("{{{fields}}}"));
        self
    }

    /// Declares a volume, and mounts it at `path` in the first container.
    pub fn volume_at(self, name: &str, path: &str, source: impl Display) -> Self {
        self.volume(name, source).mount(format!("name: {name}, mountPath: {path}"))
    }

    /// Declares the volume `d`, and mounts it at `/data` in the first container.
    pub fn data(self, source: impl Display) -> Self {
        self.volume_at("d", "/data", source)
    }
}

impl Display for Pod {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut container = vec![format!("name: c, image: '{}'", self.image), list("volumeMounts", &self.mounts)];
        container.extend_from_slice(&self.container);
        let mut containers = vec![mapping(&container)];
        containers.extend_from_slice(&self.other_containers);

        let mut spec = vec![list("containers", &containers), list("volumes", &self.volumes)];
        spec.extend(self.restart_policy.as_ref().map(|policy| format!("restartPolicy: {policy}")));
        spec.extend(self.grace_seconds.map(|seconds| format!("terminationGracePeriodSeconds: {seconds}")));
        spec.extend_from_slice(&self.spec);
        writeln!(
            formatter,
            "apiVersion: v1\nkind: Pod\nmetadata: {}\nspec: {}",
            mapping(&self.metadata),
            mapping(&spec)
        )
    }
}

/// Returns the entry of a mapping, or an empty string without items.
fn list(key: &str, items: &[String]) -> String {
    if items.is_empty() { String::new() } else { format!("{key}: [{}]", items.join(", ")) }
}

fn mapping(entries: &[String]) -> String {
    let entries: Vec<&str> = entries.iter().map(String::as_str).filter(|entry| !entry.is_empty()).collect();
    format!("{{{}}}", entries.join(", "))
}
