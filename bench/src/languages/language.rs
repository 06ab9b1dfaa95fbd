//! The projects that `bench languages` measures, and how they differ.
//!
//! | Project | Peer |
//! |---|---|
//! | Rust with axum | `wasmtime serve`, also with 10,000 requests per instance |
//! | JavaScript with Hono, and React Router with a page of 20 links | workerd |
//! | Python with Flask | gunicorn with one sync worker per core, which closes the connection after each response |
//! | FastAPI | uvicorn |
//! | Go with `net/http` | The native build |
//!
//! In the guestbook, one request in twenty writes. The Linux target has an Express app and the Python template.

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
    /// A page that React Router renders on the server
    ReactRouter,
    /// A FastAPI app, with pydantic's Rust extension
    Fastapi,
    /// An Express app on the Linux target
    JavascriptLinux,
    /// The Python template on the Linux target
    PythonLinux,
}

impl Language {
    /// The value of `coracle new --template`.
    pub(super) fn template(self) -> Option<&'static str> {
        match self {
            Self::Rust => Some("rust"),
            Self::Javascript => Some("javascript"),
            Self::Python | Self::PythonLinux => Some("python"),
            Self::Go => Some("go"),
            Self::Guestbook | Self::ReactRouter | Self::Fastapi | Self::JavascriptLinux => None,
        }
    }

    /// The directory of a project that is no template, relative to the repository.
    pub(super) fn directory(self) -> Option<&'static str> {
        match self {
            Self::Guestbook => Some("wasm-examples/testing/guestbook"),
            Self::ReactRouter => Some("bench/projects/react-router"),
            Self::Fastapi => Some("bench/projects/fastapi"),
            _ => None,
        }
    }

    pub(super) fn is_linux(self) -> bool {
        matches!(self, Self::JavascriptLinux | Self::PythonLinux)
    }

    /// The source file with the greeting, relative to the project.
    pub(super) fn source(self) -> &'static str {
        match self {
            Self::Rust | Self::Guestbook => "src/lib.rs",
            Self::Javascript => "src/index.ts",
            Self::JavascriptLinux => "server.js",
            Self::ReactRouter => "app/page.jsx",
            Self::Python | Self::Fastapi | Self::PythonLinux => "app.py",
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
            Self::ReactRouter => "React Router",
            Self::Fastapi => "FastAPI",
            Self::JavascriptLinux => "JavaScript on Linux",
            Self::PythonLinux => "Python on Linux",
        })
    }
}
