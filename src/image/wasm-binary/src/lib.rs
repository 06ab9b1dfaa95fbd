//! Wasm binaries on their way to a compiler, without wasmtime: the rewriting of old ABIs and of named imports, and the [`backend`] interface.
//!
//! `wasm-compat` lists those ABIs, and provides their imports at link time.

#![forbid(unsafe_code)]

pub mod backend;
pub mod binary;
mod componentize;
pub mod named_imports;
pub mod release_candidates;
mod spin1;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

pub use self::{
    componentize::{component_export, component_import, componentize, is_spin_import},
    spin1::{INBOUND_HTTP, OUTBOUND_HTTP},
};

/// A part of the cache key for compiled code. It increases whenever [`upgrade`] gives another result for some input.
pub const REVISION: u32 = 2;

/// The reason why a binary cannot be adapted.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A section does not parse.
    #[error("malformed WebAssembly: {0}")]
    Malformed(#[from] wasmparser::BinaryReaderError),
    /// A module does not implement the ABI that its exports suggest.
    #[error("failed to convert the module to a component: {0}")]
    Componentize(String),
}

/// Returns the binary to compile in place of `binary`. One that needs no change is returned as it is.
///
/// # Errors
/// Fails if the binary is malformed, or is a handler module that cannot become a component.
pub fn upgrade(binary: &[u8]) -> Result<Cow<'_, [u8]>, Error> {
    let binary = componentize(binary)?;
    if !wasmparser::Parser::is_component(&binary) {
        return Ok(binary);
    }

    let binary = named_imports::resolve(&binary)?.map_or(binary, Cow::Owned);
    Ok(binary::rename_externs(&binary, |_, name| release_candidates::linkable_name(name))?.map_or(binary, Cow::Owned))
}
