//! Maps the image store's machine code into memory.

use std::{ops::Range, path::Path};

use images::compile::Split;
use wasmtime::{
    Engine, Module, ResourcesRequired,
    component::{Component, types::ComponentItem},
};

use crate::error::LoadError;

/// The linear memories of one instance.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Memories {
    pub count: u32,
    /// The initial size of the largest one, in Wasm pages.
    pub initial_pages: u64,
}

impl From<ResourcesRequired> for Memories {
    fn from(required: ResourcesRequired) -> Self {
        Self { count: required.num_memories, initial_pages: required.max_initial_memory_size.unwrap_or(0) }
    }
}

/// A component, with the modules that the compiler split off it.
#[derive(Clone)]
pub(crate) struct ComponentCode {
    pub component: Component,
    /// By import name.
    pub modules: Vec<(String, Module)>,
    pub memories: Memories,
}

impl ComponentCode {
    fn whole(component: Component) -> Self {
        let memories = component.resources_required().map(Memories::from).unwrap_or_default();
        Self { component, modules: Vec::new(), memories }
    }

    pub fn map(engine: &Engine, path: &Path) -> Result<Self, LoadError> {
        let failed = |cause| LoadError::Code { path: path.to_owned(), cause };
        // SAFETY: see `map_module`.
        let component = unsafe {
            match read_if_noexec(path) {
                Some(code) => Component::deserialize(engine, code),
                None => Component::deserialize_file(engine, path),
            }
        };
        let component = component.map_err(failed)?;

        let imports_module =
            component.component_type().imports(engine).any(|(_, import)| matches!(import.ty, ComponentItem::Module(_)));
        let split = if imports_module { Split::read(path).map_err(|error| failed(error.into()))? } else { None };
        let Some(split) = split else { return Ok(Self::whole(component)) };

        let modules = split.modules(path).map(|(name, path)| Ok((name, map_module(engine, &path)?)));
        Ok(Self {
            component,
            modules: modules.collect::<Result<_, LoadError>>()?,
            memories: Memories { count: split.memories, initial_pages: split.initial_pages },
        })
    }

    /// Returns the addresses of the mapped files.
    pub fn mappings(&self) -> impl Iterator<Item = Range<*const u8>> {
        self.modules.iter().map(|(_, module)| module.image_range()).chain([self.component.image_range()])
    }
}

pub(crate) fn map_module(engine: &Engine, path: &Path) -> Result<Module, LoadError> {
    // SAFETY: only the image store creates a `Program`. The file is a compiler's output, which the store has verified in its own
    // directory, and is never modified.
    let module = unsafe {
        match read_if_noexec(path) {
            Some(code) => Module::deserialize(engine, code),
            None => Module::deserialize_file(engine, path),
        }
    };
    module.map_err(|cause| LoadError::Code { path: path.to_owned(), cause })
}

/// Reads compiled code that cannot be mapped as executable, because its file system is mounted `noexec`. A read error is
/// left to the attempt to map the file, which reports it.
fn read_if_noexec(path: &Path) -> Option<Vec<u8>> {
    fs_utils::filesystem::is_noexec(path).then(|| std::fs::read(path).ok()).flatten()
}
