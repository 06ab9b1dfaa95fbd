//! Links programs to the host's interfaces.
//!
//! Python and JavaScript components import their SDK's whole world whether they use it or not. An unknown import
//! therefore links to a stub that traps when it is called.

mod compat;
mod denied_imports;
pub(crate) mod interfaces;
mod service_env;

use wasmtime::{
    Engine, Module,
    component::{self, Component, LinkerInstance, ResourceType, Val, types::ComponentItem},
    format_err,
};
use wasmtime_wasi::I32Exit;

use self::{
    denied_imports::denial,
    interfaces::{WASI_MODULES, is_provided},
};
use crate::{
    error::LoadError,
    filesystem::shadows,
    http,
    instance::{InstanceState, ModuleState},
    loader::machine_code::ComponentCode,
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
            shadows::p1::add_to_linker(&mut modules, module)?;
        }
        shadows::p1::add_snapshot_1_to_linker(&mut modules)?;

        let mut components = component::Linker::new(engine);
        wasmtime_wasi::p2::add_to_linker_async(&mut components)?;
        wasmtime_wasi::p3::add_to_linker(&mut components)?;
        wasmtime_wasi_http::p2::add_only_http_to_linker_async(&mut components)?;
        wasmtime_wasi_http::p3::add_to_linker(&mut components)?;
        wasm_capabilities::add_to_linker(&mut components)?;
        shadows::add_to_linker(&mut components)?;
        network::add_to_linker(&mut components)?;
        http::add_to_linker(&mut components)?;
        crate::linking::service_env::add_to_linker(&mut components)?;

        Ok(Self { modules, components })
    }

    pub fn link_module(&self, module: &Module) -> wasmtime::Result<wasmtime::InstancePre<ModuleState>> {
        let mut linker = self.modules.clone();
        linker.define_unknown_imports_as_traps(module)?;
        linker.instantiate_pre(module)
    }

    pub fn link_component(&self, code: &ComponentCode) -> wasmtime::Result<component::InstancePre<InstanceState>> {
        let component = &code.component;
        let mut linker = self.components.clone();
        wasm_compat::add_to_linker(&mut linker, component)?;
        for (name, module) in &code.modules {
            linker.root().module(name, module)?;
        }

        // wasmtime's `define_unknown_imports_as_traps` matches exact names, so it would also replace WASI 0.2.0.
        let mut stubs = Stubs { engine: component.engine(), resources: Vec::new() };
        for (name, import) in component.component_type().imports(component.engine()) {
            if is_provided(name) && spin_app::denied_import(name).is_none() {
                stubs.skip(&import.ty);
            } else {
                stubs.define(&mut linker.root(), name, name, &import.ty)?;
            }
        }
        linker.instantiate_pre(component)
    }
}

/// Checks the names and types of the functions that a binary imports from this host's interfaces. It compiles none of its code.
///
/// # Errors
/// Fails as creating a container would.
pub fn check_types(binary: &[u8]) -> Result<(), LoadError> {
    let link = || {
        let binary = wasm_compat::binary::strip_code(&wasm_compat::upgrade(binary)?)?;
        let engine = Engine::new(&images::engine_config(images::MEMORY_RESERVATION_MAX))?;
        let linkers = Linkers::new(&engine)?;
        match images::layout::detect_format(&binary) {
            Some(images::Format::Component) => {
                linkers.link_component(&ComponentCode::whole(Component::new(&engine, binary)?)).map(drop)
            }
            _ => linkers.link_module(&Module::new(&engine, binary)?).map(drop),
        }
    };
    link().map_err(LoadError::Link)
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
