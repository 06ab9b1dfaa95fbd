//! Configuration: `wasi:config` and Spin's variables, from the environment, mounted ConfigMaps and Secrets, and Spin's providers.

mod adapters;
mod providers;
mod sources;
#[cfg(test)]
mod tests;
mod variables;

use std::{io, path::PathBuf, sync::Arc};

use spin_app::{Template, TemplateError};
use tokio::sync::Semaphore;
use wasmtime::component::Linker;

pub(crate) use self::sources::{open_keys, read_key};
use self::{
    providers::{Providers, RequestError},
    sources::Sources,
    variables::Variables,
};
use crate::{CapabilitiesView, Capability, ConfigError, ContainerContext, HasCapabilities, Host, charge::ChargeError};

mod bindings {
    wasmtime::component::bindgen!({ path: "wit/config", world: "imports", imports: { default: async | trappable } });
}

/// Maximum size of a value, which is also that of a ConfigMap.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum concurrent lookups of a component, so that a provider's hung server cannot occupy the runtime's blocking threads.
const BLOCKING_LOOKUPS_MAX: usize = 8;

/// Substitutes the variables in `template`, such as an entry of `allowed_outbound_hosts`. This reads
/// the container's mounted configuration through [`Host::open_dir`], queries its providers, and blocks.
///
/// # Errors
/// Fails if the template is malformed, or a variable is undeclared or has no value.
pub fn resolve_template(
    template: &str,
    context: &ContainerContext<'_>,
    host: Arc<dyn Host>,
) -> Result<String, ConfigError> {
    let sources = Sources::new(context, host.clone())?;
    let resolved = match context.spin {
        Some(spin) => {
            let variables = Variables::new(spin, Providers::new(spin, context, &host)?, &sources)?;
            variables.parse(template).and_then(|template| variables.resolve(&template, &sources))
        }
        None => Template::parse(template)
            .map_err(Error::from)
            .and_then(|template| Variables::of_template(&template).resolve(&template, &sources)),
    };
    resolved.map_err(|error| ConfigError::Template { template: template.to_owned(), source: error.into() })
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("invalid variable name {0:?}: expected lower-case letters, digits and single underscores")]
    InvalidName(String),
    #[error("variable {0:?} is not defined for this component")]
    Undefined(String),
    #[error("variable {0:?} is not declared in the application's [variables]")]
    Undeclared(String),
    #[error(
        "required variable {0:?} has no value; pass --variable {0}=VALUE to `coracle run`, use `coracle secret set \
         {upper}`, or set the environment variable SPIN_VARIABLE_{upper}",
        upper = .0.to_ascii_uppercase()
    )]
    Required(String),
    #[error("the template's variables exceed the limit of {VALUE_BYTES_MAX} bytes")]
    TemplateTooLarge,
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error("failed to read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("failed to read variable {name:?} from {provider}: {source}")]
    Provider { name: String, provider: &'static str, source: RequestError },
    #[error(transparent)]
    Memory(#[from] ChargeError),
}

/// The config capability of one component.
pub(crate) struct Config {
    sources: Sources,
    /// Set for a Spin component, which sees only its own variables through every interface.
    spin: Option<Variables>,
    blocking_lookups: Arc<Semaphore>,
}

impl Capability for Config {
    const INTERFACES: &[&str] = &[
        "wasi:config/store@0.2.0-rc.1",
        "wasi:config/store@0.2.0-draft-2024-09-27",
        "wasi:config/store@0.2.0-draft",
        "wasi:config/runtime@0.2.0-draft",
        "fermyon:spin/config",
        "fermyon:spin/variables@2.0.0",
        "spin:variables/variables@3.0.0",
    ];

    type InstanceState = ();

    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
        bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
    }

    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError> {
        let sources = Sources::new(context, host.clone())?;
        let variables = |spin| Variables::new(spin, Providers::new(spin, context, host)?, &sources);
        let spin = context.spin.map(variables).transpose()?;
        Ok(Self { sources, spin, blocking_lookups: Arc::new(Semaphore::new(BLOCKING_LOOKUPS_MAX)) })
    }
}

impl Config {
    /// Runs `lookup`, on a blocking thread if it may read files or query a server.
    async fn read<R: Send + 'static>(
        self: Arc<Self>,
        lookup: impl FnOnce(&Self) -> R + Send + 'static,
    ) -> wasmtime::Result<R> {
        if !self.sources.has_files() && !self.spin.as_ref().is_some_and(|spin| spin.providers.has_server()) {
            return Ok(lookup(&self));
        }

        let permit = self.blocking_lookups.clone().acquire_owned().await?;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            lookup(&self)
        });
        Ok(task.await?)
    }

    fn get(&self, key: &str) -> Result<Option<String>, Error> {
        match &self.spin {
            Some(spin) => spin.templates.get(key).map(|template| spin.resolve(template, &self.sources)).transpose(),
            None => Ok(self.sources.file(key)?.or_else(|| self.sources.env(key))),
        }
    }

    fn get_all(&self) -> Result<Vec<(String, String)>, Error> {
        let Some(spin) = &self.spin else { return Ok(self.sources.all()?.into_iter().collect()) };

        let mut charge = self.sources.new_charge();
        let mut values = Vec::new();
        for (name, template) in &spin.templates {
            let value = spin.resolve(template, &self.sources)?;
            charge.add_string(&value)?;
            values.push((name.clone(), value));
        }
        Ok(values)
    }

    /// Returns a Spin variable. A component without a manifest reads application variables directly.
    fn variable(&self, name: &str) -> Result<String, Error> {
        variables::check_name(name)?;
        let value = if self.spin.is_some() { self.get(name)? } else { variables::lookup(name, &self.sources)? };
        value.ok_or_else(|| Error::Undefined(name.to_owned()))
    }
}
