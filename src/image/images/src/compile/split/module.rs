//! Core modules: their types as a component imports them, and the separation of code from a memory snapshot.

use std::ops::Range;

use oci::Digest;
use wasm_encoder::{
    EntityType, ExportKind, ExportSection, ImportSection, MemorySection, Module, ModuleType, RawSection, SectionId,
    reencode::{Reencode, RoundtripReencoder},
};
use wasmparser::{ExternalKind, MemoryType, Parser, Payload};

/// The module name under which code imports its memory.
pub(super) const SNAPSHOT_IMPORT: &str = "coracle:snapshot";
const MEMORY: &str = "memory";
/// A linker writes two or three data segments, and a snapshot has thousands. Other modules change their code with every build, so
/// sharing it would gain nothing.
const SNAPSHOT_SEGMENTS_MIN: u32 = 16;

/// A core module of a component.
pub(super) struct CoreModule<'a> {
    pub bytes: &'a [u8],
    pub code_bytes: usize,
    /// The memories that it defines.
    pub memories: Vec<MemoryType>,
    data_segments: u32,
}

/// Returns the bytes at a range that the parser has reported.
pub(super) fn slice<'a>(bytes: &'a [u8], range: &Range<u64>) -> Option<&'a [u8]> {
    bytes.get(usize::try_from(range.start).ok()?..usize::try_from(range.end).ok()?)
}

impl<'a> CoreModule<'a> {
    pub fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut module = Self { bytes, code_bytes: 0, memories: Vec::new(), data_segments: 0 };
        for payload in Parser::new(0).parse_all(bytes) {
            match payload.ok()? {
                Payload::CodeSectionStart { size, .. } => module.code_bytes = size as usize,
                Payload::MemorySection(memories) => {
                    module.memories = memories.into_iter().collect::<Result<_, _>>().ok()?
                }
                Payload::DataSection(segments) => module.data_segments = segments.count(),
                _ => {}
            }
        }
        Some(module)
    }

    /// Splits a pre-initialized module into its code, which imports a memory of any size, and a module with that memory and its data.
    ///
    /// If the code uses a data segment, or a segment's offset uses a global, one of the two is invalid.
    pub fn split_snapshot(&self) -> Option<(SharedModule, Vec<u8>)> {
        let [memory] = self.memories[..] else { return None };
        if self.data_segments < SNAPSHOT_SEGMENTS_MIN {
            return None;
        }
        let memory = RoundtripReencoder.memory_type(memory).ok()?;

        let mut data = Module::new();
        data.section(MemorySection::new().memory(memory));
        data.section(ExportSection::new().export(MEMORY, ExportKind::Memory, 0));

        let mut code = Module::new();
        let mut imports = Some(ImportSection::new());
        for payload in Parser::new(0).parse_all(self.bytes) {
            let payload = payload.ok()?;
            let Some((id, range)) = payload.as_section() else { continue };
            let raw = RawSection { id, data: slice(self.bytes, &range)? };

            // As the last import, the memory keeps its index.
            if id > SectionId::Import.into()
                && let Some(mut imports) = imports.take()
            {
                code.section(imports.import(
                    SNAPSHOT_IMPORT,
                    MEMORY,
                    wasm_encoder::MemoryType { minimum: 0, ..memory },
                ));
            }
            match payload {
                Payload::ImportSection(section) => {
                    for import in section.into_imports() {
                        let import = import.ok()?;
                        let ty = RoundtripReencoder.entity_type(import.ty).ok()?;
                        // The data segments refer to memory 0.
                        if matches!(ty, EntityType::Memory(_)) {
                            return None;
                        }
                        imports.as_mut()?.import(import.module, import.name, ty);
                    }
                }
                Payload::MemorySection(_) | Payload::DataCountSection { .. } => {}
                Payload::DataSection(_) => {
                    data.section(&raw);
                }
                _ => {
                    code.section(&raw);
                }
            }
        }
        Some((SharedModule::new(code.finish())?, data.finish()))
    }
}

/// A module without a memory of its own, which a component can import.
pub(super) struct SharedModule {
    pub bytes: Vec<u8>,
    pub digest: Digest,
    pub ty: ModuleType,
}

impl SharedModule {
    /// Returns `None` if the module is invalid or has GC types.
    pub fn new(bytes: Vec<u8>) -> Option<Self> {
        Some(Self { digest: Digest::of(&bytes), ty: module_type(&bytes)?, bytes })
    }
}

/// The types of a module's items, in each index space.
#[derive(Default)]
struct IndexSpaces {
    functions: Vec<EntityType>,
    tables: Vec<EntityType>,
    memories: Vec<EntityType>,
    globals: Vec<EntityType>,
    tags: Vec<EntityType>,
}

impl IndexSpaces {
    fn push(&mut self, ty: EntityType) {
        match ty {
            EntityType::Function(_) | EntityType::FunctionExact(_) => self.functions.push(ty),
            EntityType::Table(_) => self.tables.push(ty),
            EntityType::Memory(_) => self.memories.push(ty),
            EntityType::Global(_) => self.globals.push(ty),
            EntityType::Tag(_) => self.tags.push(ty),
        }
    }

    fn get(&self, kind: ExternalKind, index: u32) -> Option<EntityType> {
        let space = match kind {
            ExternalKind::Func | ExternalKind::FuncExact => &self.functions,
            ExternalKind::Table => &self.tables,
            ExternalKind::Memory => &self.memories,
            ExternalKind::Global => &self.globals,
            ExternalKind::Tag => &self.tags,
        };
        space.get(index as usize).copied()
    }
}

/// Describes all imports and exports of a module that defines no memory. It declares all function types, so their indices stay valid.
fn module_type(module: &[u8]) -> Option<ModuleType> {
    let mut ty = ModuleType::new();
    let mut items = IndexSpaces::default();
    let convert = &mut RoundtripReencoder;

    for payload in Parser::new(0).parse_all(module) {
        match payload.ok()? {
            Payload::TypeSection(types) => {
                for function in types.into_iter_err_on_gc_types() {
                    ty.ty().func_type(&convert.func_type(function.ok()?).ok()?);
                }
            }
            Payload::ImportSection(imports) => {
                for import in imports.into_imports() {
                    let import = import.ok()?;
                    let item = convert.entity_type(import.ty).ok()?;
                    ty.import(import.module, import.name, item);
                    items.push(item);
                }
            }
            Payload::FunctionSection(functions) => {
                for function in functions {
                    items.push(EntityType::Function(function.ok()?));
                }
            }
            Payload::TableSection(tables) => {
                for table in tables {
                    items.push(convert.table_type(table.ok()?.ty).ok()?.into());
                }
            }
            Payload::GlobalSection(globals) => {
                for global in globals {
                    items.push(convert.global_type(global.ok()?.ty).ok()?.into());
                }
            }
            Payload::TagSection(tags) => {
                for tag in tags {
                    items.push(convert.tag_type(tag.ok()?).ok()?.into());
                }
            }
            Payload::ExportSection(exports) => {
                for export in exports {
                    let export = export.ok()?;
                    ty.export(export.name, items.get(export.kind, export.index)?);
                }
            }
            _ => {}
        }
    }
    Some(ty)
}
