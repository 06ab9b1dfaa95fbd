//! Logging to stderr as text, JSON or systemd journal lines, filtered with `RUST_LOG` syntax.

use std::{
    io::{self, IsTerminal, Write},
    sync::OnceLock,
};

use tracing::{Level, Metadata};
use tracing_subscriber::{
    EnvFilter,
    fmt::{self, MakeWriter},
    prelude::*,
};

static SETTINGS: OnceLock<(Format, String)> = OnceLock::new();

/// The log output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// Human-readable text, coloured on a terminal.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
    /// Text for the systemd journal: no timestamp, and a syslog priority prefix on each line.
    Journal,
}

/// A log filter failed to parse.
#[derive(Debug, thiserror::Error)]
#[error("invalid log filter {filter:?}: {source}")]
pub struct InvalidFilter {
    filter: String,
    source: tracing_subscriber::filter::ParseError,
}

/// Installs the global subscriber, which writes events matching `filter` (such as `info,kubelet=debug`) to stderr.
/// Panics become events too. Later calls in the same process have no effect.
///
/// # Errors
/// Fails if `filter` does not parse.
pub fn init(format: Format, filter: &str) -> Result<(), InvalidFilter> {
    let registry = tracing_subscriber::registry().with(parse(filter)?);
    // A process that already has a subscriber (a test) keeps it.
    let layer = fmt::layer().with_writer(io::stderr);
    let installed = match format {
        Format::Json => registry.with(layer.json()).try_init(),
        Format::Journal => registry.with(layer.without_time().with_ansi(false).with_writer(Journal)).try_init(),
        Format::Text if io::stderr().is_terminal() => registry.with(layer).try_init(),
        // Colour codes would clutter a file or a journal.
        Format::Text => registry.with(layer.with_ansi(false)).try_init(),
    };
    if installed.is_ok() {
        crate::panics::install_hook();
        SETTINGS.get_or_init(|| (format, filter.to_owned()));
    }
    Ok(())
}

/// Returns the arguments with which [`init`] has installed the subscriber, for a child process to log alike.
pub fn settings() -> Option<&'static (Format, String)> {
    SETTINGS.get()
}

/// Parses `filter`, limiting openraft to errors unless the filter names it. openraft warns about every missed
/// heartbeat, which is fifty lines per second for one lost server.
fn parse(filter: &str) -> Result<EnvFilter, InvalidFilter> {
    // If two directives name the same target, the later one wins.
    let directives = if filter == "off" { filter.to_owned() } else { format!("openraft=error,{filter}") };
    EnvFilter::try_new(directives).map_err(|source| InvalidFilter { filter: filter.to_owned(), source })
}

/// Creates stderr writers that prefix each line with its syslog priority.
struct Journal;

/// A stderr writer for one syslog priority.
struct PriorityWriter(u8);

impl MakeWriter<'_> for Journal {
    type Writer = PriorityWriter;

    fn make_writer(&self) -> PriorityWriter {
        PriorityWriter(6)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> PriorityWriter {
        // Syslog priorities: err, warning, info, debug.
        PriorityWriter(match *event.level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        })
    }
}

impl PriorityWriter {
    fn line(&self, text: &[u8]) -> Vec<u8> {
        [format!("<{}>", self.0).as_bytes(), text].concat()
    }
}

impl Write for PriorityWriter {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        // Each event arrives in one call. A single write keeps other output from interleaving.
        io::stderr().write_all(&self.line(text))?;
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openraft_is_limited_to_errors_unless_named() {
        let parsed = ["info", "info,openraft=debug", "off"].map(|filter| parse(filter).unwrap().to_string());
        assert_eq!(parsed, ["openraft=error,info", "openraft=debug,info", "off"]);
    }

    #[test]
    fn journal_lines_have_priority_prefix() {
        let layer = fmt::layer().without_time().with_ansi(false).with_writer(Capture);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::warn!(target: "x", "careful");
            tracing::error!(target: "x", "too late");
        });
        assert_eq!(CAPTURED.lock().as_slice(), ["<4> WARN x: careful\n", "<3>ERROR x: too late\n"]);
    }

    static CAPTURED: parking_lot::Mutex<Vec<String>> = parking_lot::Mutex::new(Vec::new());

    /// Like [`Journal`], but captures the lines in `CAPTURED`.
    struct Capture;

    struct CaptureWriter(PriorityWriter);

    impl MakeWriter<'_> for Capture {
        type Writer = CaptureWriter;

        fn make_writer(&self) -> CaptureWriter {
            CaptureWriter(Journal.make_writer())
        }

        fn make_writer_for(&self, event: &Metadata<'_>) -> CaptureWriter {
            CaptureWriter(Journal.make_writer_for(event))
        }
    }

    impl Write for CaptureWriter {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            CAPTURED.lock().push(String::from_utf8(self.0.line(text)).expect("valid UTF-8"));
            Ok(text.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
}
