//! Core modules from wit-bindgen 0.2, which the TinyGo SDKs and the early Rust and JavaScript SDKs use.
//!
//! Their calling convention is already the canonical ABI. They lack only today's names and a description of their world. They
//! also expect the host to free a response with `canonical_abi_free`, which it does by discarding the instance.

mod constructors;

use wasm_encoder::SectionId;
use wasmparser::{BinaryReader, ExportSectionReader, ImportSectionReader, Imports};
use wit_component::StringEncoding;
use wit_parser::Resolve;

use crate::{Error, binary, component_export};

const WIT: &str = include_str!("../../wit/spin1.wit");
const OLD_OUTBOUND_HTTP: &str = "wasi-outbound-http";
/// The export of a Spin 1 HTTP component.
pub const INBOUND_HTTP: &str = "fermyon:spin/inbound-http";
/// The import through which it sends requests.
pub const OUTBOUND_HTTP: &str = "fermyon:spin/http";

pub(crate) fn current_export(name: &str) -> Option<&'static str> {
    match name {
        "handle-http-request" => Some("fermyon:spin/inbound-http#handle-request"),
        "handle-redis-message" => Some("fermyon:spin/inbound-redis#handle-message"),
        _ => None,
    }
}

pub(crate) fn current_import(module: &str) -> Option<&'static str> {
    match module {
        OLD_OUTBOUND_HTTP => Some(OUTBOUND_HTTP),
        "spin-config" => Some("fermyon:spin/config"),
        "key-value" => Some("fermyon:spin/key-value"),
        "sqlite" => Some("fermyon:spin/sqlite"),
        "llm" => Some("fermyon:spin/llm"),
        "outbound-redis" => Some("fermyon:spin/redis"),
        "outbound-pg" => Some("fermyon:spin/postgres"),
        "outbound-mysql" => Some("fermyon:spin/mysql"),
        _ => None,
    }
}

/// Returns the module as a current wit-bindgen would have produced it.
pub(crate) fn upgrade(module: &[u8], exports: &[&str]) -> Result<Vec<u8>, Error> {
    let mut module = binary::replace_sections(module, rename)?.unwrap_or_else(|| module.to_vec());
    constructors::remove_from_allocator(&mut module)?;

    let handlers = exports.iter().filter_map(|name| component_export(current_export(name)?));
    let handlers: String = handlers.map(|interface| format!("export {interface};")).collect();
    let world = format!("package coracle:compat; world module {{ include fermyon:spin/platform; {handlers} }}");

    let mut embed = || {
        let mut resolve = Resolve::default();
        resolve.push_str("spin1.wit", WIT)?;
        let package = resolve.push_str("module.wit", &world)?;
        let world = resolve.select_world(&[package], None)?;
        wit_component::embed_component_metadata(&mut module, &resolve, world, StringEncoding::UTF8, false)
    };
    embed().map_err(|error| Error::Componentize(format!("{error:#}")))?;
    Ok(module)
}

fn rename(id: u8, section: &[u8]) -> wasmparser::Result<Option<Vec<u8>>> {
    let reader = BinaryReader::new(section, 0);
    let mut names = Vec::new();
    if id == u8::from(SectionId::Export) {
        for export in ExportSectionReader::new(reader)?.into_iter_with_offsets() {
            let (offset, export) = export?;
            names.extend(current_export(export.name).map(|name| (offset, name.to_owned())));
        }
    } else if id == u8::from(SectionId::Import) {
        for group in ImportSectionReader::new(reader)?.into_iter_with_offsets() {
            // The compact encodings are newer than these modules.
            let (offset, Imports::Single(_, import)) = group? else { continue };
            names.extend(current_import(import.module).map(|name| (offset, name.to_owned())));

            if import.module == OLD_OUTBOUND_HTTP && import.name == "request" {
                let mut entry = BinaryReader::new(&section[offset as usize..], offset);
                entry.skip_string()?;
                names.push((entry.original_position(), "send-request".to_owned()));
            }
        }
    }
    binary::replace_names(section, names)
}
