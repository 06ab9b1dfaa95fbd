//! Removes the calls of static constructors and destructors from a module's allocator.
//!
//! wasm-ld wraps every export of a module without `_initialize` in those calls. libc's constructors read the environment, and a
//! component traps if its allocator calls an import. The handler's wrapper still runs them.

use std::ops::Range;

use wasmparser::{FunctionBody, Operator, Parser, Payload, Result, TypeRef};

const ALLOCATOR: &str = "canonical_abi_realloc";
const NOP: u8 = 0x01;

/// Overwrites the calls, so that the offsets in debug info stay valid.
pub(super) fn remove_from_allocator(module: &mut [u8]) -> Result<()> {
    for call in find(module)? {
        module[call].fill(NOP);
    }
    Ok(())
}

fn find(module: &[u8]) -> Result<Vec<Range<usize>>> {
    // For each type, whether it has neither parameters nor results. For each function, its type.
    let mut is_nullary = Vec::new();
    let mut functions = Vec::new();
    let mut next_index = 0;
    let mut allocator = None;
    for payload in Parser::new(0).parse_all(module) {
        match payload? {
            Payload::TypeSection(types) => {
                let types = types.into_iter_err_on_gc_types().map_while(Result::ok);
                is_nullary.extend(types.map(|ty| ty.params().is_empty() && ty.results().is_empty()));
            }
            Payload::ImportSection(imports) => {
                for import in imports.into_imports() {
                    let TypeRef::Func(ty) = import?.ty else { continue };
                    functions.push(ty);
                    next_index += 1;
                }
            }
            Payload::FunctionSection(types) => functions.extend(types.into_iter().map_while(Result::ok)),
            Payload::ExportSection(exports) => {
                let mut exports = exports.into_iter().map_while(Result::ok);
                allocator = exports.find(|export| export.name == ALLOCATOR).map(|export| export.index);
            }
            Payload::CodeSectionEntry(body) if allocator == Some(next_index) => {
                let lookup = |function: u32| is_nullary.get(*functions.get(function as usize)? as usize).copied();
                return surrounding_calls(&body, |function| lookup(function) == Some(true));
            }
            Payload::CodeSectionEntry(_) => next_index += 1,
            _ => {}
        }
    }
    Ok(Vec::new())
}

/// If `body` starts with a nullary call, returns that, and its last call if that is nullary too. wasm-opt may have inlined the
/// wrapped function between them.
fn surrounding_calls(body: &FunctionBody<'_>, is_nullary: impl Fn(u32) -> bool) -> Result<Vec<Range<usize>>> {
    let mut operators = body.get_operators_reader()?;
    let mut calls = Vec::new();
    while !operators.eof() {
        if let (Operator::Call { function_index }, start) = operators.read_with_offset()? {
            calls.truncate(1);
            calls.extend(is_nullary(function_index).then(|| start as usize..operators.original_position() as usize));
        }
        if calls.is_empty() {
            break;
        }
    }
    Ok(calls)
}
