//! Rewrites the top-level sections of a module or component, and leaves all indices as they are.

use wasm_encoder::{ComponentSectionId, Encode, SectionId};
use wasmparser::{BinaryReader, BinaryReaderError, ComponentExportSectionReader, ComponentImportSectionReader, Parser};

const HEADER_BYTES: usize = 8;
/// Composition nests components by one level for each step.
const NESTING_MAX: usize = 32;
/// A function body with no locals, `unreachable` and `end`.
const TRAPPING_BODY: &[u8] = &[0x00, 0x00, 0x0b];

type Result<T> = std::result::Result<T, BinaryReaderError>;

/// The side of a component on which a name is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extern {
    /// The host provides it.
    Import,
    /// The component provides it.
    Export,
}

/// Returns the ID and content of each section.
pub(crate) fn sections(binary: &[u8]) -> Result<Vec<(u8, &[u8])>> {
    let mut reader = BinaryReader::new(binary, 0);
    reader.read_bytes(HEADER_BYTES)?;

    let mut sections = Vec::new();
    while !reader.eof() {
        let id = reader.read_u8()?;
        let size = reader.read_var_u32()?;
        sections.push((id, reader.read_bytes(size as usize)?));
    }
    Ok(sections)
}

/// Replaces the content of the sections for which `replace` returns one. Returns `None` if there is no such section.
pub(crate) fn replace_sections(
    binary: &[u8],
    mut replace: impl FnMut(u8, &[u8]) -> Result<Option<Vec<u8>>>,
) -> Result<Option<Vec<u8>>> {
    let sections = sections(binary)?;
    let replacements = sections.iter().map(|(id, content)| replace(*id, content)).collect::<Result<Vec<_>>>()?;
    if replacements.iter().all(Option::is_none) {
        return Ok(None);
    }

    let mut output = binary[..HEADER_BYTES].to_vec();
    for ((id, content), replacement) in sections.into_iter().zip(replacements) {
        output.push(id);
        replacement.as_deref().unwrap_or(content).encode(&mut output);
    }
    Ok(Some(output))
}

/// Replaces names in a section. Each is given by the offset of its length prefix, in ascending order.
pub(crate) fn replace_names(section: &[u8], names: Vec<(u64, String)>) -> Result<Option<Vec<u8>>> {
    if names.is_empty() {
        return Ok(None);
    }

    let mut reader = BinaryReader::new(section, 0);
    let mut output = Vec::new();
    for (offset, name) in names {
        output.extend(reader.read_bytes((offset as usize).saturating_sub(reader.current_position()))?);
        reader.skip_string()?;
        name.encode(&mut output);
    }
    output.extend(reader.read_bytes(reader.bytes_remaining())?);
    Ok(Some(output))
}

/// Renames a component's own imports and exports. Returns `None` if `rename` does for each.
///
/// # Errors
/// Fails if the component is malformed.
pub fn rename_externs(component: &[u8], rename: impl Fn(Extern, &str) -> Option<String>) -> Result<Option<Vec<u8>>> {
    replace_sections(component, |id, section| {
        let reader = BinaryReader::new(section, 0);
        let mut names = Vec::new();
        // A tag byte precedes each name.
        let mut visit = |side, offset: u64, name| names.extend(rename(side, name).map(|name| (offset + 1, name)));

        if id == u8::from(ComponentSectionId::Import) {
            for import in ComponentImportSectionReader::new(reader)?.into_iter_with_offsets() {
                let (offset, import) = import?;
                visit(Extern::Import, offset, import.name.name);
            }
        } else if id == u8::from(ComponentSectionId::Export) {
            for export in ComponentExportSectionReader::new(reader)?.into_iter_with_offsets() {
                let (offset, export) = export?;
                visit(Extern::Export, offset, export.name.name);
            }
        }
        replace_names(section, names)
    })
}

/// Replaces every function's body with a trap. The result has the same type as `binary`, and compiles in a fraction of the time.
///
/// # Errors
/// Fails if the binary is malformed.
pub fn strip_code(binary: &[u8]) -> Result<Vec<u8>> {
    Ok(strip_nested(binary, 0)?.unwrap_or_else(|| binary.to_vec()))
}

fn strip_nested(binary: &[u8], depth: usize) -> Result<Option<Vec<u8>>> {
    if Parser::is_component(binary) {
        let nested = [ComponentSectionId::CoreModule, ComponentSectionId::Component].map(u8::from);
        return replace_sections(binary, |id, section| {
            if nested.contains(&id) && depth < NESTING_MAX { strip_nested(section, depth + 1) } else { Ok(None) }
        });
    }

    replace_sections(binary, |id, section| {
        if id != u8::from(SectionId::Code) {
            return Ok(None);
        }

        let bodies = wasmparser::CodeSectionReader::new(BinaryReader::new(section, 0))?;
        let mut output = Vec::new();
        wasmparser::SectionLimited::count(&bodies).encode(&mut output);
        for body in bodies {
            body?;
            TRAPPING_BODY.encode(&mut output);
        }
        Ok(Some(output))
    })
}
