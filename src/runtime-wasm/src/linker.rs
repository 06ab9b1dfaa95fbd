//! Links programs to the host's interfaces.
//!
//! Python and JavaScript components import their SDK's whole world whether they use it or not. An unknown import
//! therefore links to a stub that traps when it is called.

use wasmtime::{
    Engine, Module,
    component::{self, Component, LinkerInstance, ResourceType, types::ComponentItem},
    format_err,
};
use wasmtime_wasi::I32Exit;

use crate::{
    filesystem::quota,
    http,
    instance::{InstanceState, ModuleState},
    interfaces::{WASI_MODULES, is_provided},
    network,
};

/// The host's definitions for core modules and for components.
pub(crate) struct Linkers {
    modules: wasmtime::Linker<ModuleState>,
    components: component::Linker<InstanceState>,
}

impl Linkers {
    pub fn new(engine: &Engine) -> wasmtime::Result<Self> {
        let mut modules = wasmtime::Linker::new(engine);
        wasmtime_wasi::p0::add_to_linker_async(&mut modules, |state: &mut ModuleState| &mut state.wasi)?;
        wasmtime_wasi::p1::add_to_linker_async(&mut modules, |state: &mut ModuleState| &mut state.wasi)?;
        modules.allow_shadowing(true);
        for module in WASI_MODULES {
            // wasmtime turns codes above 125 into traps. A process keeps the low eight bits.
            modules.func_wrap(module, "proc_exit", |code: i32| -> wasmtime::Result<()> {
                Err(I32Exit(code & 0xff).into())
            })?;
            quota::p1::add_to_linker(&mut modules, module)?;
        }

        let mut components = component::Linker::new(engine);
        wasmtime_wasi::p2::add_to_linker_async(&mut components)?;
        wasmtime_wasi::p3::add_to_linker(&mut components)?;
        wasmtime_wasi_http::p2::add_only_http_to_linker_async(&mut components)?;
        wasmtime_wasi_http::p3::add_to_linker(&mut components)?;
        wasm_capabilities::add_to_linker(&mut components)?;
        quota::add_to_linker(&mut components)?;
        network::add_to_linker(&mut components)?;
        http::add_to_linker(&mut components)?;
        crate::service_env::add_to_linker(&mut components)?;

        Ok(Self { modules, components })
    }

    pub fn link_module(&self, module: &Module) -> wasmtime::Result<wasmtime::InstancePre<ModuleState>> {
        let mut linker = self.modules.clone();
        linker.define_unknown_imports_as_traps(module)?;
        linker.instantiate_pre(module)
    }

    pub fn link_component(&self, component: &Component) -> wasmtime::Result<component::InstancePre<InstanceState>> {
        // wasmtime's `define_unknown_imports_as_traps` matches exact names, so it would also replace WASI 0.2.0.
        let mut linker = self.components.clone();
        let mut stubs = Stubs { engine: component.engine(), resources: Vec::new() };
        for (name, import) in component.component_type().imports(component.engine()) {
            if is_provided(name) {
                stubs.skip(&import.ty);
            } else {
                stubs.define(&mut linker.root(), name, name, &import.ty)?;
            }
        }
        linker.instantiate_pre(component)
    }
}

/// Defines stubs while walking a component's imports in order.
struct Stubs<'a> {
    engine: &'a Engine,
    /// The resource types of earlier imports. An interface that uses one of them must not define it again.
    resources: Vec<ResourceType>,
}

impl Stubs<'_> {
    /// Records the resource types of an import that the host provides.
    fn skip(&mut self, item: &ComponentItem) {
        match item {
            ComponentItem::Resource(resource) => self.resources.push(*resource),
            ComponentItem::ComponentInstance(instance) => {
                instance.exports(self.engine).for_each(|(_, export)| self.skip(&export.ty));
            }
            _ => {}
        }
    }

    /// Defines `item` as `name`. `path` is its full name, for the trap's message.
    fn define(
        &mut self,
        linker: &mut LinkerInstance<'_, InstanceState>,
        name: &str,
        path: &str,
        item: &ComponentItem,
    ) -> wasmtime::Result<()> {
        let message = format!("the guest called {path}, which this host does not provide");
        match item {
            ComponentItem::ComponentFunc(function) if function.async_() => linker
                .func_new_concurrent(name, move |_, _, _, _| {
                    Box::pin(std::future::ready(Err(format_err!("{message}"))))
                }),
            ComponentItem::ComponentFunc(_) => linker.func_new(name, move |_, _, _, _| Err(format_err!("{message}"))),
            ComponentItem::Resource(resource) if !self.resources.contains(resource) => {
                self.resources.push(*resource);
                linker.resource(name, ResourceType::host::<()>(), |_, _| Ok(()))
            }
            ComponentItem::ComponentInstance(instance) => {
                let mut linker = linker.instance(name)?;
                instance.exports(self.engine).try_for_each(|(name, export)| {
                    self.define(&mut linker, name, &format!("{path}#{name}"), &export.ty)
                })
            }
            _ => Ok(()),
        }
    }
}
