//! Computes and writes the files of ConfigMap, Secret and downward API volumes.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::{DownwardAPIVolumeFile, KeyToPath, Pod};
use kubelet_base::{
    fields::{self, FieldError, NodeInfo},
    objects::{ObjectError, PodObjects},
};

use super::{SetupError, atomic_writer, ownership, plan::Setup};

/// The files of a volume, by relative path.
pub(super) type Payload = BTreeMap<String, File>;

/// The data and metadata of one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct File {
    pub data: Vec<u8>,
    pub mode: u32,
    /// The owner's UID, or `None` to keep the kubelet's.
    pub owner: Option<u32>,
}

/// An error computing a volume's files.
#[derive(Debug, thiserror::Error)]
pub enum PayloadError {
    #[error(transparent)]
    Object(#[from] ObjectError),
    #[error("configmap references non-existent config key: {0}")]
    NoConfigKey(String),
    #[error("references non-existent secret key: {0}")]
    NoSecretKey(String),
    #[error(transparent)]
    Field(#[from] FieldError),
}

impl Setup for Payload {
    fn apply(self: Box<Self>, path: &Path, group: Option<u32>) -> Result<(), SetupError> {
        write(*self, path, group, &[])
    }

    fn files(&self) -> Option<&Payload> {
        Some(self)
    }
}

/// Creates or updates the directory at `path` for the `fsGroup` `group`, leaving its `mount_points` alone.
pub(super) fn write(
    mut files: Payload,
    path: &Path,
    group: Option<u32>,
    mount_points: &[PathBuf],
) -> Result<(), SetupError> {
    if group.is_some() {
        files.values_mut().for_each(|file| file.mode |= 0o440);
    }

    ownership::create_dir_atomically(path, group).map_err(SetupError::io(path))?;
    atomic_writer::write(path, &files, mount_points).map_err(SetupError::io(path))
}

/// Returns the volume's `defaultMode`, or 0644.
pub(super) fn mode(default_mode: Option<i32>) -> u32 {
    default_mode.and_then(|mode| u32::try_from(mode).ok()).unwrap_or(0o644)
}

pub(super) fn config_map(
    objects: &PodObjects,
    name: &str,
    optional: bool,
    items: Option<&[KeyToPath]>,
    mode: u32,
) -> Result<Payload, PayloadError> {
    let Some(map) = objects.config_map(name, optional)? else { return Ok(Payload::new()) };
    let text = map.data.iter().flatten().map(|(key, value)| (key.as_str(), value.as_bytes()));
    let binary = map.binary_data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice()));
    select_items(text.chain(binary).collect(), items, optional, mode, PayloadError::NoConfigKey)
}

pub(super) fn secret(
    objects: &PodObjects,
    name: &str,
    optional: bool,
    items: Option<&[KeyToPath]>,
    mode: u32,
) -> Result<Payload, PayloadError> {
    let Some(secret) = objects.secret(name, optional)? else { return Ok(Payload::new()) };
    let data = secret.data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice()));
    select_items(data.collect(), items, optional, mode, PayloadError::NoSecretKey)
}

fn select_items(
    data: BTreeMap<&str, &[u8]>,
    items: Option<&[KeyToPath]>,
    optional: bool,
    mode: u32,
    missing: fn(String) -> PayloadError,
) -> Result<Payload, PayloadError> {
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        let file = |data: &[u8]| File { data: data.to_vec(), mode, owner: None };
        return Ok(data.into_iter().map(|(key, data)| (key.to_owned(), file(data))).collect());
    };

    let mut files = Payload::new();
    for item in items {
        match data.get(item.key.as_str()) {
            Some(data) => {
                let mode = item.mode.and_then(|mode| u32::try_from(mode).ok()).unwrap_or(mode);
                files.insert(item.path.clone(), File { data: data.to_vec(), mode, owner: None });
            }
            None if optional => {}
            None => return Err(missing(item.key.clone())),
        }
    }

    Ok(files)
}

pub(super) fn downward(
    pod: &Pod,
    items: &[DownwardAPIVolumeFile],
    node: &NodeInfo,
    mode: u32,
) -> Result<Payload, PayloadError> {
    let mut files = Payload::new();
    for item in items {
        let text = match (&item.field_ref, &item.resource_field_ref) {
            (Some(field), _) => fields::field_text(pod, &field.field_path)?,
            (None, Some(selector)) => fields::resource_text(pod, selector, None, node)?,
            (None, None) => String::new(),
        };
        let mode = item.mode.and_then(|mode| u32::try_from(mode).ok()).unwrap_or(mode);
        files.insert(item.path.clone(), File { data: text.into_bytes(), mode, owner: None });
    }
    Ok(files)
}
