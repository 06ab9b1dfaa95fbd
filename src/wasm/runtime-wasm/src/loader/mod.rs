//! Maps and links each program once, for all containers that run it.

mod code_cache;
mod machine_code;
mod resident_code;

use std::{
    collections::HashMap,
    convert::Infallible,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use images::{
    Program,
    entry_point::{START, default_function},
};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use wasm_binary::named_imports;
use wasmtime::{
    Engine, ExternType, InstancePre,
    component::{self, types::ComponentItem},
};
use wasmtime_wasi::{p2, p3};
use wasmtime_wasi_http::{p2::bindings::ProxyIndices, p3::bindings::ServiceIndices};

use self::{
    code_cache::{CodeCache, Slot},
    machine_code::{ComponentCode, Memories, map_module},
    resident_code::ResidentCode,
};
use crate::{
    error::LoadError,
    instance::{InstanceState, ModuleState},
    linking::{
        Link, NewLinker,
        interfaces::{Export, has_export, select_export},
    },
};

const WASM_PAGE_BYTES: u64 = 64 << 10;
/// The maximum number of loaded handler components.
const HANDLERS_LOADED_MAX: u64 = 1024;
/// Each loaded component holds a descriptor, and one for each shared module. The components may take this fraction of the limit on open files.
const OPEN_FILES_DIVISOR: u64 = 16;

/// A program that is ready to be instantiated.
pub(crate) struct LinkedProgram {
    kind: ProgramKind,
    /// A component's imported interfaces and functions, or a module's imports as `module::name`.
    pub imports: Vec<String>,
    /// A component's exported interfaces and functions, or a module's exported functions.
    pub exports: Vec<String>,
    /// The size of the largest linear memory at instantiation.
    pub initial_memory_bytes: u64,
    /// The slots of the pool that an instance takes: one for each linear memory, of which a composed component has several.
    pub slots: u32,
    resident_code: ResidentCode,
    /// A clone of [`Loader::commands`].
    _counted: Option<Arc<()>>,
}

enum ProgramKind {
    Module(InstancePre<ModuleState>),
    /// A component that is a command.
    Command(Arc<CommandPre>, ComponentCode),
    Handler(Arc<HandlerCode>),
}

/// A component that is instantiated for each request. [`Loader::handler_pre`] loads its code on demand.
pub(crate) struct HandlerCode {
    entrypoint: Export,
    exports: Vec<String>,
    path: PathBuf,
    slot: Arc<Slot<HandlerPre>>,
}

impl HandlerCode {
    /// Returns whether the component exports a compatible version of `interface`.
    pub fn exports(&self, interface: &str) -> bool {
        has_export(&self.exports, interface)
    }

    pub fn is_http_p3(&self) -> bool {
        self.entrypoint == Export::HttpP3
    }
}

/// The linked code of a [`HandlerCode`].
pub(crate) struct HandlerPre {
    pub instance: component::InstancePre<InstanceState>,
    pub http: Option<HttpIndices>,
    code: ComponentCode,
}

/// The location of a component's `wasi:http` handler, which saves each instance the lookup.
pub(crate) enum HttpIndices {
    P2(ProxyIndices),
    P3(ServiceIndices),
}

/// A linked command, by WASI version.
pub(crate) enum CommandPre {
    /// A core module and the function to call.
    P1(InstancePre<ModuleState>, String),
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

    /// Returns the resident bytes of the program's code, divided among the containers that hold it.
    pub fn code_share(self: &Arc<Self>) -> u64 {
        let bytes = match &self.kind {
            ProgramKind::Module(pre) => self.resident_code.bytes([pre.module().image_range()]),
            ProgramKind::Command(_, code) => self.resident_code.bytes(code.mappings()),
            ProgramKind::Handler(code) => {
                code.slot.peek().map_or(0, |pre| self.resident_code.bytes(pre.code.mappings()))
            }
        };
        bytes.div_ceil(Arc::strong_count(self) as u64)
    }

    /// Returns `None` for a command.
    pub fn handler(&self) -> Option<&Arc<HandlerCode>> {
        match &self.kind {
            ProgramKind::Module(_) | ProgramKind::Command(..) => None,
            ProgramKind::Handler(code) => Some(code),
        }
    }

    pub fn http_handler(&self) -> Option<&Arc<HandlerCode>> {
        self.handler().filter(|code| matches!(code.entrypoint, Export::HttpP2 | Export::HttpP3 | Export::HttpSpin1))
    }

    /// Returns the command that calls `export`, or else the program's default entry point.
    pub fn command(&self, export: Option<&str>) -> Result<Arc<CommandPre>, LoadError> {
        let reject = |name: &str, reason| {
            Err(LoadError::NamedExport { name: name.to_owned(), reason, exports: self.exports.clone() })
        };

        match (&self.kind, export) {
            (ProgramKind::Module(pre), _) => {
                let name = export.or_else(|| default_function(&self.exports));
                let name = name.ok_or_else(|| LoadError::NoEntrypoint(self.exports.clone()))?;
                let Some(ExternType::Func(function)) = pre.module().get_export(name) else {
                    return reject(name, "no such function");
                };
                if function.params().len() > 0 || function.results().len() > 0 {
                    return reject(name, "it must have no parameters and no results");
                }
                Ok(Arc::new(CommandPre::P1(pre.clone(), name.to_owned())))
            }
            // `wasi:cli/run` is the `_start` of a module that became a component.
            (ProgramKind::Command(command, _), None | Some(START)) => Ok(command.clone()),
            (ProgramKind::Handler(_), None) => Err(LoadError::NotACommand),
            (_, Some(name)) => {
                reject(name, "only the functions of a core module can be named, and this is a component")
            }
        }
    }
}

/// A cache of the programs that are in use.
pub(crate) struct Loader {
    engine: Engine,
    linker: Box<dyn Link>,
    cache: Mutex<HashMap<Program, Weak<LinkedProgram>>>,
    handler_code: CodeCache<HandlerPre>,
    /// Its reference count tracks the loaded commands.
    commands: Arc<()>,
}

impl Loader {
    pub fn new(engine: &Engine, new_linker: NewLinker) -> wasmtime::Result<Self> {
        let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Ok(Self {
            engine: engine.clone(),
            linker: new_linker(engine)?,
            cache: Mutex::default(),
            handler_code: CodeCache::new(HANDLERS_LOADED_MAX.min(open_files / OPEN_FILES_DIVISOR) as usize),
            commands: Arc::default(),
        })
    }

    /// Returns an upper bound of the number of programs whose code is mapped.
    pub fn loaded(&self) -> usize {
        self.handler_code.loaded() + Arc::strong_count(&self.commands) - 1
    }

    /// Returns whether [`Self::load`] would return at once.
    pub fn is_cached(&self, program: &Program) -> bool {
        self.cache.try_lock().is_some_and(|cache| cache.get(program).is_some_and(|linked| linked.strong_count() > 0))
    }

    /// Returns the linked component for a request, loading it again if it was idle.
    pub fn handler_pre(&self, code: &HandlerCode) -> Result<Arc<HandlerPre>, LoadError> {
        self.handler_code.get(&code.slot, || {
            self.link_handler(&ComponentCode::map(&self.engine, &code.path)?, code.entrypoint).map_err(LoadError::Link)
        })
    }

    /// Returns the command that a task runs. A component with handlers can export one beside them.
    pub fn task_pre(&self, program: &LinkedProgram, export: Option<&str>) -> Result<Arc<CommandPre>, LoadError> {
        let (Some(code), None) = (program.handler(), export) else { return program.command(export) };
        let instance = self.handler_pre(code)?.instance.clone();

        let command = if code.exports("wasi:cli/run@0.3.0") {
            p3::bindings::CommandPre::new(instance).map(CommandPre::P3)
        } else if code.exports("wasi:cli/run@0.2.0") {
            p2::bindings::CommandPre::new(instance).map(CommandPre::P2)
        } else {
            return Err(LoadError::NoTaskExport);
        };
        command.map(Arc::new).map_err(LoadError::Link)
    }

    /// Unloads handler components as they become idle.
    pub async fn unload_idle(&self) -> Infallible {
        self.handler_code.run().await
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
        let module = map_module(&self.engine, path)?;
        let memories = Memories::from(module.resources_required());
        let functions = module.exports().filter(|export| export.ty().func().is_some());

        Ok(LinkedProgram {
            kind: ProgramKind::Module(self.linker.link_module(&module).map_err(LoadError::Link)?),
            imports: module.imports().map(|import| format!("{}::{}", import.module(), import.name())).collect(),
            exports: functions.map(|export| export.name().to_owned()).collect(),
            initial_memory_bytes: initial_memory_bytes(memories),
            slots: memories.count.max(1),
            resident_code: ResidentCode::default(),
            _counted: Some(self.commands.clone()),
        })
    }

    fn load_component(&self, path: &Path) -> Result<LinkedProgram, LoadError> {
        let code = ComponentCode::map(&self.engine, path)?;
        let component_type = code.component.component_type();
        let exports: Vec<_> = component_type.exports(&self.engine).map(|(name, _)| name.to_owned()).collect();
        let entrypoint = select_export(&exports)?;
        let kind = self.link_component(&code, entrypoint, exports.clone(), path).map_err(LoadError::Link)?;
        let imports = component_type
            .imports(&self.engine)
            .filter(|(_, import)| !matches!(import.ty, ComponentItem::Type(_) | ComponentItem::Module(_)));

        Ok(LinkedProgram {
            _counted: matches!(kind, ProgramKind::Command(..)).then(|| self.commands.clone()),
            kind,
            imports: imports
                .map(|(name, import)| named_imports::interface(name, import.implements).to_owned())
                .collect(),
            exports,
            initial_memory_bytes: initial_memory_bytes(code.memories),
            slots: code.memories.count.max(1),
            resident_code: ResidentCode::default(),
        })
    }

    fn link_component(
        &self,
        code: &ComponentCode,
        entrypoint: Export,
        exports: Vec<String>,
        path: &Path,
    ) -> wasmtime::Result<ProgramKind> {
        let link = || self.linker.link_component(&code.component, &code.modules);
        let command = match entrypoint {
            Export::HttpP2 | Export::HttpP3 | Export::HttpSpin1 | Export::Handler => {
                let slot = self.handler_code.insert(self.link_handler(code, entrypoint)?);
                let handler = HandlerCode { entrypoint, exports, path: path.to_owned(), slot };
                return Ok(ProgramKind::Handler(Arc::new(handler)));
            }
            Export::RunP3 => CommandPre::P3(p3::bindings::CommandPre::new(link()?)?),
            // `_start` is not a valid name in a component.
            Export::RunP2 | Export::Start => CommandPre::P2(p2::bindings::CommandPre::new(link()?)?),
        };
        Ok(ProgramKind::Command(Arc::new(command), code.clone()))
    }

    fn link_handler(&self, code: &ComponentCode, entrypoint: Export) -> wasmtime::Result<HandlerPre> {
        let instance = self.linker.link_component(&code.component, &code.modules)?;
        let http = match entrypoint {
            Export::HttpP2 => Some(HttpIndices::P2(ProxyIndices::new(&instance)?)),
            Export::HttpP3 => Some(HttpIndices::P3(ServiceIndices::new(&instance)?)),
            _ => None,
        };
        Ok(HandlerPre { instance, http, code: code.clone() })
    }
}

fn initial_memory_bytes(memories: Memories) -> u64 {
    memories.initial_pages.max(1).saturating_mul(WASM_PAGE_BYTES)
}
