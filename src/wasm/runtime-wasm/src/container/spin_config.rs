//! The settings that SpinKube passes to a Spin application through its container.

use std::{io, path::Path};

use fs_utils::path::normalize;
use spin_app::{App, KeyValueStore, RUNTIME_CONFIG_PATH, RuntimeConfig, SqliteDatabase};

use super::{environment::Environment, spec::ContainerSpec};
use crate::{error::RuntimeError, memory::InstanceLimit};

const MAX_INSTANCE_MEMORY: &str = "SPIN_MAX_INSTANCE_MEMORY";
/// The size limit of a Secret.
const CONFIG_BYTES_MAX: u64 = 1 << 20;

pub(crate) fn instance_limit(spec: &ContainerSpec, slot_bytes: u64) -> Result<InstanceLimit, RuntimeError> {
    let Some((_, value)) = spec.env.iter().rfind(|(name, _)| name == MAX_INSTANCE_MEMORY) else {
        return Ok(InstanceLimit::Slot(slot_bytes));
    };
    let invalid =
        |_| RuntimeError::Setting { name: MAX_INSTANCE_MEMORY, value: value.clone(), expected: "a number of bytes" };
    let bytes = value.parse().map_err(invalid)?;
    Ok(if bytes < slot_bytes { InstanceLimit::Spin(bytes) } else { InstanceLimit::Slot(slot_bytes) })
}

/// Reads the runtime configuration from a mount or the image, if there is one.
pub(crate) fn runtime_config(
    spec: &ContainerSpec,
    environment: &Environment,
    app: &App,
) -> Result<RuntimeConfig, RuntimeError> {
    let invalid = |error: io::Error| RuntimeError::SpinRuntimeConfig(error.into());
    let bytes = match environment.filesystem.read(Path::new(RUNTIME_CONFIG_PATH), CONFIG_BYTES_MAX + 1) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(RuntimeConfig::default()),
        Ok(bytes) if bytes.len() as u64 > CONFIG_BYTES_MAX => return Err(invalid(io::ErrorKind::FileTooLarge.into())),
        result => result.map_err(invalid)?,
    };
    let text = fs_utils::text::decode(&bytes).map_err(invalid)?;
    let mut config = RuntimeConfig::parse(&text, app).map_err(|error| RuntimeError::SpinRuntimeConfig(error.into()))?;

    environment.container.network.tls.set_spin_tables(&config.client_tls).map_err(invalid)?;

    // Spin would lose a file outside the volumes with the container, so the Pod's own backend is no worse.
    let mut is_on_volume = |path: &mut String| {
        // A relative path starts at the file's directory.
        let absolute = normalize("/", path.as_str());
        let is_mounted = spec.mounts.iter().any(|mount| absolute.starts_with(&mount.container));
        if is_mounted {
            *path = absolute.to_string_lossy().into_owned();
        } else {
            config.ignored.push(format!("path {path:?}, which is not on a volume"));
        }
        is_mounted
    };
    config.sqlite_databases.retain(|_, database| match database {
        SqliteDatabase::Spin { path: Some(path) } => is_on_volume(path),
        _ => true,
    });
    config.key_value_stores.retain(|_, store| match store {
        KeyValueStore::Spin { path: Some(path) } => is_on_volume(path),
        _ => true,
    });

    if !config.ignored.is_empty() {
        let message = format!("These settings of {RUNTIME_CONFIG_PATH} have no effect: {}", config.ignored.join("; "));
        environment.container.warn_at_start("RuntimeConfigIgnored", message);
    }
    Ok(config)
}
