//! Key-value stores: `wasi:keyvalue`, `wasmcloud:keyvalue` and Spin's `key-value`.
//!
//! The adapters in [`wasi`], [`wasmcloud`] and [`spin`] call a [`Store`], which enforces the limits and calls the Pod's [`Backend`].

mod backend;
mod cluster;
mod expiring;
mod file;
mod leases;
mod named;
mod redis;
mod spin;
mod store;
#[cfg(test)]
mod tests;
mod tick_claims;
mod wasi;
mod wasmcloud;

use std::{collections::BTreeMap, sync::Arc};

use pod_annotations::{
    KEY_VALUE,
    key_value::{DEFAULT_STORE, Scope, app_store},
};
use spin_app::KeyValueStore;
use wasmtime::component::Linker;

use self::{
    backend::STORE_NAME_BYTES_MAX,
    file::FileBackend,
    redis::RedisBackend,
    spin::StoreHandles,
    store::{Error, Store},
};
pub(crate) use self::{
    backend::{Backend, BackendError},
    cluster::ClusterBackend,
    leases::{Holder, Lease, Leases, RELEASE_TIMEOUT, RENEW_INTERVAL},
};
pub use self::{named::add_named_store_to_linker, tick_claims::TickClaims};
use crate::{
    CapabilitiesCtxView, CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host,
    configured, data_dir::DataDir, redis_client::RedisAddress,
};

mod bindings {
    wasmtime::component::bindgen!({
        path: "wit/keyvalue",
        world: "imports",
        imports: { default: async | trappable },
        with: {
            "wasi:keyvalue/store@0.2.0-draft.bucket": crate::keyvalue::wasi::DraftBucket,
            "wasi:keyvalue/store@0.2.0-draft2.bucket": crate::keyvalue::store::Store,
            "wasi:keyvalue/atomics@0.2.0-draft2.cas": crate::keyvalue::store::Snapshot,
            "fermyon:spin/key-value@2.0.0.store": crate::keyvalue::store::Store,
            "spin:key-value/key-value@3.0.0.store": crate::keyvalue::store::Store,
            "wasmcloud:keyvalue/types@0.2.0.bucket": crate::keyvalue::store::Store,
        },
    });
}

/// The longest name of an app whose own store has a valid name.
const APP_BYTES_MAX: usize = STORE_NAME_BYTES_MAX - "/".len() - DEFAULT_STORE.len();

/// The runtime's own stores that have the form of an app's.
const RESERVED_STORES: [&str; 4] =
    ["dead-letters/messages", "dead-letters/payloads", "dead-letters/counters", "mqtt/namespace"];

/// The key-value capability of one component.
pub(crate) struct KeyValue {
    host: Arc<dyn Host>,
    backend: Arc<dyn Backend>,
    /// The value of [`KEY_VALUE`], which may give stores to an app.
    scope: String,
    /// The stores to which a Spin runtime configuration gives their own backends.
    configured_stores: BTreeMap<String, Arc<dyn Backend>>,
    /// A Spin component's `key_value_stores`. Other components may open any store.
    allowed_stores: Option<Vec<String>>,
}

impl Capability for KeyValue {
    const INTERFACES: &[&str] = &[
        "wasi:keyvalue/store@0.2.0-draft",
        "wasi:keyvalue/atomics@0.2.0-draft",
        "wasi:keyvalue/batch@0.2.0-draft",
        "wasi:keyvalue/store@0.2.0-draft2",
        "wasi:keyvalue/atomics@0.2.0-draft2",
        "wasi:keyvalue/batch@0.2.0-draft2",
        "fermyon:spin/key-value",
        "fermyon:spin/key-value@2.0.0",
        "spin:key-value/key-value@3.0.0",
        "wasmcloud:keyvalue/types@0.2.0",
        "wasmcloud:keyvalue/store@0.2.0",
        "wasmcloud:keyvalue/atomics@0.2.0",
        "wasmcloud:keyvalue/cas@0.2.0",
        "wasmcloud:keyvalue/batch@0.2.0",
    ];

    type InstanceState = StoreHandles;

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        Ok(Self {
            host: host.clone(),
            backend: select_backend(context, host.clone())?,
            scope: scope(context)?,
            configured_stores: configured_stores(context, host)?,
            allowed_stores: context.spin.map(|spin| spin.key_value_stores.clone()),
        })
    }
}

impl KeyValue {
    fn open(&self, name: &str) -> Result<Store, Error> {
        let name = if name.is_empty() { DEFAULT_STORE } else { name };
        self.open_as(name, name)
    }

