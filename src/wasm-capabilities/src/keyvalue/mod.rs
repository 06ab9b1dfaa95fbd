//! Key-value stores: `wasi:keyvalue` and Spin's `key-value`.
//!
//! The adapters in [`wasi`] and [`spin`] call a [`Store`], which enforces the limits and calls the Pod's [`Backend`].

mod backend;
mod cluster;
mod file;
mod redis;
mod spin;
mod store;
#[cfg(test)]
mod tests;
mod wasi;

use std::sync::Arc;

use wasmtime::component::Linker;

pub(crate) use self::spin::StoreHandles;
use self::{
    backend::{Backend, STORE_NAME_BYTES_MAX},
    cluster::ClusterBackend,
    file::FileBackend,
    redis::RedisBackend,
    store::{Error, Store},
};
use crate::{
    CapabilitiesCtxView, CapabilitiesView, ConfigError, ContainerContext, HasCapabilities, Host, configured,
    data_dir::DataDir, redis_client::RedisAddress,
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
        },
    });
}

pub(crate) const INTERFACES: &[&str] = &[
    "wasi:keyvalue/store@0.2.0-draft",
    "wasi:keyvalue/atomics@0.2.0-draft",
    "wasi:keyvalue/batch@0.2.0-draft",
    "wasi:keyvalue/store@0.2.0-draft2",
    "wasi:keyvalue/atomics@0.2.0-draft2",
    "wasi:keyvalue/batch@0.2.0-draft2",
    "fermyon:spin/key-value",
    "fermyon:spin/key-value@2.0.0",
    "spin:key-value/key-value@3.0.0",
];

/// Selects the Pod's backend.
const ANNOTATION: &str = "coracle.dev/key-value";

/// The store that the empty name refers to. wasmCloud's guests open `""`, and Spin's open `"default"`.
const DEFAULT_STORE: &str = "default";

pub(crate) fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
    bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
}

/// The key-value capability of one component.
pub(crate) struct KeyValue {
    host: Arc<dyn Host>,
    backend: Arc<dyn Backend>,
    /// A Spin component's `key_value_stores`. Other components may open any store.
    allowed_stores: Option<Vec<String>>,
}

impl KeyValue {
    pub(crate) fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        Ok(Self {
            host: host.clone(),
            backend: select_backend(context, host.clone())?,
            allowed_stores: context.spin.map(|spin| spin.key_value_stores.clone()),
        })
    }

    fn open(&self, name: &str) -> Result<Store, Error> {
        let name = if name.is_empty() { DEFAULT_STORE } else { name };
        if self.allowed_stores.as_ref().is_some_and(|allowed| !allowed.iter().any(|store| store == name)) {
            return Err(Error::AccessDenied);
        }

        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.len() > STORE_NAME_BYTES_MAX || !name.bytes().all(is_allowed) {
            return Err(Error::InvalidStoreName);
        }
        Ok(Store::new(name, self.backend.clone(), self.host.clone()))
    }
}

impl CapabilitiesCtxView<'_> {
    fn key_value(&self) -> wasmtime::Result<&KeyValue> {
        configured(&self.state.container.key_value)
    }
}

fn select_backend(context: &ContainerContext<'_>, host: Arc<dyn Host>) -> Result<Arc<dyn Backend>, ConfigError> {
    let invalid = |reason: String| ConfigError(format!("invalid annotation {ANNOTATION}: {reason}"));
    let value = context.annotations.get(ANNOTATION).map_or("cluster", |value| value.trim());

    let url = match value.split_once(':') {
        None if value == "cluster" => {
            return Ok(Arc::new(ClusterBackend::new(context)));
        }
        Some(("file", path)) => {
            return Ok(Arc::new(FileBackend::new(DataDir::on_volume(context, ANNOTATION, path)?, host)));
        }
        Some(("env", name)) => {
            context.env_var(name).ok_or_else(|| invalid(format!("the environment variable {name} is not set")))?
        }
        Some((_, rest)) if rest.starts_with("//") => value,
        _ => return Err(invalid("expected cluster, file:/DIRECTORY, redis://HOST or env:VARIABLE".to_owned())),
    };
    let address = RedisAddress::parse(url).map_err(|error| invalid(error.to_string()))?;
    Ok(Arc::new(RedisBackend::new(address, host)))
}
