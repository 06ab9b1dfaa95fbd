//! Adapters for the versions of `wasi:config` and of Spin's variables.

use std::sync::Arc;

use wasmtime::component::Accessor;

use super::{
    Config, Error,
    bindings::{
        fermyon::{spin::config as v1, spin2_0_0::variables as v2},
        spin::variables::variables as v3,
        wasi::{
            config0_2_0_draft::{runtime as draft_runtime, store as draft},
            config0_2_0_draft_2024_09_27::store as dated_draft,
            config0_2_0_rc_1::store as rc1,
        },
    },
};
use crate::{CapabilitiesCtxView, HasCapabilities, Outcome, configured};

impl CapabilitiesCtxView<'_> {
    fn config(&self) -> wasmtime::Result<Arc<Config>> {
        configured(&self.state.container.config).cloned()
    }
}

macro_rules! impl_wasi_config {
    ($($version:ident::$error:ident),+) => {$(
        impl $version::Host for CapabilitiesCtxView<'_> {
            async fn get(&mut self, key: String) -> Outcome<Option<String>, $version::$error> {
                let config = self.config()?;
                let value = config.read(move |config| config.get(&key)).await?;
                Ok(value.map_err(|error| $version::$error::Io(error.to_string())))
            }

            async fn get_all(&mut self) -> Outcome<Vec<(String, String)>, $version::$error> {
                let config = self.config()?;
                let values = config.read(Config::get_all).await?;
                Ok(values.map_err(|error| $version::$error::Io(error.to_string())))
            }
        }
    )+};
}
impl_wasi_config!(rc1::Error, dated_draft::Error, draft::Error, draft_runtime::ConfigError);

async fn variable<E: From<Error>>(config: Arc<Config>, name: String) -> Outcome<String, E> {
    Ok(config.read(move |config| config.variable(&name)).await?.map_err(Into::into))
}

impl From<Error> for v1::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::InvalidName(_) => Self::InvalidKey(error.to_string()),
            _ => Self::Provider(error.to_string()),
        }
    }
}

macro_rules! impl_from_error {
    ($($version:ident),+) => {$(
        impl From<Error> for $version::Error {
            fn from(error: Error) -> Self {
                match error {
                    Error::InvalidName(_) => Self::InvalidName(error.to_string()),
                    Error::Undefined(_) => Self::Undefined(error.to_string()),
                    Error::Required(_) | Error::Read { .. } | Error::Provider { .. } => {
                        Self::Provider(error.to_string())
                    }
                    _ => Self::Other(error.to_string()),
                }
            }
        }
    )+};
}
impl_from_error!(v2, v3);

impl v1::Host for CapabilitiesCtxView<'_> {
    async fn get_config(&mut self, key: String) -> Outcome<String, v1::Error> {
        variable(self.config()?, key).await
    }
}

impl v2::Host for CapabilitiesCtxView<'_> {
    async fn get(&mut self, name: String) -> Outcome<String, v2::Error> {
        variable(self.config()?, name).await
    }
}

impl v3::Host for CapabilitiesCtxView<'_> {}

impl<T: 'static> v3::HostWithStore<T> for HasCapabilities {
    async fn get(accessor: &Accessor<T, Self>, name: String) -> Outcome<String, v3::Error> {
        variable(accessor.with(|mut access| access.get().config())?, name).await
    }
}
