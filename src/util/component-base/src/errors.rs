//! Formatting of errors with their causes.

use std::{error::Error, io, iter};

/// Iterates over an error and its causes, including those that [`io::Error::source`] skips.
pub fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(inner) => Some(inner as &(dyn Error + 'static)),
        None => error.source(),
    })
}

/// Formats an error and its causes on one line. A cause that an outer message already contains is left out.
pub fn error_chain(error: &(dyn Error + 'static)) -> String {
    let join = |text: String, cause: String| if text.contains(&cause) { text } else { format!("{text}: {cause}") };
    causes(error).map(ToString::to_string).reduce(join).unwrap_or_default()
}

/// Replaces control characters, so that text from a module or an API object cannot drive a terminal.
pub fn printable(line: &str) -> String {
    line.replace(char::is_control, "\u{fffd}")
}

/// Returns the valid name that is most similar to a misspelt one, for an error message.
pub fn nearest<'a>(name: &str, valid: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let name = name.to_ascii_lowercase();
    let similarity = |valid: &str| strsim::jaro_winkler(&name, valid);
    valid.max_by(|left, right| similarity(left).total_cmp(&similarity(right)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum Outer {
        #[error("failed to connect")]
        Terse(#[source] io::Error),
        #[error("failed to connect: {0}")]
        Verbose(#[source] io::Error),
    }

    #[test]
    fn each_cause_appears_once() {
        for outer in [Outer::Terse, Outer::Verbose] {
            assert_eq!(error_chain(&outer(io::Error::other("no route"))), "failed to connect: no route");
        }
    }

    #[test]
    fn causes_include_the_error_inside_an_io_error() {
        let error = Outer::Terse(io::Error::other(std::fmt::Error));

        assert!(causes(&error).any(<dyn Error>::is::<std::fmt::Error>));
    }
}
