//! The life cycle of a capability, and the macro that applies it to a list of them.

use std::sync::Arc;

use wasmtime::component::Linker;

use crate::{CapabilitiesView, ConfigError, ContainerContext, Host};

/// A host capability. A value is its configuration and shared state for one component of a container.
pub(crate) trait Capability: Sized + Send + Sync + 'static {
    /// The interfaces that [`Self::add_to_linker`] defines, such as `wasi:config/store@0.2.0-rc.1`.
    const INTERFACES: &[&str];

    /// State of one instance, besides its resource table. Every instance of every guest has one, so its default must not allocate.
    type InstanceState: Default + Send;

    /// Defines the interfaces, once per engine.
    fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()>;

    /// Validates the configuration, once for each component that imports one of the interfaces. The result holds no open file or
    /// connection, because an idle Pod must not.
    fn configure(context: &ContainerContext<'_>, host: &Arc<dyn Host>) -> Result<Self, ConfigError>;
}

/// Generates the structs that have a field for each capability, and the functions that visit them all. Host functions reach their
/// state through those fields, without a lookup.
macro_rules! capabilities {
    ($($field:ident: $capability:ty,)+) => {
        /// The state that all instances of a component share. A capability is `None` unless the component imports it.
        #[allow(dead_code, reason = "a stateless capability never reads its field")]
        struct Container {
            host: Arc<dyn Host>,
            $($field: Option<Arc<$capability>>,)+
        }

        impl Container {
            fn configure(
                imports: &[String],
                context: &ContainerContext<'_>,
                host: Arc<dyn Host>,
            ) -> Result<Self, ConfigError> {
                Ok(Self { $($field: capability::configure_if_imported(imports, context, &host)?,)+ host })
            }
        }

        /// The capabilities' state in one instance.
        #[allow(dead_code, reason = "a stateless capability never reads its field")]
        pub struct CapabilitiesState {
            container: Arc<Container>,
            $($field: <$capability as Capability>::InstanceState,)+
        }

        impl CapabilitiesState {
            fn new(container: Arc<Container>) -> Self {
                Self { container, $($field: Default::default(),)+ }
            }
        }

        /// Defines every capability's interfaces in `linker`.
        ///
        /// # Errors
        /// Fails if an interface is already defined.
        pub fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
            $(<$capability>::add_to_linker(linker)?;)+
            Ok(())
        }

        /// Returns the interfaces that [`add_to_linker`] defines, such as `wasi:config/store@0.2.0-rc.1`.
        pub fn interfaces() -> impl Iterator<Item = &'static str> {
            [$(<$capability>::INTERFACES,)+].into_iter().flatten().copied()
        }
    };
}
pub(crate) use capabilities;

/// Configures `C` if `imports` has one of its interfaces. Versions are ignored, because the linker also resolves an import to a
/// semver-compatible version.
pub(crate) fn configure_if_imported<C: Capability>(
    imports: &[String],
    context: &ContainerContext<'_>,
    host: &Arc<dyn Host>,
) -> Result<Option<Arc<C>>, ConfigError> {
    let is_imported = |name: &str| imports.iter().any(|import| import.starts_with(name) && unversioned(import) == name);
    if !C::INTERFACES.iter().copied().map(unversioned).any(is_imported) {
        return Ok(None);
    }
    Ok(Some(Arc::new(C::configure(context, host)?)))
}

/// Returns a capability of a component, or traps if the component was not seen to import it.
pub(crate) fn configured<C>(capability: &Option<Arc<C>>) -> wasmtime::Result<&Arc<C>> {
    capability.as_ref().ok_or_else(|| wasmtime::format_err!("the capability is not configured for this component"))
}

fn unversioned(name: &str) -> &str {
    name.split_once('@').map_or(name, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::{configured, interfaces, testing::TestContainer};

    #[test]
    fn only_imported_capabilities_are_configured() {
        let container = TestContainer::new().annotation("coracle.dev/key-value", "invalid");

        let capabilities = container.configure(&["spin:sqlite/sqlite@3.2.0"]).expect("key-value is not imported");

        assert!(configured(&capabilities.container.sqlite).is_ok());
        assert!(configured(&capabilities.container.key_value).is_err());
    }

    #[test]
    fn each_interface_is_listed_once() {
        assert_eq!(interfaces().collect::<BTreeSet<_>>().len(), interfaces().count());
    }
}
