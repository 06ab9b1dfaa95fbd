//! The projects that `bench languages` measures, and how they differ.

use std::fmt;

use clap::ValueEnum;

/// A project. The variant names are the command-line values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Language {
    /// The Rust template
    Rust,
    /// The JavaScript template
    Javascript,
    /// The Python template
    Python,
    /// The Go template
    Go,
    /// A Spin application in Rust that uses the key-value store and SQLite
    Guestbook,
}

impl Language {
    /// The value of `coracle new --template`.
    pub(super) fn template(self) -> Option<&'static str> {
        match self {
            Self::Rust => Some("rust"),
            Self::Javascript => Some("javascript"),
            Self::Python => Some("python"),
            Self::Go => Some("go"),
            Self::Guestbook => None,
        }
    }

    /// The source file with the greeting, relative to the project.
    pub(super) fn source(self) -> &'static str {
        match self {
            Self::Rust | Self::Guestbook => "src/lib.rs",
            Self::Javascript => "app.js",
            Self::Python => "app.py",
            Self::Go => "main.go",
        }
    }

    /// The output of the build, relative to a project whose directory is named `app`.
    pub(super) fn binary(self) -> &'static str {
        match self {
            Self::Rust => "target/wasm32-wasip2/release/app.wasm",
            Self::Guestbook => "target/wasm32-wasip2/release/guestbook.wasm",
            Self::Javascript | Self::Python | Self::Go => "app.wasm",
        }
    }
}

impl fmt::Display for Language {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rust => "Rust",
            Self::Javascript => "JavaScript",
            Self::Python => "Python",
            Self::Go => "Go",
            Self::Guestbook => "Guestbook",
        })
    }
}
