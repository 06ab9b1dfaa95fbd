//! The options that give an app files: secrets, volumes, a SQLite schema and a runtime configuration.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use k8s_openapi::ByteString;
use pod_annotations::{
    SQLITE, SQLITE_SCHEMA,
    written_files::{ROOT, WRITTEN_FILES},
};
use rollout::{secret, workload::VOLUME_PREFIX};
use serde_json::{Value, json};

use crate::{Error, Target, file::ProjectFile};

const SCHEMA_DIR: &str = "/etc/sqlite-schema";
/// Keys of the app's Secret. The dot separates them from the names of `--secret`.
const SCHEMA_KEY: &str = "default.sql";
const RUNTIME_CONFIG_KEY: &str = "runtime-config.toml";
const DEFAULT_VOLUME_SIZE: &str = "1Gi";

/// The caller sets the public fields, which replace the project file's settings.
#[derive(Debug, Clone, Default)]
pub struct MountOptions {
    /// Names and values, for environment variables and files.
    pub secret: Vec<(String, String)>,
    /// The content of a Spin runtime configuration.
    pub runtime_config: Option<String>,
    /// Claims and their mount paths. The first one holds the SQLite databases.
    pub volume: Vec<(String, String)>,
    /// The size of each claim that is created.
    pub volume_size: Option<String>,
    /// The content of a schema file.
    pub sqlite_schema: Option<String>,
    /// Unlike `volume`, these never hold the SQLite databases by default.
    project_volumes: Vec<ProjectVolume>,
    runtime_config_path: Option<PathBuf>,
    sqlite_schema_path: Option<PathBuf>,
}

/// A volume of the project file.
#[derive(Debug, Clone)]
struct ProjectVolume {
    claim: String,
    dir: String,
    size: Option<String>,
    files: Vec<String>,
}

impl MountOptions {
    /// Adds the settings of `file` that no flag replaces.
    pub fn add_project_file(&mut self, file: &ProjectFile, app: &str) {
        let settings = &file.settings;
        let runtime_config = settings.runtime_config.as_ref().filter(|_| self.runtime_config.is_none());
        self.runtime_config_path = runtime_config.map(|path| file.resolve(path));
        let schema = settings.sqlite_schema.as_ref().filter(|_| self.sqlite_schema.is_none());
        self.sqlite_schema_path = schema.map(|path| file.resolve(path));

        for (name, volume) in &settings.volumes {
            // With the app's name in it, environments that share a namespace do not share the claim.
            let claim = volume.claim.clone().map_or_else(|| format!("{app}-{}", name.0), |claim| claim.0);
            let dir = volume.path.0.clone();
            if !self.volume.iter().any(|flag| flag.0 == claim || Path::new(&flag.1) == Path::new(&dir)) {
                let size = volume.size.clone().map(|size| size.0);
                let files = volume.files.iter().map(|file| file.0.clone()).collect();
                self.project_volumes.push(ProjectVolume { claim, dir, size, files });
            }
        }
    }

    /// Reads the [`paths`](Self::paths).
    ///
    /// # Errors
    /// Fails if one is unreadable.
    pub fn read_files(&mut self) -> Result<(), Error> {
        let files = [
            (&self.runtime_config_path, &mut self.runtime_config),
            (&self.sqlite_schema_path, &mut self.sqlite_schema),
        ];
        for (path, content) in files {
            if let Some(path) = path {
                *content = Some(fs_utils::text::read(path).map_err(Error::file(path))?);
            }
        }
        Ok(())
    }

