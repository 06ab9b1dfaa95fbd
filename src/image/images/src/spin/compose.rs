//! Composes a component with its `dependencies` and its middleware into one binary.
//!
//! All parts of the result share one instance's host state. A dependency is confined by renaming the imports for which it has no
//! permission; see [`Dependency::restrict_import`].

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
};

use component_base::errors::causes;
use spin_app::{Component, Dependency, Source};
use wac_graph::{
    CompositionGraph, EncodeOptions, NodeId,
    types::{Package, are_semver_compatible},
};
use wasm_binary::{
    binary::{Extern, rename_externs},
    named_imports,
};

use super::{ContentError, SpinError};
use crate::{files::PROGRAM_BYTES_MAX, layout::detect_format};

/// The interface through which middleware receives a request and passes it on.
const HANDLER: &str = "wasi:http/handler@0.3.0";

/// The reason why dependencies do not fit a component.
#[derive(Debug, thiserror::Error)]
pub enum ComposeError {
    #[error("the component has no matching import")]
    NoImport,
    #[error("it does not export {0}")]
    NoExport(String),
    #[error("middleware must import and export {HANDLER}")]
    NotMiddleware,
    #[error("middleware needs a component that exports {HANDLER}")]
    NoHandler,
    #[error("the component and its dependencies exceed {PROGRAM_BYTES_MAX} bytes")]
    TooLarge,
    #[error("failed to compose: {0}")]
    Invalid(String),
    #[cfg(target_os = "linux")]
    #[error(transparent)]
    Child(crate::compile::CompileError),
}

/// An instance in the composition.
struct Part {
    node: NodeId,
    imports: Vec<String>,
    exports: Vec<String>,
}

#[derive(Default)]
struct Composition {
    graph: CompositionGraph,
    bytes: u64,
}

/// Returns the component's binary with its dependencies, each of which `read` provides.
pub fn compose(
    component: &Component,
    read: impl Fn(&Source) -> Result<Vec<u8>, ContentError>,
) -> Result<Vec<u8>, SpinError> {
    compose_sources(&component.source, &component.dependencies, read).map_err(SpinError::content(component))
}

pub(super) fn compose_sources(
    source: &Source,
    dependencies: &BTreeMap<String, Dependency>,
    read: impl Fn(&Source) -> Result<Vec<u8>, ContentError>,
) -> Result<Vec<u8>, ContentError> {
    let read = |source: &Source| {
        Some(read(source)?).filter(|binary| detect_format(binary).is_some()).ok_or(ContentError::SourceNotWasm)
    };
    if dependencies.is_empty() {
        return read(source);
    }

    // wac panics on valid components that use features which it lacks.
    catch_unwind(AssertUnwindSafe(|| compose_all(source, dependencies, read)))
        .unwrap_or_else(|_| Err(ComposeError::Invalid("a component uses an unsupported feature".to_owned()).into()))
}

fn compose_all(
    source: &Source,
    dependencies: &BTreeMap<String, Dependency>,
    read: impl Fn(&Source) -> Result<Vec<u8>, ContentError>,
) -> Result<Vec<u8>, ContentError> {
    let mut composition = Composition::default();
    let root = composition.add(&read(source)?, None)?;

    // Entries with the same source and permissions share an instance, since its interfaces may share resource types.
    let mut parts: Vec<(&Dependency, Part)> = Vec::new();
    for (name, dependency) in dependencies.iter().filter(|(_, it)| it.middleware_stage.is_none()) {
        let mut plug = || -> Result<(), ContentError> {
            let is_same =
                |other: &Dependency| other.source == dependency.source && other.inherits == dependency.inherits;
            let index = parts.iter().position(|(other, _)| is_same(other)).unwrap_or(parts.len());
            if index == parts.len() {
                parts.push((dependency, composition.add(&read(&dependency.source)?, Some(dependency))?));
            }
            Ok(composition.plug(&root, name, &parts[index].1, dependency.export.as_deref())?)
        };
        plug().map_err(ContentError::dependency(name))?;
    }

    // Each stage wraps the handler of the stages after it.
    let mut pipeline: Vec<_> = dependencies.iter().filter(|(_, it)| it.middleware_stage.is_some()).collect();
    pipeline.sort_by_key(|(_, middleware)| Reverse(middleware.middleware_stage));
    let mut outermost = None;
    for (name, middleware) in pipeline {
        let mut wrap = || -> Result<Part, ContentError> {
            let stage = composition.add(&read(&middleware.source)?, Some(middleware))?;
            composition.wrap(outermost.as_ref().unwrap_or(&root), &stage)?;
            Ok(stage)
        };
        outermost = Some(wrap().map_err(ContentError::dependency(name))?);
    }
    Ok(composition.encode(&root, outermost.as_ref())?)
}

