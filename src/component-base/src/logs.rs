//! Logs: levels by `RUST_LOG` syntax, for people or as JSON, on standard error.

use std::io::{self, IsTerminal, Write};

use tracing::{Level, Metadata};
use tracing_subscriber::{
    EnvFilter,
    fmt::{self, MakeWriter},
    prelude::*,
};

/// How a line of log looks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// For people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
    /// For systemd's journal, which knows the time, and takes a line's priority from its beginning.
    Journal,
}

/// A log filter that does not parse.
#[derive(Debug, thiserror::Error)]
#[error("log filter {filter:?} is not valid: {source}")]
pub struct InvalidFilter {
    filter: String,
    source: tracing_subscriber::filter::ParseError,
}

/// Sends logs that pass `filter` (for example `info` or `info,kubelet=debug`) to standard error.
///
/// # Errors
/// When `filter` does not parse. A second call in one process changes nothing.
pub fn init(format: Format, filter: &str) -> Result<(), InvalidFilter> {
    let registry = tracing_subscriber::registry().with(parse(filter)?);
    // A process that was already given a subscriber (a test) keeps it.
    let layer = fmt::layer().with_writer(io::stderr);
    let _ = match format {
        Format::Json => registry.with(layer.json()).try_init(),
        Format::Journal => registry.with(layer.without_time().with_ansi(false).with_writer(Journal)).try_init(),
        Format::Text if io::stderr().is_terminal() => registry.with(layer).try_init(),
        // Colours are for eyes: in a file or a journal they are in the way.
        Format::Text => registry.with(layer.with_ansi(false)).try_init(),
    };
    Ok(())
}

/// openraft warns of every heartbeat that a lost server misses, fifty lines a second: it says more than errors only to whoever
/// names it.
fn parse(filter: &str) -> Result<EnvFilter, InvalidFilter> {
    // Of two directives for one target the later counts.
    let directives = if filter == "off" { filter.to_owned() } else { format!("openraft=error,{filter}") };
    EnvFilter::try_new(directives).map_err(|source| InvalidFilter { filter: filter.to_owned(), source })
}

/// Standard error, as the journal reads it.
struct Journal;

/// Writes lines of one priority.
struct Prioritized(u8);

impl MakeWriter<'_> for Journal {
    type Writer = Prioritized;

    fn make_writer(&self) -> Prioritized {
        Prioritized(6)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Prioritized {
        // As syslog counts: an error, a warning, information, and what only developers read.
        Prioritized(match *event.level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        })
    }
}

impl Prioritized {
    fn line(&self, text: &[u8]) -> Vec<u8> {
        [format!("<{}>", self.0).as_bytes(), text].concat()
    }
}

impl Write for Prioritized {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        // At once, so that nobody writes in between. A whole event comes in one call.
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
    fn openraft_says_more_than_errors_only_where_it_is_named() {
        let parsed = ["info", "info,openraft=debug", "off"].map(|filter| parse(filter).unwrap().to_string());
        assert_eq!(parsed, ["openraft=error,info", "openraft=debug,info", "off"]);
    }

    #[test]
    fn the_journal_is_told_how_bad_it_is() {
        let layer = fmt::layer().without_time().with_ansi(false).with_writer(Heard);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::warn!(target: "x", "careful");
            tracing::error!(target: "x", "too late");
        });
        assert_eq!(HEARD.lock().as_slice(), ["<4> WARN x: careful\n", "<3>ERROR x: too late\n"]);
    }

    static HEARD: parking_lot::Mutex<Vec<String>> = parking_lot::Mutex::new(Vec::new());

    /// [`Journal`], but for where it goes.
    struct Heard;

    struct Hearing(Prioritized);

    impl MakeWriter<'_> for Heard {
        type Writer = Hearing;

        fn make_writer(&self) -> Hearing {
            Hearing(Journal.make_writer())
        }

        fn make_writer_for(&self, event: &Metadata<'_>) -> Hearing {
            Hearing(Journal.make_writer_for(event))
        }
    }

    impl Write for Hearing {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            HEARD.lock().push(String::from_utf8(self.0.line(text)).expect("text"));
            Ok(text.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
}
