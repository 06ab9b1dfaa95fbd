//! Named imports of WASI 0.3.1: `import dice: wasi:random/random@0.2.0`.
//!
//! wasmtime links an import by its name alone. An import of a system interface is therefore renamed to that interface, with
//! its label as build metadata, like the [release candidates](crate::release_candidates). The label of a key-value interface
//! selects a store, so that import keeps its name. The label of any other interface would select something that the host
//! does not know, so that import is not provided.

use wasm_encoder::{ComponentSectionId, Encode};
use wasmparser::{BinaryReader, BinaryReaderError, ComponentExternName, ComponentImportSectionReader};

use crate::binary::replace_sections;

/// The tag of an import's name that has no options.
const PLAIN_NAME: u8 = 0x00;
const SYSTEM_PACKAGES: [&str; 7] =
    ["wasi:cli", "wasi:clocks", "wasi:filesystem", "wasi:http", "wasi:io", "wasi:random", "wasi:sockets"];
const STORE_INTERFACES: [&str; 3] = ["wasi:keyvalue/store", "wasmcloud:keyvalue/store", "spin:key-value/key-value"];

fn is_system(interface: &str) -> bool {
    interface.split_once('/').is_some_and(|(package, _)| SYSTEM_PACKAGES.contains(&package))
}

/// Returns the interface that serves the import `name`, whose `implements` option is given.
pub fn interface<'a>(name: &'a str, implements: Option<&'a str>) -> &'a str {
    let is_store = |interface: &str| interface.split_once('@').is_some_and(|(it, _)| STORE_INTERFACES.contains(&it));
    implements.filter(|interface| is_system(interface) || is_store(interface)).unwrap_or(name)
}

/// Renames the named imports of system interfaces. Returns `None` if there is none.
pub(crate) fn resolve(component: &[u8]) -> Result<Option<Vec<u8>>, BinaryReaderError> {
    rename(component, |interface| is_system(interface).then(|| interface.to_owned()))
}

/// Makes each named import for whose interface `new_interface` returns another one an ordinary import of that. Returns `None`
/// if there is none.
///
/// # Errors
/// Fails if the component is malformed.
pub fn rename(
    component: &[u8],
    new_interface: impl Fn(&str) -> Option<String>,
) -> Result<Option<Vec<u8>>, BinaryReaderError> {
    replace_sections(component, |id, section| {
        if id != u8::from(ComponentSectionId::Import) {
            return Ok(None);
        }

        let mut output = Vec::new();
        let mut copied = 0;
        for import in ComponentImportSectionReader::new(BinaryReader::new(section, 0))?.into_iter_with_offsets() {
            let (offset, import) = import?;
            let Some(interface) = import.name.implements.and_then(&new_interface) else { continue };

            let start = offset as usize;
            output.extend(&section[copied..start]);
            output.push(PLAIN_NAME);
            // Only a version can have build metadata.
            let name = if interface.contains('@') { format!("{interface}+{}", import.name.name) } else { interface };
            name.encode(&mut output);

            let mut old_name = BinaryReader::new(&section[start..], 0);
            old_name.read::<ComponentExternName<'_>>()?;
            copied = start + old_name.current_position();
        }
        Ok((copied > 0).then(|| [&output, &section[copied..]].concat()))
    })
}

#[cfg(test)]
mod tests {
    use wasmparser::{Parser, Payload, Validator, WasmFeatures};

    use super::*;

    #[test]
    fn only_system_interfaces_are_resolved_and_each_keeps_a_name_of_its_own() {
        let component = r#"(component
            (import "a" (implements "wasi:random/random@0.2.0") (instance))
            (import "cache" (implements "wasi:keyvalue/store@0.2.0-draft") (instance))
            (import "my-b" (implements "wasi:random/random@0.2.0") (instance))
            (import "wasi:random/random@0.2.0" (instance)))"#;

        let resolved = resolve(&wat::parse_str(component).unwrap()).unwrap().expect("a change");

        Validator::new_with_features(WasmFeatures::default() | WasmFeatures::CM_IMPLEMENTS)
            .validate_all(&resolved)
            .unwrap();
        let sections = Parser::new(0).parse_all(&resolved).filter_map(|payload| match payload.unwrap() {
            Payload::ComponentImportSection(imports) => Some(imports),
            _ => None,
        });
        let names: Vec<_> = sections.flatten().map(|import| import.unwrap().name.name).collect();
        assert_eq!(
            names,
            ["wasi:random/random@0.2.0+a", "cache", "wasi:random/random@0.2.0+my-b", "wasi:random/random@0.2.0"]
        );
    }
}
