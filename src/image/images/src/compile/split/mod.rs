//! Splits the large core modules off a component, so that each is compiled once for all components that contain it.
//!
//! Every JavaScript or Python app contains the same engine, and a rebuild changes only the snapshot of its memory. The engine becomes
//! an import of the component, which the runtime provides:
//!
//! ```text
//!   (component                          (component
//!                                         (core module $snapshot (memory (export "memory") 145) (data …))
//!                                         (core instance $memory (instantiate $snapshot))
//!     (core module $engine                (import "coracle-module-x<digest>" (core module $engine …))
//!       (memory 145) (data …) (func …))
//!     (core instance                      (core instance
//!       (instantiate $engine …)))           (instantiate $engine … (with "coracle:snapshot" (instance $memory)))))
//! ```
//!
//! Python's libraries import their memory already, and are split off as they are. The results are ordinary WebAssembly, which wasmtime
//! validates, and type-checks when it links them. If they are invalid, the caller compiles the component whole.

mod module;

use std::{cmp::Reverse, collections::BTreeMap, convert::Infallible};

use oci::Digest;
use wasm_encoder::{
    Component, ComponentAliasSection, ComponentImportSection, ComponentSectionId, ComponentTypeRef, CoreTypeSection,
    InstanceSection, ModuleArg, RawSection,
    reencode::{self, Reencode, ReencodeComponent},
};
use wasmparser::{
    ComponentAlias, ComponentExternalKind, ComponentInstance, ComponentOuterAliasKind,
    ComponentTypeRef as ParsedTypeRef, Instance, InstanceSectionReader, Parser, Payload,
};

use self::module::{CoreModule, SNAPSHOT_IMPORT, SharedModule, slice};
use super::code_file::Split;

/// A smaller module compiles in less than 0.3 s.
const SHARED_CODE_BYTES_MIN: usize = 128 << 10;
/// Each costs a loaded component a descriptor.
pub(super) const SHARED_MODULES_MAX: usize = 8;

/// A component and the modules that it imports.
pub(super) struct SplitComponent {
    pub component: Vec<u8>,
    /// In the order of [`Split::modules`].
    pub modules: Vec<Vec<u8>>,
    pub split: Split,
}

/// Returns the name under which a component imports a module.
pub(super) fn import_name(module: &Digest) -> String {
    format!("coracle-module-x{}", module.hex())
}

/// Returns `None` if the component has nothing to share, is invalid, or uses its modules other than by instantiating them itself.
pub(super) fn split(component: &[u8]) -> Option<SplitComponent> {
    let outline = Outline::read(component)?;
    let mut candidates = Vec::from_iter(outline.modules.iter().zip(0..));
    candidates.retain(|(module, _)| module.code_bytes >= SHARED_CODE_BYTES_MIN);
    candidates.sort_by_key(|(module, _)| Reverse(module.code_bytes));

    let mut shared = BTreeMap::new();
    let mut snapshot = None;
    for (module, index) in candidates.into_iter().take(SHARED_MODULES_MAX) {
        // Two instances must not share one memory.
        let is_instantiated_once = outline.instantiated.iter().filter(|other| **other == index).count() == 1;
        if module.memories.is_empty() {
            shared.extend(SharedModule::new(module.bytes.to_vec()).map(|module| (index, module)));
        } else if snapshot.is_none()
            && is_instantiated_once
            && let Some((code, data)) = module.split_snapshot()
        {
            shared.insert(index, code);
            snapshot = Some((index, data));
        }
    }
    if shared.is_empty() {
        return None;
    }

    let component = outline.encode(component, &shared, snapshot.as_ref())?;
    let instantiated = outline.instantiated.iter().filter_map(|index| outline.modules.get(*index as usize));
    let memories = Vec::from_iter(instantiated.flat_map(|module| &module.memories).map(|memory| memory.initial));
    let split = Split {
        modules: shared.values().map(|module| module.digest).collect(),
        memories: u32::try_from(memories.len()).ok()?,
        initial_pages: memories.into_iter().max().unwrap_or(0),
    };
    Some(SplitComponent { component, modules: shared.into_values().map(|module| module.bytes).collect(), split })
}

/// The top level of a component that is simple enough to rewrite: only core instance sections and aliases of core exports refer to
/// its core modules and instances, and it has no core types. That holds for all output of wit-component, but not for compositions.
struct Outline<'a> {
    sections: Vec<Payload<'a>>,
    modules: Vec<CoreModule<'a>>,
    /// The module of each instantiation.
    instantiated: Vec<u32>,
}

impl<'a> Outline<'a> {
    fn read(component: &'a [u8]) -> Option<Self> {
        let mut outline = Self { sections: Vec::new(), modules: Vec::new(), instantiated: Vec::new() };
        let mut depth = 0;
        for payload in Parser::new(0).parse_all(component) {
            let payload = payload.ok()?;
            if refers_to_modules(&payload)? {
                return None;
            }

            match &payload {
                Payload::Version { .. } => depth += 1,
                Payload::End(_) => depth -= 1,
                Payload::ModuleSection { .. } if depth > 1 => return None,
                _ if depth > 1 => {}
                Payload::ModuleSection { unchecked_range, .. } => {
                    outline.modules.push(CoreModule::read(slice(component, unchecked_range)?)?);
                    outline.sections.push(payload);
                }
                Payload::InstanceSection(instances) => {
                    for instance in instances.clone() {
                        if let Instance::Instantiate { module_index, .. } = instance.ok()? {
                            outline.instantiated.push(module_index);
                        }
                    }
                    outline.sections.push(payload);
                }
                _ => outline.sections.push(payload),
            }
        }
        Some(outline)
    }

