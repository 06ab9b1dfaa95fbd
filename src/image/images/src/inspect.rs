//! Reads the imports and exports of a Wasm binary without compiling it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use wasmparser::{ComponentTypeRef, ExternalKind, Parser, Payload, TypeBounds};

use crate::{
    entry_point::{START, default_function},
    layout::{Format, detect_format},
};

const HTTP_EXPORTS: [&str; 3] = ["wasi:http/incoming-handler", "wasi:http/handler", wasm_binary::INBOUND_HTTP];
const EVENT_EXPORTS: [&str; 5] = [
    "handle-cron-event",
    "handle-message",
    "fermyon:spin/inbound-redis",
    "spin:redis/inbound-redis",
    "wasmcloud:messaging/handler",
];

/// The imports and exports of a Wasm binary, in the binary's order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interface {
    /// Whether it is a module or a component.
    pub format: Format,
    /// A component's top-level import names, or `module::name` for a module.
    pub imports: Vec<String>,
    /// A component's top-level export names, or the functions that a module exports.
    pub exports: Vec<String>,
}

/// The way in which a binary runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It handles HTTP requests.
    Http,
    /// It handles messages or timer events.
    Events,
    /// It runs to completion.
    Command,
}

/// The input is not a well-formed Wasm binary.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The first eight bytes are not those of a module or component.
    #[error("missing WebAssembly header")]
    Header,
    /// A section does not parse.
    #[error("malformed WebAssembly: {0}")]
    Malformed(#[from] wasmparser::BinaryReaderError),
}

impl Interface {
    /// Returns `None` for a library. A binary that exports both an HTTP handler and a command is [`Kind::Http`].
    pub fn kind(&self) -> Option<Kind> {
        let exports_any = |names: &[&str]| {
            self.exports.iter().any(|export| names.contains(&export.split('@').next().unwrap_or_default()))
        };
        if exports_any(&HTTP_EXPORTS) {
            Some(Kind::Http)
        } else if exports_any(&EVENT_EXPORTS) {
            Some(Kind::Events)
        } else {
            (exports_any(&["wasi:cli/run"]) || default_function(&self.exports).is_some()).then_some(Kind::Command)
        }
    }
}

/// Lists the imports and exports of `binary`. Function bodies are not validated. A core module that implements a
/// handler is described as the component that it runs as.
///
/// # Errors
/// Fails if `binary` is not a well-formed module or component.
pub fn inspect(binary: &[u8]) -> Result<Interface, InspectError> {
    let interface = read_sections(binary)?;
    Ok(componentized(&interface).unwrap_or(interface))
}

/// Returns the interface of the component that a module becomes, without the imports of the WASI adapter.
fn componentized(module: &Interface) -> Option<Interface> {
    let mut exports: BTreeSet<_> =
        module.exports.iter().filter_map(|name| wasm_binary::component_export(name)).collect();
    if default_function(&module.exports) == Some(START)
        && exports.is_empty()
        && module.imports.iter().any(|name| wasm_binary::is_spin_import(name))
    {
        exports.insert("wasi:cli/run@0.2.0");
    }
    if module.format != Format::Module || exports.is_empty() {
        return None;
    }

    let imports = module.imports.iter().filter_map(|name| wasm_binary::component_import(name.split_once("::")?.0));
    let owned = |names: BTreeSet<&str>| names.into_iter().map(str::to_owned).collect();
    Some(Interface { format: Format::Component, imports: owned(imports.collect()), exports: owned(exports) })
}

/// Returns the interface as the binary declares it.
fn read_sections(binary: &[u8]) -> Result<Interface, InspectError> {
    let format = detect_format(binary).ok_or(InspectError::Header)?;
    let mut imports = Vec::new();
    let mut exports = Vec::new();
    let mut depth = 0_usize;
    for payload in Parser::new(0).parse_all(binary) {
        match payload? {
            Payload::Version { .. } => depth += 1,
            Payload::End(_) => depth = depth.saturating_sub(1),
            _ if depth > 1 => {}
            Payload::ImportSection(section) => {
                for import in section.into_imports() {
                    let import = import?;
                    imports.push(format!("{}::{}", import.module, import.name));
                }
            }
            Payload::ExportSection(section) => {
                for export in section {
                    let export = export?;
                    if export.kind == ExternalKind::Func {
                        exports.push(export.name.to_owned());
                    }
                }
            }
            Payload::ComponentImportSection(section) => {
                for import in section {
                    let import = import?;
                    // A type alias needs nothing from the host.
                    if !matches!(import.ty, ComponentTypeRef::Type(TypeBounds::Eq(_))) {
                        let interface = wasm_binary::named_imports::interface(import.name.name, import.name.implements);
                        imports.push(interface.to_owned());
                    }
                }
            }
            Payload::ComponentExportSection(section) => {
                for export in section {
                    exports.push(export?.name.name.to_owned());
                }
            }
            _ => {}
        }
    }

    Ok(Interface { format, imports, exports })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(text: &str) -> Interface {
        inspect(&wat::parse_str(text).expect("valid text")).expect("a valid binary")
    }

    #[test]
    fn module_imports_are_qualified() {
        let module = interface(r#"(module (import "env" "f" (func)) (func (export "_start")))"#);
        assert_eq!((module.format, module.kind()), (Format::Module, Some(Kind::Command)));
        assert_eq!(module.imports, ["env::f"]);
        assert_eq!(interface("(module)").kind(), None);
    }

    #[test]
    fn reactor_is_a_command_unless_it_is_a_library() {
        for (other, kind) in [
            (r#"(memory (export "memory") 1) (global (export "base") i32 (i32.const 0))"#, Some(Kind::Command)),
            (r#"(func (export "dummy"))"#, Some(Kind::Command)),
            (r#"(func (export "migrate"))"#, None),
        ] {
            assert_eq!(
                interface(&format!(r#"(module (func (export "_initialize")) {other})"#)).kind(),
                kind,
                "{other}"
            );
        }
    }

    #[test]
    fn command_module_on_the_spin_sdk_is_described_as_a_component() {
        let module =
            interface(r#"(module (import "fermyon:spin/variables@2.0.0" "get" (func)) (func (export "_start")))"#);
        assert_eq!((module.format, module.kind()), (Format::Component, Some(Kind::Command)));
        assert_eq!(module.imports, ["fermyon:spin/variables@2.0.0"]);
    }

    #[test]
    fn component_lists_only_top_level_names() {
        let component = interface(
            r#"(component
                (core module (import "env" "f" (func)) (func (export "_start")))
                (component (import "nested" (func)))
                (import "a:b/c@1.0.0" (instance $c))
                (export "wasi:http/handler@0.3.0" (instance $c)))"#,
        );
        assert_eq!(component.imports, ["a:b/c@1.0.0"]);
        assert_eq!(component.exports, ["wasi:http/handler@0.3.0"]);
        assert_eq!(component.kind(), Some(Kind::Http));
    }

    #[test]
    fn malformed_binary_is_an_error() {
        assert!(matches!(inspect(b"#!/bin/sh"), Err(InspectError::Header)));
        assert!(matches!(inspect(b"\0asm\x01\0\0\0\x02\x7f"), Err(InspectError::Malformed(_))));
    }
}
