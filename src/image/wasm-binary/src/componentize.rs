//! Converts core modules that are components in all but their encoding.
//!
//! Older Spin templates build for `wasm32-wasip1`. The module implements a WIT world, which a custom section describes, and
//! runs with the WASI preview 1 adapter.

use std::borrow::Cow;

use wasi_preview1_component_adapter_provider::{
    WASI_SNAPSHOT_PREVIEW1_ADAPTER_NAME as ADAPTER_NAME, WASI_SNAPSHOT_PREVIEW1_COMMAND_ADAPTER as COMMAND_ADAPTER,
    WASI_SNAPSHOT_PREVIEW1_REACTOR_ADAPTER as REACTOR_ADAPTER,
};
use wasm_encoder::SectionId;
use wasmparser::{BinaryReader, ExportSectionReader, ImportSectionReader, Parser};
use wit_component::ComponentEncoder;

use crate::{Error, binary, spin1};

/// The handlers that Spin's trigger plugins define outside an interface.
const WORLD_FUNCTIONS: [&str; 2] = ["handle-message", "handle-cron-event"];

/// Returns the component's export for a module's, unless that is a memory, an allocator or the like.
pub fn component_export(name: &str) -> Option<&str> {
    let name = spin1::current_export(name).unwrap_or(name);
    let name = name.strip_prefix("[async-lift]").unwrap_or(name);
    match name.split_once('#') {
        Some((interface, _)) => is_interface(interface).then_some(interface),
        None => WORLD_FUNCTIONS.contains(&name).then_some(name),
    }
}

/// Returns the component's import for a module's import module, unless the adapter or the canonical ABI provides that.
pub fn component_import(module: &str) -> Option<&str> {
    spin1::current_import(module).or_else(|| is_interface(module).then_some(module))
}

/// Whether a command module with this import becomes a component.
pub fn is_spin_import(name: &str) -> bool {
    name.starts_with("fermyon:spin/") || name.starts_with("spin:")
}

/// Names in brackets are intrinsics of the canonical ABI.
fn is_interface(name: &str) -> bool {
    name.contains(':') && !name.starts_with('[') && !name.starts_with("cabi_")
}

/// Converts a module that exports an interface or a handler, or a command that imports Spin's interfaces. Any other binary is
/// returned as it is.
///
/// # Errors
/// Fails if the module does not match its world.
pub fn componentize(binary: &[u8]) -> Result<Cow<'_, [u8]>, Error> {
    if !Parser::is_core_wasm(binary) {
        return Ok(binary.into());
    }

    let mut exports = Vec::new();
    let mut imports_spin = false;
    for (id, section) in binary::sections(binary)? {
        let reader = BinaryReader::new(section, 0);
        if id == u8::from(SectionId::Export) {
            for export in ExportSectionReader::new(reader)? {
                exports.push(export?.name);
            }
        } else if id == u8::from(SectionId::Import) {
            for import in ImportSectionReader::new(reader)?.into_imports() {
                imports_spin |= is_spin_import(import?.module);
            }
        }
    }

    if exports.iter().any(|name| spin1::current_export(name).is_some()) {
        encode(&spin1::upgrade(binary, &exports)?, REACTOR_ADAPTER)
    } else if exports.iter().any(|name| component_export(name).is_some()) {
        encode(binary, REACTOR_ADAPTER)
    } else if imports_spin && exports.contains(&"_start") {
        // Without a world, it still runs as a module whose unknown imports trap.
        Ok(encode(binary, COMMAND_ADAPTER).unwrap_or(binary.into()))
    } else {
        Ok(binary.into())
    }
}

fn encode(module: &[u8], adapter: &[u8]) -> Result<Cow<'static, [u8]>, Error> {
    let encode = || ComponentEncoder::default().module(module)?.adapter(ADAPTER_NAME, adapter)?.encode();
    encode().map(Cow::Owned).map_err(|error| Error::Componentize(format!("{error:#}")))
}