    /// Replaces the `shared` modules with imports. `snapshot` is the index of one of them, and the module with its memory.
    fn encode(
        &self,
        original: &[u8],
        shared: &BTreeMap<u32, SharedModule>,
        snapshot: Option<&(u32, Vec<u8>)>,
    ) -> Option<Vec<u8>> {
        let mut component = Component::new();
        let mut indices = Indices { snapshot_of: snapshot.map(|(index, _)| *index) };
        if let Some((_, data)) = snapshot {
            component.section(&RawSection { id: ComponentSectionId::CoreModule.into(), data });
            component.section(InstanceSection::new().instantiate(0, [] as [(&str, ModuleArg); 0]));
        }

        let mut module_indices = 0..;
        let mut type_indices = 0..;
        for payload in &self.sections {
            let is_module = matches!(payload, Payload::ModuleSection { .. });
            let module = if is_module { shared.get(&module_indices.next()?) } else { None };
            match (payload, module) {
                (_, Some(module)) => {
                    let mut types = CoreTypeSection::new();
                    types.ty().module(&module.ty);
                    let ty = ComponentTypeRef::Module(type_indices.next()?);
                    component.section(&types);
                    component.section(ComponentImportSection::new().import(import_name(&module.digest).as_str(), ty));
                }
                (Payload::InstanceSection(instances), _) => {
                    component.section(&indices.instances(instances.clone())?);
                }
                (Payload::ComponentAliasSection(aliases), _) => {
                    let mut section = ComponentAliasSection::new();
                    indices.parse_component_alias_section(&mut section, aliases.clone()).ok()?;
                    component.section(&section);
                }
                _ => {
                    let (id, range) = payload.as_section()?;
                    component.section(&RawSection { id, data: slice(original, &range)? });
                }
            }
        }
        Some(component.finish())
    }
}

/// Returns whether a section defines core types, or imports, exports or passes on a core module.
fn refers_to_modules(payload: &Payload<'_>) -> Option<bool> {
    fn any<T>(items: impl IntoIterator<Item = wasmparser::Result<T>>, matches: fn(T) -> bool) -> Option<bool> {
        items.into_iter().try_fold(false, |found, item| Some(matches(item.ok()?) || found))
    }
    const MODULE: ComponentExternalKind = ComponentExternalKind::Module;

    match payload {
        Payload::CoreTypeSection(_) => Some(true),
        Payload::ComponentImportSection(imports) => {
            any(imports.clone(), |import| matches!(import.ty, ParsedTypeRef::Module(_)))
        }
        Payload::ComponentExportSection(exports) => any(exports.clone(), |export| export.kind == MODULE),
        Payload::ComponentInstanceSection(instances) => any(instances.clone(), |instance| match instance {
            ComponentInstance::Instantiate { args, .. } => args.iter().any(|argument| argument.kind == MODULE),
            ComponentInstance::FromExports(exports) => exports.iter().any(|export| export.kind == MODULE),
        }),
        Payload::ComponentAliasSection(aliases) => any(aliases.clone(), |alias| match alias {
            ComponentAlias::InstanceExport { kind, .. } => kind == MODULE,
            ComponentAlias::Outer { kind, .. } => {
                matches!(kind, ComponentOuterAliasKind::CoreModule | ComponentOuterAliasKind::CoreType)
            }
            ComponentAlias::CoreInstanceExport { .. } => false,
        }),
        _ => Some(false),
    }
}

/// Renumbers core modules and instances, since those of a snapshot come first.
struct Indices {
    /// The module whose memory the snapshot has.
    snapshot_of: Option<u32>,
}

impl Indices {
    fn shift(&self, index: u32) -> u32 {
        index.saturating_add(self.snapshot_of.is_some().into())
    }

    fn instances(&mut self, instances: InstanceSectionReader<'_>) -> Option<InstanceSection> {
        let mut section = InstanceSection::new();
        for instance in instances {
            match instance.ok()? {
                Instance::Instantiate { module_index, args } if self.snapshot_of == Some(module_index) => {
                    let mut arguments = vec![(SNAPSHOT_IMPORT, ModuleArg::Instance(0))];
                    arguments.extend(
                        args.iter().map(|argument| (argument.name, ModuleArg::Instance(self.shift(argument.index)))),
                    );
                    section.instantiate(self.shift(module_index), arguments);
                }
                other => reencode::component_utils::parse_instance(self, &mut section, other).ok()?,
            }
        }
        Some(section)
    }
}

impl Reencode for Indices {
    type Error = Infallible;
}

impl ReencodeComponent for Indices {
    fn module_index(&mut self, index: u32) -> u32 {
        self.shift(index)
    }

    fn instance_index(&mut self, index: u32) -> u32 {
        self.shift(index)
    }
}
