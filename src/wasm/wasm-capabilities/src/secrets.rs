//! `wasmcloud:secrets`, from the Secrets that are mounted at or below `/etc/secrets`. Each `get` reads the current value.

use std::{io, path::PathBuf, sync::Arc};

use wasmtime::component::{Accessor, Linker, Resource};

use self::bindings::wasmcloud::{
    secrets0_1_0_draft::{
        self as v1,
        store::{SecretValue, SecretsError},
    },
    secrets2_1_0 as v2,
};
use crate::{
    CapabilitiesCtxView, CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host, Outcome,
    charge::Charge,
    config::{open_keys, read_key},
    configured,
};

mod bindings {
    wasmtime::component::bindgen!({
        path: "wit/secrets",
        world: "imports",
        imports: { default: async | trappable },
        with: {
            "wasmcloud:secrets/store@0.1.0-draft.secret": crate::secrets::Secret,
            "wasmcloud:secrets/store@2.1.0.secret": crate::secrets::Secret,
        },
    });
}

pub(crate) const DIR: &str = "/etc/secrets";

pub(crate) struct Secrets {
    host: Arc<dyn Host>,
    /// Sorted. As for configuration, the last one takes precedence.
    dirs: Vec<PathBuf>,
}

pub struct Secret {
    value: SecretValue,
    _charge: Charge,
}

impl Capability for Secrets {
    const INTERFACES: &[&str] = &[
        "wasmcloud:secrets/store@0.1.0-draft",
        "wasmcloud:secrets/reveal@0.1.0-draft",
        "wasmcloud:secrets/store@2.1.0",
        "wasmcloud:secrets/reveal@2.1.0",
    ];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        let mounts = context.volumes.iter().map(|volume| volume.path.clone());
        let mut dirs: Vec<_> = mounts.filter(|path| path.starts_with(DIR)).collect();
        dirs.sort();
        Ok(Self { host: host.clone(), dirs })
    }
}

impl Secrets {
    async fn get(self: Arc<Self>, key: String) -> Outcome<Secret, SecretsError> {
        let secret = tokio::task::spawn_blocking(move || self.read(&key)).await?;
        Ok(secret
            .map_err(|error| SecretsError::Io(error.to_string()))
            .and_then(|secret| secret.ok_or(SecretsError::NotFound)))
    }

    fn read(&self, key: &str) -> io::Result<Option<Secret>> {
        for path in self.dirs.iter().rev() {
            let Some(dir) = open_keys(&*self.host, path)? else { continue };
            if let Some(bytes) = read_key(&dir, key)? {
                let charge = Charge::of(&self.host, bytes.len()).map_err(io::Error::other)?;
                let value = String::from_utf8(bytes)
                    .map_or_else(|error| SecretValue::Bytes(error.into_bytes()), SecretValue::String);
                return Ok(Some(Secret { value, _charge: charge }));
            }
        }
        Ok(None)
    }
}

impl v1::store::Host for CapabilitiesCtxView<'_> {
    async fn get(&mut self, key: String) -> Outcome<Resource<Secret>, SecretsError> {
        let secret = configured(&self.state.container.secrets)?.clone().get(key).await?;
        self.push_ok(secret)
    }
}

impl v1::store::HostSecret for CapabilitiesCtxView<'_> {
    async fn drop(&mut self, secret: Resource<Secret>) -> wasmtime::Result<()> {
        self.table.delete(secret)?;
        Ok(())
    }
}

impl v1::reveal::Host for CapabilitiesCtxView<'_> {
    async fn reveal(&mut self, secret: Resource<Secret>) -> wasmtime::Result<SecretValue> {
        Ok(self.table.get(&secret)?.value.clone())
    }
}

impl v2::store::Host for CapabilitiesCtxView<'_> {}

impl<T: 'static> v2::store::HostWithStore<T> for HasCapabilities {
    async fn get(store: &Accessor<T, Self>, key: String) -> Outcome<Resource<Secret>, SecretsError> {
        let secrets = store.with(|mut access| configured(&access.get().state.container.secrets).cloned())?;
        let secret = secrets.get(key).await?;
        store.with(|mut access| access.get().push_ok(secret))
    }
}

impl v2::store::HostSecret for CapabilitiesCtxView<'_> {
    async fn drop(&mut self, secret: Resource<Secret>) -> wasmtime::Result<()> {
        v1::store::HostSecret::drop(self, secret).await
    }
}

impl v2::reveal::Host for CapabilitiesCtxView<'_> {}

impl<T: 'static> v2::reveal::HostWithStore<T> for HasCapabilities {
    async fn reveal(store: &Accessor<T, Self>, secret: Resource<Secret>) -> wasmtime::Result<SecretValue> {
        store.with(|mut access| Ok(access.get().table.get(&secret)?.value.clone()))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Volume, testing::TestContainer};

    #[test]
    fn file_mounted_below_the_directory_does_not_hide_other_secrets() {
        let mut container = TestContainer::new().volume("/etc/secrets/app", true);
        fs::write(container.host.path("/etc/secrets/app/token"), "abc").expect("write file");
        fs::write(container.host.path("/etc/secrets/tls.key"), "").expect("write file");
        container.volumes.push(Volume { path: "/etc/secrets/tls.key".into(), read_only: true });
        let secrets = Secrets::configure(&container.context(), &container.dyn_host()).expect("valid config");

        let secret = secrets.read("token").expect("read secret").expect("the secret exists");

        assert!(matches!(secret.value, SecretValue::String(value) if value == "abc"));
    }
}
