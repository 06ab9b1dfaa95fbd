//! The options of `coracle run` that give an app files: secrets, volumes, a SQLite schema and a runtime configuration.

use std::{collections::BTreeMap, path::Path};

use clap::Args;
use k8s_openapi::ByteString;
use runtime_ipc::sqlite::SCHEMA_ANNOTATION;
use serde_json::{Value, json};

use crate::{heading, values};

const SECRETS_DIR: &str = "/etc/secrets";
const SCHEMA_DIR: &str = "/etc/sqlite-schema";
/// Keys of the app's Secret. The dot separates them from the names of `--secret`.
const SCHEMA_KEY: &str = "default.sql";
const RUNTIME_CONFIG_KEY: &str = "runtime-config.toml";

/// Files are read once, while the command line is parsed.
#[derive(Debug, Args)]
pub struct MountOptions {
    /// Secret, as an environment variable and a file in /etc/secrets. A VALUE of @FILE reads a file. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = secret, help_heading = heading::WORKLOAD)]
    secret: Vec<(String, String)>,
    /// Spin runtime configuration, which selects stores and databases
    #[arg(long, value_name = "FILE", value_parser = file_content, help_heading = heading::WORKLOAD)]
    runtime_config: Option<String>,
    /// Persistent volume claim to mount, created if missing. The first one holds the SQLite databases, instead of the
    /// servers. May be repeated
    #[arg(short, long, value_name = "CLAIM:DIR", value_parser = volume, help_heading = heading::STORAGE)]
    volume: Vec<(String, String)>,
    /// Size of a claim that --volume creates
    #[arg(long, value_name = "QUANTITY", default_value = "1Gi", help_heading = heading::STORAGE)]
    volume_size: String,
    /// SQL file that runs once on the default SQLite database, before the new version gets traffic
    #[arg(long, value_name = "FILE", value_parser = file_content, help_heading = heading::STORAGE)]
    sqlite_schema: Option<String>,
}

impl MountOptions {
    /// Returns the data of the app's Secret.
    pub fn secret_data(&self) -> BTreeMap<String, ByteString> {
        let files = [(SCHEMA_KEY, &self.sqlite_schema), (RUNTIME_CONFIG_KEY, &self.runtime_config)];
        let files = files.into_iter().filter_map(|(key, content)| Some((key, content.as_ref()?)));
        let secrets = self.secret.iter().map(|(name, value)| (name.as_str(), value));
        secrets.chain(files).map(|(key, value)| (key.to_owned(), ByteString(value.clone().into_bytes()))).collect()
    }

    /// Returns the names given to `--secret`.
    pub fn secret_names(&self) -> impl Iterator<Item = &str> {
        self.secret.iter().map(|(name, _)| name.as_str())
    }

    /// Returns the manifests of the claims.
    pub fn claims(&self, namespace: &str) -> impl Iterator<Item = Value> {
        self.volume.iter().map(move |(claim, _)| {
            let metadata = json!({"name": claim, "namespace": namespace});
            let spec =
                json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": self.volume_size}}});
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec})
        })
    }

    /// Returns the Pod annotations that refer to the mounts.
    pub fn annotations(&self) -> BTreeMap<&str, &str> {
        let databases = self.volume.first().map(|(_, dir)| (runtime_ipc::sqlite::ANNOTATION, dir.as_str()));
        let schema = self.sqlite_schema.as_ref().map(|_| (SCHEMA_ANNOTATION, SCHEMA_DIR));
        databases.into_iter().chain(schema).collect()
    }

    /// Adds the volumes to a Pod spec, and mounts them in its only container.
    pub fn mount(&self, pod: &mut Value, secret: &str) {
        let projection = |keys: Vec<&str>| {
            let items: Vec<_> = keys.iter().map(|key| json!({"key": key, "path": key})).collect();
            json!({"secret": {"secretName": secret, "items": items}})
        };

        let mut mounts = Vec::new();
        for (claim, dir) in &self.volume {
            mounts.push((json!({"persistentVolumeClaim": {"claimName": claim}}), json!({"mountPath": dir})));
        }
        if !self.secret.is_empty() {
            mounts.push((projection(self.secret_names().collect()), json!({"mountPath": SECRETS_DIR})));
        }
        if self.sqlite_schema.is_some() {
            mounts.push((projection(vec![SCHEMA_KEY]), json!({"mountPath": SCHEMA_DIR})));
        }
        if self.runtime_config.is_some() {
            let mount = json!({"mountPath": spin_app::RUNTIME_CONFIG_PATH, "subPath": RUNTIME_CONFIG_KEY});
            mounts.push((projection(vec![RUNTIME_CONFIG_KEY]), mount));
        }

        for (index, (volume, mount)) in mounts.iter_mut().enumerate() {
            volume["name"] = format!("volume-{index}").into();
            mount["name"] = volume["name"].clone();
        }
        if !mounts.is_empty() {
            let (volumes, mounts): (Vec<_>, Vec<_>) = mounts.into_iter().unzip();
            pod["volumes"] = volumes.into();
            pod["containers"][0]["volumeMounts"] = mounts.into();
        }
    }
}

pub(super) fn file_content(path: &str) -> Result<String, String> {
    fs_utils::text::read(Path::new(path)).map_err(|error| error.to_string())
}

fn secret(text: &str) -> Result<(String, String), String> {
    let (name, value) = values::assignment(text)?;
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-')) {
        return Err("the name may contain only letters, digits, '_' and '-'".to_owned());
    }
    match value.strip_prefix('@') {
        Some(path) => Ok((name, file_content(path)?.trim_end_matches(['\r', '\n']).to_owned())),
        None => Ok((name, value)),
    }
}

fn volume(text: &str) -> Result<(String, String), String> {
    match text.split_once(':') {
        Some((claim, dir)) if dir.starts_with('/') => Ok((values::app_name(claim)?, dir.to_owned())),
        _ => Err("expected a name and an absolute path, such as data:/data".to_owned()),
    }
}
