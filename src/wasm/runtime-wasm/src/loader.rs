//! Maps and links each program once, for all containers that run it.

use std::{
    collections::HashMap,
    convert::Infallible,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use images::Program;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use wasmtime::{
    Engine, InstancePre, Module, ResourcesRequired,
    component::{self, Component, types::ComponentItem},
};
use wasmtime_wasi::{p2, p3};
use wasmtime_wasi_http::handler::ProxyPre;

use crate::{
    code_cache::{CodeCache, Slot},
    error::LoadError,
    instance::{InstanceState, ModuleState},
    interfaces::{Export, has_export, select_export},
    linker::Linkers,
    resident_code::ResidentCode,
};

const WASM_PAGE_BYTES: u64 = 64 << 10;
/// The maximum number of loaded handler components.
const HANDLERS_LOADED_MAX: u64 = 1024;
/// Each loaded component holds a descriptor. They may take this fraction of the limit on open files.
const OPEN_FILES_DIVISOR: u64 = 16;

/// A program that is ready to be instantiated.
pub(crate) struct LinkedProgram {
    kind: ProgramKind,
    /// A component's imported interfaces and functions, or a module's imports as `module::name`.
    pub imports: Vec<String>,
    /// The size of the largest linear memory at instantiation.
    pub initial_memory_bytes: u64,
    /// The slots of the pool that an instance takes: one for each linear memory, of which a composed component has several.
    pub slots: u32,
    resident_code: ResidentCode,
    /// A clone of [`Loader::commands`].
    _counted: Option<Arc<()>>,
}

enum ProgramKind {
    Command(Arc<CommandPre>),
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
    /// The same code with its `wasi:http` handler resolved, which saves each request the lookup.
    pub http: Option<ProxyPre<InstanceState>>,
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

    /// Returns the resident bytes of the program's code, divided among the containers that hold it.
    pub fn code_share(self: &Arc<Self>) -> u64 {
        let of_component = |component: &Component| self.resident_code.bytes(component.image_range());
        let bytes = match &self.kind {
            ProgramKind::Command(command) => match &**command {
                CommandPre::P1(pre) => self.resident_code.bytes(pre.module().image_range()),
                CommandPre::P2(pre) => of_component(pre.instance_pre().component()),
                CommandPre::P3(pre) => of_component(pre.instance_pre().component()),
            },
            ProgramKind::Handler(code) => code.slot.peek().map_or(0, |pre| of_component(pre.instance.component())),
        };
        bytes.div_ceil(Arc::strong_count(self) as u64)
    }

    /// Returns `None` for a command.
    pub fn handler(&self) -> Option<&Arc<HandlerCode>> {
        match &self.kind {
            ProgramKind::Command(_) => None,
            ProgramKind::Handler(code) => Some(code),
        }
    }

    pub fn http_handler(&self) -> Option<&Arc<HandlerCode>> {
        self.handler().filter(|code| matches!(code.entrypoint, Export::HttpP2 | Export::HttpP3 | Export::HttpSpin1))
    }

    pub fn command(&self) -> Result<Arc<CommandPre>, LoadError> {
        match &self.kind {
            ProgramKind::Command(command) => Ok(command.clone()),
            ProgramKind::Handler(_) => Err(LoadError::NotACommand),
        }
    }
}

/// A cache of the programs that are in use.
pub(crate) struct Loader {
    engine: Engine,
    linkers: Linkers,
    cache: Mutex<HashMap<Program, Weak<LinkedProgram>>>,
    handler_code: CodeCache<HandlerPre>,
    /// Its reference count tracks the loaded commands.
    commands: Arc<()>,
}

impl Loader {
    pub fn new(engine: &Engine) -> wasmtime::Result<Self> {
        let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Ok(Self {
            engine: engine.clone(),
            linkers: Linkers::new(engine)?,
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
            self.link_handler(&self.map_component(&code.path)?, code.entrypoint).map_err(LoadError::Link)
        })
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
        // SAFETY: only the image store creates a `Program`. The file is its compiler's output, in its own directory, and
        // is never modified.
        let module = unsafe {
            match read_if_noexec(path) {
                Some(code) => Module::deserialize(&self.engine, code),
                None => Module::deserialize_file(&self.engine, path),
            }
        };
        let module = module.map_err(|cause| LoadError::Code { path: path.to_owned(), cause })?;

        let exports: Vec<_> = module.exports().map(|export| export.name().to_owned()).collect();
        select_export(&exports)?;
        let command = CommandPre::P1(self.linkers.link_module(&module).map_err(LoadError::Link)?);

        Ok(LinkedProgram {
            kind: ProgramKind::Command(Arc::new(command)),
            imports: module.imports().map(|import| format!("{}::{}", import.module(), import.name())).collect(),
            initial_memory_bytes: initial_memory_bytes(Some(module.resources_required())),
            slots: slots(Some(module.resources_required())),
            resident_code: ResidentCode::default(),
            _counted: Some(self.commands.clone()),
        })
    }

    fn map_component(&self, path: &Path) -> Result<Component, LoadError> {
        // SAFETY: see `load_module`.
        let component = unsafe {
            match read_if_noexec(path) {
                Some(code) => Component::deserialize(&self.engine, code),
                None => Component::deserialize_file(&self.engine, path),
            }
        };
        component.map_err(|cause| LoadError::Code { path: path.to_owned(), cause })
    }

    fn load_component(&self, path: &Path) -> Result<LinkedProgram, LoadError> {
        let component = self.map_component(path)?;
        let component_type = component.component_type();
        let exports: Vec<_> = component_type.exports(&self.engine).map(|(name, _)| name.to_owned()).collect();
        let entrypoint = select_export(&exports)?;
        let kind = self.link_component(&component, entrypoint, exports, path).map_err(LoadError::Link)?;
        let imports =
            component_type.imports(&self.engine).filter(|(_, import)| !matches!(import.ty, ComponentItem::Type(_)));

        Ok(LinkedProgram {
            _counted: matches!(kind, ProgramKind::Command(_)).then(|| self.commands.clone()),
            kind,
            imports: imports.map(|(name, _)| name.to_owned()).collect(),
            initial_memory_bytes: initial_memory_bytes(component.resources_required()),
            slots: slots(component.resources_required()),
            resident_code: ResidentCode::default(),
        })
    }

    fn link_component(
        &self,
        component: &Component,
        entrypoint: Export,
        exports: Vec<String>,
        path: &Path,
    ) -> wasmtime::Result<ProgramKind> {
        let link = || self.linkers.link_component(component);
        let command = match entrypoint {
            Export::HttpP2 | Export::HttpP3 | Export::HttpSpin1 | Export::Handler => {
                let slot = self.handler_code.insert(self.link_handler(component, entrypoint)?);
                let code = HandlerCode { entrypoint, exports, path: path.to_owned(), slot };
                return Ok(ProgramKind::Handler(Arc::new(code)));
            }
            Export::RunP3 => CommandPre::P3(p3::bindings::CommandPre::new(link()?)?),
            // `_start` is not a valid name in a component.
            Export::RunP2 | Export::Start => CommandPre::P2(p2::bindings::CommandPre::new(link()?)?),
        };
        Ok(ProgramKind::Command(Arc::new(command)))
    }

    fn link_handler(&self, component: &Component, entrypoint: Export) -> wasmtime::Result<HandlerPre> {
        use wasmtime_wasi_http::{p2::bindings::ProxyPre as ProxyPreP2, p3::bindings::ServicePre};

        let instance = self.linkers.link_component(component)?;
        let http = match entrypoint {
            Export::HttpP2 => Some(ProxyPre::P2(ProxyPreP2::new(instance.clone())?)),
            Export::HttpP3 => Some(ProxyPre::P3(ServicePre::new(instance.clone())?)),
            _ => None,
        };
        Ok(HandlerPre { instance, http })
    }
}

fn slots(required: Option<ResourcesRequired>) -> u32 {
    required.map_or(1, |required| required.num_memories.max(1))
}

fn initial_memory_bytes(required: Option<ResourcesRequired>) -> u64 {
    let pages = required.and_then(|required| required.max_initial_memory_size).unwrap_or(0);
    pages.max(1).saturating_mul(WASM_PAGE_BYTES)
}

/// Reads compiled code that cannot be mapped as executable, because its file system is mounted `noexec`. A read error is
/// left to the attempt to map the file, which reports it.
fn read_if_noexec(path: &Path) -> Option<Vec<u8>> {
    fs_utils::filesystem::is_noexec(path).then(|| std::fs::read(path).ok()).flatten()
}
