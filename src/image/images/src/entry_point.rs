//! The entry points of core modules, and runwasi's syntax for naming one in a command.

/// The entry point of a WASI command.
pub const START: &str = "_start";
/// The initializer of a WASI reactor, which precedes any other call.
pub const INITIALIZE: &str = "_initialize";
/// An empty function that Kotlin's project template exports, because WasmEdge needs one to call.
const KOTLIN_PLACEHOLDER: &str = "dummy";

/// Splits a command of the form `FILE#EXPORT`. A `#` in the path of a `.wasm` file is part of that path.
pub fn split_command(command: &str) -> (&str, Option<&str>) {
    match command.split_once('#') {
        Some((file, export)) if !export.ends_with(".wasm") => (file, Some(export)),
        _ => (command, None),
    }
}

/// Returns the function that runs, among those that a module exports, if the command names none.
///
/// Kotlin runs `main` from `_initialize`. A reactor with other functions is a library, which would exit without doing its work.
pub fn default_function(functions: &[String]) -> Option<&'static str> {
    if functions.iter().any(|name| name == START) {
        return Some(START);
    }
    functions.iter().filter(|name| *name != KOTLIN_PLACEHOLDER).eq([INITIALIZE]).then_some(INITIALIZE)
}