    /// Opens the store `name` with the permission of the store `label`.
    fn open_as(&self, label: &str, name: &str) -> Result<Store, Error> {
        if self.allowed_stores.as_ref().is_some_and(|allowed| !allowed.iter().any(|store| store == label)) {
            return Err(Error::AccessDenied);
        }

        if !is_valid_name(name, STORE_NAME_BYTES_MAX) {
            return Err(Error::InvalidStoreName);
        }
        match self.configured_stores.get(label) {
            None => Ok(Store::new(&self.name_in_backend(name)?, self.backend.clone(), self.host.clone())),
            Some(backend) if name == label => Ok(Store::new(name, backend.clone(), self.host.clone())),
            // Spin's Redis stores have no prefix that would keep the keys apart.
            Some(_) => Err(Error::SingleStore(label.to_owned())),
        }
    }

    /// Returns the name of the store that the guest opens as `label`.
    fn name_in_backend(&self, label: &str) -> Result<String, Error> {
        let is_spin = self.allowed_stores.is_some();
        let owner = Scope::parse(&self.scope).and_then(|scope| scope.owner(label, is_spin));
        let name = owner.map_or_else(|| label.to_owned(), |app| app_store(app, label));

        if name.len() > STORE_NAME_BYTES_MAX || RESERVED_STORES.contains(&name.as_str()) {
            return Err(Error::UnavailableStoreName(name));
        }
        Ok(name)
    }
}

impl CapabilitiesCtxView<'_> {
    fn key_value(&self) -> wasmtime::Result<&KeyValue> {
        configured(&self.state.container.key_value).map(Arc::as_ref)
    }
}

/// An invalid value of [`KEY_VALUE`].
#[derive(Debug, thiserror::Error)]
enum AnnotationError {
    #[error("the environment variable {0} is not set")]
    VariableNotSet(String),
    #[error("expected cluster, app:APP, cluster:APP, spin:APP, file:/DIRECTORY, redis://HOST or env:VARIABLE")]
    UnknownBackend,
    #[error("expected an app name of 1 to {APP_BYTES_MAX} ASCII letters, digits, '-', '_' and '.'")]
    InvalidApp,
}

fn is_valid_name(name: &str, bytes_max: usize) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=bytes_max).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Returns the value of [`KEY_VALUE`], unless it names an invalid app.
fn scope(context: &ContainerContext<'_>) -> Result<String, ConfigError> {
    let value = context.annotations.get(KEY_VALUE.key).cloned().unwrap_or_default();
    let owner = Scope::parse(&value).and_then(|scope| scope.owner(DEFAULT_STORE, context.spin.is_some()));
    if owner.is_some_and(|app| !is_valid_name(app, APP_BYTES_MAX)) {
        return Err(ConfigError::annotation(KEY_VALUE.key, AnnotationError::InvalidApp));
    }
    Ok(value)
}

fn select_backend(context: &ContainerContext<'_>, host: Arc<dyn Host>) -> Result<Arc<dyn Backend>, ConfigError> {
    let invalid = |error: AnnotationError| ConfigError::annotation(KEY_VALUE.key, error);
    let value = context.annotations.get(KEY_VALUE.key).map_or("cluster", |value| value.trim());

    let url = match value.split_once(':') {
        _ if Scope::parse(value).is_some() => {
            return Ok(Arc::new(ClusterBackend::new(context)));
        }
        Some(("file", path)) => {
            let dir = DataDir::on_volume(context, KEY_VALUE.key, path)?;
            return Ok(Arc::new(FileBackend::new(dir, file::FILE_NAME.to_owned(), host)));
        }
        Some(("env", name)) => {
            context.env_var(name).ok_or_else(|| invalid(AnnotationError::VariableNotSet(name.to_owned())))?
        }
        Some((_, rest)) if rest.starts_with("//") => value,
        _ => return Err(invalid(AnnotationError::UnknownBackend)),
    };
    let address = RedisAddress::parse(url).map_err(|error| ConfigError::annotation(KEY_VALUE.key, error))?;
    Ok(Arc::new(RedisBackend::new(address, host)))
}

fn configured_stores(
    context: &ContainerContext<'_>,
    host: &Arc<dyn Host>,
) -> Result<BTreeMap<String, Arc<dyn Backend>>, ConfigError> {
    let mut stores = BTreeMap::new();
    for (label, store) in context.spin.iter().flat_map(|spin| &spin.runtime_config.key_value_stores) {
        let table = format!("key_value_store.{label}");
        let backend: Arc<dyn Backend> = match store {
            KeyValueStore::Spin { path: None } => continue,
            // The file has another schema than Spin's, and so also another name.
            KeyValueStore::Spin { path: Some(path) } => {
                let (dir, name) =
                    DataDir::of_file(context, path).map_err(|error| ConfigError::runtime_config(table, error))?;
                Arc::new(FileBackend::new(dir, format!("{name}.coracle"), host.clone()))
            }
            KeyValueStore::Redis { url } => {
                let address = RedisAddress::parse(url).map_err(|error| ConfigError::runtime_config(table, error))?;
                Arc::new(RedisBackend::new(address, host.clone()).without_prefix())
            }
        };
        stores.insert(label.clone(), backend);
    }
    Ok(stores)
}
