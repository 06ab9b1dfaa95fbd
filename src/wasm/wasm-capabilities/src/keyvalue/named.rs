//! Named imports of the key-value interfaces, such as `import sessions: wasi:keyvalue/store@0.2.0-draft2`.
//!
//! Such an import has the functions of its interface, and an `open` of its own that knows the import's name.

use std::{future::ready, sync::Arc};

use pod_annotations::key_value::DEFAULT_STORE;
use wasmtime::{
    AsContextMut, StoreContextMut,
    component::{ComponentType, Linker, LinkerInstance, Lower, Resource},
};

use super::{
    KeyValue,
    bindings::{
        spin::key_value::key_value as spin,
        wasi::{keyvalue0_2_0_draft::store as draft, keyvalue0_2_0_draft2::store as draft2},
        wasmcloud::keyvalue::store as wasmcloud,
    },
    store::{Error, Store},
    wasi::DraftBucket,
};
use crate::{CapabilitiesView, HasCapabilities};

/// Defines the import `label`, and returns `true`, if `interface` opens key-value stores.
///
/// # Errors
/// Fails if wasmtime rejects a definition.
pub fn add_named_store_to_linker<T: CapabilitiesView>(
    linker: &mut Linker<T>,
    label: &str,
    interface: &str,
) -> wasmtime::Result<bool> {
    let mut instance = linker.allow_shadowing(true).instance(label)?;
    let label = Arc::<str>::from(label);
    match interface.split_once('@') {
        Some(("wasi:keyvalue/store", "0.2.0-draft")) => {
            draft::add_to_linker_instance::<T, HasCapabilities>(&mut instance, T::capabilities)?;
            instance.func_wrap("open", move |store, (name,): (String,)| {
                open::<T, _, draft::Error>(store, &label, &name, DraftBucket::new)
            })?;
        }
        Some(("wasi:keyvalue/store", "0.2.0-draft2")) => {
            draft2::add_to_linker_instance::<T, HasCapabilities>(&mut instance, T::capabilities)?;
            instance.func_wrap("open", move |store, (name,): (String,)| {
                open::<T, _, draft2::Error>(store, &label, &name, |store| store)
            })?;
        }
        Some(("wasmcloud:keyvalue/store", version)) if version.starts_with("0.2.") => {
            define_async_open::<T, wasmcloud::Error>(&mut instance, "open", label)?;
        }
        Some(("spin:key-value/key-value", version)) if version.starts_with("3.") => {
            spin::add_to_linker_instance::<T, HasCapabilities>(&mut instance, T::capabilities)?;
            define_async_open::<T, spin::Error>(&mut instance, "[static]store.open", label)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn define_async_open<T: CapabilitiesView, E>(
    instance: &mut LinkerInstance<'_, T>,
    function: &str,
    label: Arc<str>,
) -> wasmtime::Result<()>
where
    E: From<Error> + ComponentType + Lower + 'static,
{
    instance.func_wrap_concurrent(function, move |accessor, (name,): (String,)| {
        Box::pin(ready(
            accessor.with(|mut access| open::<T, _, E>(access.as_context_mut(), &label, &name, |store| store)),
        ))
    })
}

fn open<T: CapabilitiesView, R: Send + 'static, E: From<Error>>(
    mut store: StoreContextMut<'_, T>,
    label: &str,
    name: &str,
    to_resource: fn(Store) -> R,
) -> wasmtime::Result<(Result<Resource<R>, E>,)> {
    let mut view = store.data_mut().capabilities();
    let opened = view.key_value()?.open_named(label, name).map(to_resource);
    Ok((view.push_ok(opened)?,))
}

impl KeyValue {
    /// Opens the store `label`. A guest that passes several names expects separate keys, so any name but a default one selects the
    /// store `LABEL.NAME`, which has the permission of `label`.
    pub(super) fn open_named(&self, label: &str, name: &str) -> Result<Store, Error> {
        if name.is_empty() || name == DEFAULT_STORE || name == label {
            return self.open(label);
        }
        self.open_as(label, &format!("{label}.{name}"))
    }
}