    /// Returns the files that the project file names.
    pub fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.runtime_config_path.iter().chain(&self.sqlite_schema_path)
    }

    /// Whether `--runtime-config` is given.
    pub fn has_runtime_config_flag(&self) -> bool {
        self.runtime_config.is_some()
    }

    /// Whether a runtime configuration is given.
    pub fn has_runtime_config(&self) -> bool {
        self.runtime_config.is_some() || self.runtime_config_path.is_some()
    }

    /// Whether a schema file is given.
    pub fn has_schema(&self) -> bool {
        self.sqlite_schema.is_some() || self.sqlite_schema_path.is_some()
    }

    /// Returns the claim, mount path and size of each volume.
    fn volumes(&self) -> impl Iterator<Item = (&str, &str, Option<&str>)> {
        let flags = self.volume.iter().map(|(claim, dir)| (claim.as_str(), dir.as_str(), None));
        let project = self.project_volumes.iter();
        flags.chain(project.map(|volume| (volume.claim.as_str(), volume.dir.as_str(), volume.size.as_deref())))
    }

    /// Returns the mount path of each volume.
    pub fn mount_paths(&self) -> impl Iterator<Item = &str> {
        self.volumes().map(|(_, dir, _)| dir)
    }

    /// Returns each file of the project that is a symlink into a volume, with its destination there. Files with the same name keep their
    /// directories.
    pub fn linked_files(&self) -> impl Iterator<Item = (&str, String)> {
        let name = |file| Path::new(file).file_name();
        self.project_volumes.iter().filter(|volume| volume.dir != ROOT).flat_map(move |volume| {
            volume.files.iter().map(move |file| {
                let is_unique = volume.files.iter().all(|other| other == file || name(other) != name(file));
                let path = file.rsplit('/').next().filter(|_| is_unique).unwrap_or(file);
                (file.as_str(), format!("{}/{path}", volume.dir.trim_end_matches('/')))
            })
        })
    }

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
    pub fn claims(&self, Target { namespace, name }: &Target) -> impl Iterator<Item = Value> {
        self.volumes().map(move |(claim, dir, size)| {
            let size = self.volume_size.as_deref().or(size).unwrap_or(DEFAULT_VOLUME_SIZE);
            let mut metadata = json!({"name": claim, "namespace": namespace});
            if dir == ROOT {
                metadata["labels"] = json!({WRITTEN_FILES: name});
            }
            let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec})
        })
    }

    /// Returns the Pod annotations that refer to the mounts.
    pub fn annotations(&self) -> BTreeMap<&str, &str> {
        let databases = self.volume.first().map(|(_, dir)| (SQLITE.key, dir.as_str()));
        let schema = self.sqlite_schema.as_ref().map(|_| (SQLITE_SCHEMA.key, SCHEMA_DIR));
        databases.into_iter().chain(schema).collect()
    }

    /// Adds the volumes to a Pod spec, and mounts them in its only container.
    pub fn mount(&self, pod: &mut Value, secret: &str) {
        let projection = |keys: Vec<&str>| {
            let items: Vec<_> = keys.iter().map(|key| json!({"key": key, "path": key})).collect();
            json!({"secret": {"secretName": secret, "items": items}})
        };

        let mut mounts = Vec::new();
        for (claim, dir, _) in self.volumes() {
            mounts.push((json!({"persistentVolumeClaim": {"claimName": claim}}), json!({"mountPath": dir})));
        }
        if !self.secret.is_empty() {
            mounts.push((projection(self.secret_names().collect()), json!({"mountPath": secret::DIR})));
        }
        if self.sqlite_schema.is_some() {
            mounts.push((projection(vec![SCHEMA_KEY]), json!({"mountPath": SCHEMA_DIR})));
        }
        if self.runtime_config.is_some() {
            let mount = json!({"mountPath": spin_app::RUNTIME_CONFIG_PATH, "subPath": RUNTIME_CONFIG_KEY});
            mounts.push((projection(vec![RUNTIME_CONFIG_KEY]), mount));
        }

        for (index, (volume, mount)) in mounts.iter_mut().enumerate() {
            volume["name"] = format!("{VOLUME_PREFIX}{index}").into();
            mount["name"] = volume["name"].clone();
        }
        if !mounts.is_empty() {
            let (volumes, mounts): (Vec<_>, Vec<_>) = mounts.into_iter().unzip();
            pod["volumes"] = volumes.into();
            pod["containers"][0]["volumeMounts"] = mounts.into();
        }
    }
}
