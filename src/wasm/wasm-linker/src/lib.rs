//! Links programs to the host's interfaces.
//!
//! wasmtime's bindings are generic over the data of a store, so they are compiled in the crate that passes them a
//! concrete linker. This crate does that for all but those of an HTTP request. A release build optimises it for size,
//! and `runtime-wasm` for speed.
//!
//! Python and JavaScript components import their SDK's whole world whether they use it or not. An unknown import
//! therefore links to a stub that traps when it is called.

#![forbid(unsafe_code)]

mod denied_imports;
mod wasi_p2;

use runtime_wasm::{
    LoadError,
    linking::{self, InstanceState, Link, ModuleState, is_provided},
};
use wasmtime::{
    Engine, Module,
    component::{self, Component, LinkerInstance, ResourceType, Val, types::ComponentItem},
    format_err,
};

use self::denied_imports::denial;

/// Creates the linker of `engine`, for [`runtime_wasm::Config::new_linker`].
///
/// # Errors
/// Fails if wasmtime rejects a definition.
pub fn new(engine: &Engine) -> wasmtime::Result<Box<dyn Link>> {
    let mut modules = wasmtime::Linker::new(engine);
    wasmtime_wasi::p0::add_to_linker_async(&mut modules, |state: &mut ModuleState| &mut state.wasi)?;
    wasmtime_wasi::p1::add_to_linker_async(&mut modules, |state: &mut ModuleState| &mut state.wasi)?;
    linking::add_to_module_linker(&mut modules)?;

    let mut components = component::Linker::<InstanceState>::new(engine);
    wasi_p2::add_to_linker(&mut components)?;
    wasmtime_wasi::p3::add_to_linker(&mut components)?;
    wasmtime_wasi_tls::p2::add_to_linker(&mut components, wasmtime_wasi_tls::p2::LinkOptions::default().tls(true))?;
    wasmtime_wasi_tls::p3::add_to_linker(&mut components)?;
    wasm_capabilities::add_to_linker(&mut components)?;
    linking::add_to_component_linker(&mut components)?;

    Ok(Box::new(Linkers { modules, components }))
}

/// Checks the names and types of the functions that a binary imports from this host's interfaces. It compiles
/// none of its code.
///
/// # Errors
/// Fails as creating a container would.
pub fn check_types(binary: &[u8]) -> Result<(), LoadError> {
    let link = || {
        let binary = wasm_binary::binary::strip_code(&wasm_binary::upgrade(binary)?)?;
        let engine = Engine::new(&wasm_compiler::engine_config(images::MEMORY_RESERVATION_MAX))?;
        let linkers = new(&engine)?;
        match images::layout::detect_format(&binary) {
            Some(images::Format::Component) => linkers.link_component(&Component::new(&engine, binary)?, &[]).map(drop),
            _ => linkers.link_module(&Module::new(&engine, binary)?).map(drop),
        }
    };
    link().map_err(LoadError::Link)
}

/// The host's definitions for core modules and for components.
struct Linkers {
    modules: wasmtime::Linker<ModuleState>,
    components: component::Linker<InstanceState>,
}

impl Link for Linkers {
    fn link_module(&self, module: &Module) -> wasmtime::Result<wasmtime::InstancePre<ModuleState>> {
        let mut linker = self.modules.clone();
        linker.define_unknown_imports_as_traps(module)?;
        linker.instantiate_pre(module)
    }

    fn link_component(
        &self,
        component: &Component,
        modules: &[(String, Module)],
    ) -> wasmtime::Result<component::InstancePre<InstanceState>> {
        let mut linker = self.components.clone();
        wasm_compat::add_to_linker(&mut linker, component)?;
        for (name, module) in modules {
            linker.root().module(name, module)?;
        }

        // wasmtime's `define_unknown_imports_as_traps` matches exact names, so it would also replace WASI 0.2.0.
        let mut stubs = Stubs { engine: component.engine(), resources: Vec::new() };
        for (name, import) in component.component_type().imports(component.engine()) {
            let is_named_store = match import.implements {
                Some(interface) => wasm_capabilities::add_named_store_to_linker(&mut linker, name, interface)?,
                None => false,
            };
            if is_named_store || (is_provided(name) && spin_app::denied_import(name).is_none()) {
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
        match item {
            ComponentItem::ComponentFunc(function) => {
                let interface = path.split('#').next().unwrap_or(path);
                let result = spin_app::denied_import(interface).and_then(|_| denial(&function.results().next()?));
                let message = format!("the guest called {path}, which this host does not provide");
                let call = move |results: &mut [Val]| {
                    results.fill(result.clone().ok_or_else(|| format_err!("{message}"))?);
                    Ok(())
                };

                match function.async_() {
                    true => linker
                        .func_new_concurrent(name, move |_, _, _, results| Box::pin(std::future::ready(call(results)))),
                    false => linker.func_new(name, move |_, _, _, results| call(results)),
                }
            }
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
