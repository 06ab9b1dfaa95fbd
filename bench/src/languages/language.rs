//! The projects that `bench languages` measures, and how they differ.

use std::fmt;

use clap::ValueEnum;

/// A project. The variant names are the command-line values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Language {
    /// The Rust template: axum
    Rust,
    /// The JavaScript template: Hono
    Javascript,
    /// The Python template: Flask
    Python,
    /// The Go template: `net/http`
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
            Self::Javascript => "src/index.ts",
            Self::Python => "app.py",
            Self::Go => "main.go",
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
