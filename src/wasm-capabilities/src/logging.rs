//! `wasi:logging`, which writes each record as one line of the container's log.

use wasmtime::component::Linker;

use self::bindings::wasi::{logging::logging as unversioned, logging0_1_0_draft::logging as draft};
use crate::{CapabilitiesCtxView, CapabilitiesView, HasCapabilities};

mod bindings {
    wasmtime::component::bindgen!({ path: "wit/logging", world: "imports" });
}

pub(crate) const INTERFACES: &[&str] = &["wasi:logging/logging@0.1.0-draft", "wasi:logging/logging"];

/// Longer lines are truncated.
const LINE_BYTES_MAX: usize = 16_000;

pub(crate) fn add_to_linker<T: CapabilitiesView>(linker: &mut Linker<T>) -> wasmtime::Result<()> {
    bindings::Imports::add_to_linker::<T, HasCapabilities>(linker, T::capabilities)
}

macro_rules! impl_logging {
    ($($version:ident),+) => {$(
        impl $version::Host for CapabilitiesCtxView<'_> {
            fn log(&mut self, level: $version::Level, context: String, message: String) {
                let level = match level {
                    $version::Level::Trace => "TRACE",
                    $version::Level::Debug => "DEBUG",
                    $version::Level::Info => "INFO",
                    $version::Level::Warn => "WARN",
                    $version::Level::Error => "ERROR",
                    $version::Level::Critical => "CRITICAL",
                };
                self.state.container.host.log(&format_record(level, &context, &message));
            }
        }
    )+};
}
impl_logging!(draft, unversioned);

/// Formats `LEVEL context: message`. Control characters are escaped, so a record cannot start a line or drive a terminal.
fn format_record(level: &str, context: &str, message: &str) -> String {
    let separator = if context.is_empty() { "" } else { ": " };
    let mut line = format!("{level} ");
    for character in [context, separator, message.trim_end_matches('\n')].into_iter().flat_map(str::chars) {
        if line.len() >= LINE_BYTES_MAX {
            line.push_str(" [truncated]");
            break;
        }
        if (character.is_control() && character != '\t') || matches!(character, '\u{2028}' | '\u{2029}') {
            line.extend(character.escape_default());
        } else {
            line.push(character);
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_context_and_trailing_newline_are_omitted() {
        assert_eq!(format_record("INFO", "", "grüße\n"), "INFO grüße");
    }

    #[test]
    fn control_characters_are_escaped() {
        let line = format_record("WARN", "a\rb", "x\nERROR forged\u{1b}[2J\u{2028}");
        assert_eq!(line, r"WARN a\rb: x\nERROR forged\u{1b}[2J\u{2028}");
    }

    #[test]
    fn long_record_is_truncated() {
        let line = format_record("INFO", "", &"é\0".repeat(LINE_BYTES_MAX));
        assert!(line.len() < 16 * 1024 && line.ends_with(" [truncated]"), "{} bytes", line.len());
    }
}