impl Composition {
    fn add(&mut self, binary: &[u8], dependency: Option<&Dependency>) -> Result<Part, ComposeError> {
        self.bytes += binary.len() as u64;
        if self.bytes > PROGRAM_BYTES_MAX {
            return Err(ComposeError::TooLarge);
        }

        let binary = wasm_binary::componentize(binary).map_err(invalid)?;
        let restrict_named = |interface: &str| dependency?.restrict_import(interface);
        let binary = named_imports::rename(&binary, restrict_named).map_err(invalid)?.map_or(binary, Cow::Owned);
        let restrict = |side, name: &str| dependency.filter(|_| side == Extern::Import)?.restrict_import(name);
        let binary = rename_externs(&binary, restrict).map_err(invalid)?.unwrap_or_else(|| binary.into_owned());

        let name = format!("app:part{}", self.graph.packages().count());
        let package = Package::from_bytes(&name, None, binary, self.graph.types_mut())
            .map_err(|error| ComposeError::Invalid(format!("{error:#}")))?;
        let world = &self.graph.types()[package.ty()];
        let imports = world.imports.keys().cloned().collect();
        let exports = world.exports.keys().cloned().collect();

        let package = self.graph.register_package(package).map_err(invalid)?;
        Ok(Part { node: self.graph.instantiate(package), imports, exports })
    }

    fn plug(
        &mut self,
        root: &Part,
        pattern: &str,
        dependency: &Part,
        export: Option<&str>,
    ) -> Result<(), ComposeError> {
        let mut imports = root.imports.iter().filter(|import| matches(pattern, import)).peekable();
        imports.peek().ok_or(ComposeError::NoImport)?;

        for import in imports {
            let wanted = export.unwrap_or(import);
            let export = dependency.exports.iter().find(|name| *name == wanted || are_semver_compatible(name, wanted));
            let export = export.ok_or_else(|| ComposeError::NoExport(wanted.to_owned()))?;
            let argument = self.graph.alias_instance_export(dependency.node, export).map_err(invalid)?;
            self.graph.set_instantiation_argument(root.node, import, argument).map_err(invalid)?;
        }
        Ok(())
    }

    /// Makes `middleware` pass its requests to `inner`.
    fn wrap(&mut self, inner: &Part, middleware: &Part) -> Result<(), ComposeError> {
        let handler = |names: &[String]| names.iter().find(|name| matches(HANDLER, name)).cloned();
        let import =
            handler(&middleware.exports).and(handler(&middleware.imports)).ok_or(ComposeError::NotMiddleware)?;
        let export = handler(&inner.exports).ok_or(ComposeError::NoHandler)?;

        let argument = self.graph.alias_instance_export(inner.node, &export).map_err(invalid)?;
        self.graph.set_instantiation_argument(middleware.node, &import, argument).map_err(invalid)
    }

    /// Exports what `root` does, with the handler of its outermost `middleware` in place of its own.
    fn encode(mut self, root: &Part, middleware: Option<&Part>) -> Result<Vec<u8>, ComposeError> {
        let own = root.exports.iter().filter(|name| middleware.is_none() || !matches(HANDLER, name));
        let mut exports: Vec<_> = own.map(|name| (root.node, name)).collect();
        if let Some(Part { node, exports: names, .. }) = middleware {
            exports.extend(names.iter().filter(|name| matches(HANDLER, name)).map(|name| (*node, name)));
        }

        for (node, name) in exports {
            let export = self.graph.alias_instance_export(node, name).map_err(invalid)?;
            self.graph.export(export, name).map_err(invalid)?;
        }
        self.graph.encode(EncodeOptions::default()).map_err(invalid)
    }
}

/// Returns whether a key of `dependencies`, `NAMESPACE:PACKAGE[/INTERFACE][@VERSION]` or a plain name, covers `import`.
fn matches(pattern: &str, import: &str) -> bool {
    let (pattern, version) = pattern.split_once('@').map_or((pattern, None), |(name, version)| (name, Some(version)));
    let name = import.split('@').next().unwrap_or(import);

    let is_named = name.strip_prefix(pattern).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    is_named && version.is_none_or(|version| are_semver_compatible(&format!("{name}@{version}"), import))
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> ComposeError {
    ComposeError::Invalid(causes(&error).map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn key_selects_by_package_interface_and_version() {
        for pattern in ["a:b", "a:b@1.2.0", "a:b/c", "a:b/c@1.2.3"] {
            assert!(matches(pattern, "a:b/c@1.2.3"), "{pattern}");
        }
        for pattern in ["a", "a:b@2.0.0", "a:b/cd", "a:b/"] {
            assert!(!matches(pattern, "a:b/c@1.2.3"), "{pattern}");
        }
    }
}
