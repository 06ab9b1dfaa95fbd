//! Maps and links each program once, for all containers that run it.

use std::{
    collections::HashMap,
    path::Path,
    sync::{Arc, Weak},
};

use images::Program;
use parking_lot::Mutex;
use wasmtime::{
    Engine, InstancePre, Module, ResourcesRequired,
    component::{Component, types::ComponentItem},
};
use wasmtime_wasi::{p2, p3};
use wasmtime_wasi_http::handler::ProxyPre;

use crate::{
    error::LoadError,
    instance::{InstanceState, ModuleState},
    interfaces::{Export, select_export},
    linker::Linkers,
};

const WASM_PAGE_BYTES: u64 = 64 << 10;

/// A program that is ready to be instantiated.
pub(crate) struct LinkedProgram {
    pub kind: ProgramKind,
    /// A component's imported interfaces and functions, or a module's imports as `module::name`.
    pub imports: Vec<String>,
    /// The size of the largest linear memory at instantiation.
    pub initial_memory_bytes: u64,
}

pub(crate) enum ProgramKind {
    Command(Arc<CommandPre>),
    Http(Arc<ProxyPre<InstanceState>>),
}

/// A linked command, by WASI version.
pub(crate) enum CommandPre {
    P1(InstancePre<ModuleState>),
    P2(p2::bindings::CommandPre<InstanceState>),
    P3(p3::bindings::CommandPre<InstanceState>),
}

impl LinkedProgram {
    /// Returns whether the program can open files at all.
    pub fn uses_files(&self) -> bool {
        let is_file_api = |name: &String| {
            name.starts_with("wasi:filesystem/") || name.contains("::path_") || name.ends_with("::fd_readdir")
        };
        self.imports.iter().any(is_file_api)
    }

    pub fn command(&self) -> Result<Arc<CommandPre>, LoadError> {
        match &self.kind {
            ProgramKind::Command(command) => Ok(command.clone()),
            ProgramKind::Http(_) => Err(LoadError::NotACommand),
        }
    }
}

/// A cache of the programs that are in use.
pub(crate) struct Loader {
    engine: Engine,
    linkers: Linkers,
    cache: Mutex<HashMap<Program, Weak<LinkedProgram>>>,
}

impl Loader {
    pub fn new(engine: &Engine) -> wasmtime::Result<Self> {
        Ok(Self { engine: engine.clone(), linkers: Linkers::new(engine)?, cache: Mutex::default() })
    }

    pub fn load(&self, program: &Program) -> Result<Arc<LinkedProgram>, LoadError> {
        let mut cache = self.cache.lock();
        if let Some(linked) = cache.get(program).and_then(Weak::upgrade) {
            return Ok(linked);
        }

        let linked = Arc::new(match program {
            Program::Module(path) => self.load_module(path)?,
            Program::Component(path) => self.load_component(path)?,
        });
        cache.retain(|_, other| other.strong_count() > 0);
        cache.insert(program.clone(), Arc::downgrade(&linked));
        Ok(linked)
    }

    fn load_module(&self, path: &Path) -> Result<LinkedProgram, LoadError> {
        // SAFETY: only the image store creates a `Program`. The file is its compiler's output, in its own directory, and
        // is never modified.
        let module = unsafe { Module::deserialize_file(&self.engine, path) };
        let module = module.map_err(|cause| LoadError::Code { path: path.to_owned(), cause })?;

        let exports: Vec<_> = module.exports().map(|export| export.name().to_owned()).collect();
        select_export(&exports)?;
        let command = CommandPre::P1(self.linkers.link_module(&module).map_err(LoadError::Link)?);

        Ok(LinkedProgram {
            kind: ProgramKind::Command(Arc::new(command)),
            imports: module.imports().map(|import| format!("{}::{}", import.module(), import.name())).collect(),
            initial_memory_bytes: initial_memory_bytes(Some(module.resources_required())),
        })
    }

    fn load_component(&self, path: &Path) -> Result<LinkedProgram, LoadError> {
        // SAFETY: see `load_module`.
        let component = unsafe { Component::deserialize_file(&self.engine, path) };
        let component = component.map_err(|cause| LoadError::Code { path: path.to_owned(), cause })?;

        let component_type = component.component_type();
        let exports: Vec<_> = component_type.exports(&self.engine).map(|(name, _)| name.to_owned()).collect();
        let export = select_export(&exports)?;
        let imports =
            component_type.imports(&self.engine).filter(|(_, import)| !matches!(import.ty, ComponentItem::Type(_)));

        Ok(LinkedProgram {
            kind: self.link_component(&component, export).map_err(LoadError::Link)?,
            imports: imports.map(|(name, _)| name.to_owned()).collect(),
            initial_memory_bytes: initial_memory_bytes(component.resources_required()),
        })
    }

    fn link_component(&self, component: &Component, export: Export) -> wasmtime::Result<ProgramKind> {
        use wasmtime_wasi_http::{p2::bindings::ProxyPre as ProxyPreP2, p3::bindings::ServicePre};

        let pre = self.linkers.link_component(component)?;
        Ok(match export {
            Export::HttpP3 => ProgramKind::Http(Arc::new(ProxyPre::P3(ServicePre::new(pre)?))),
            Export::HttpP2 => ProgramKind::Http(Arc::new(ProxyPre::P2(ProxyPreP2::new(pre)?))),
            Export::RunP3 => ProgramKind::Command(Arc::new(CommandPre::P3(p3::bindings::CommandPre::new(pre)?))),
            // `_start` is not a valid name in a component.
            Export::RunP2 | Export::Start => {
                ProgramKind::Command(Arc::new(CommandPre::P2(p2::bindings::CommandPre::new(pre)?)))
            }
        })
    }
}

fn initial_memory_bytes(required: Option<ResourcesRequired>) -> u64 {
    let pages = required.and_then(|required| required.max_initial_memory_size).unwrap_or(0);
    pages.max(1).saturating_mul(WASM_PAGE_BYTES)
}
