//! Removes the calls of static constructors and destructors from a module's allocator.
//!
//! wasm-ld wraps every export of a module without `_initialize` in those calls. libc's constructors read the environment, and a
//! component traps if its allocator calls an import. The handler's wrapper still runs them.

use std::ops::Range;

use wasmparser::{ExternalKind, FunctionBody, Operator, Parser, Payload, Result, TypeRef};

const ALLOCATOR: &str = "canonical_abi_realloc";
const NOP: u8 = 0x01;

/// Overwrites the calls, so that the offsets in debug info stay valid.
pub(super) fn remove_from_allocator(module: &mut [u8]) -> Result<()> {
    let calls = allocator(module)?.map(|body| surrounding_calls(&body)).transpose()?;
    for call in calls.into_iter().flatten() {
        module[call].fill(NOP);
    }
    Ok(())
}

fn allocator(module: &[u8]) -> Result<Option<FunctionBody<'_>>> {
    let (mut next_index, mut exported) = (0, None);
    for payload in Parser::new(0).parse_all(module) {
        match payload? {
            Payload::ImportSection(imports) => {
                for import in imports.into_imports() {
                    next_index += u32::from(matches!(import?.ty, TypeRef::Func(_)));
                }
            }
            Payload::ExportSection(exports) => {
                let mut exports = exports.into_iter().map_while(Result::ok);
                exported = exports.find(|export| export.name == ALLOCATOR && export.kind == ExternalKind::Func);
            }
            Payload::CodeSectionEntry(body) if exported.is_some_and(|export| export.index == next_index) => {
                return Ok(Some(body));
            }
            Payload::CodeSectionEntry(_) => next_index += 1,
            _ => {}
        }
    }
    Ok(None)
}

/// Returns the calls before and after the one to which `body` forwards its four parameters, if it does nothing else.
fn surrounding_calls(body: &FunctionBody<'_>) -> Result<Vec<Range<usize>>> {
    use Operator::{Call, End, LocalGet};

    let operators = body.get_operators_reader()?.into_iter_with_offsets().take(8);
    let (operators, offsets): (Vec<_>, Vec<_>) = operators.collect::<Result<_>>()?;
    let [Call { .. }, LocalGet { .. }, LocalGet { .. }, LocalGet { .. }, LocalGet { .. }, Call { .. }, rest @ ..] =
        &operators[..]
    else {
        return Ok(Vec::new());
    };

    let calls: &[usize] = match rest {
        [End] => &[0],
        [Call { .. }, End] => &[0, 6],
        _ => &[],
    };
    Ok(calls.iter().map(|&index| offsets[index]..offsets[index + 1]).collect())
}
