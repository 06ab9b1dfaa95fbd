//! `coracle secret`.

mod command;
mod input;
mod sites;

use std::path::PathBuf;

pub use self::command::Command;
use self::input::{NAME_BYTES_MAX, VALUE_BYTES_MAX};

/// The reason that a secret was not changed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum SecretError {
    /// The name is not a valid key.
    #[error(
        "the name of a secret has 1 to {NAME_BYTES_MAX} letters, digits, '_', '-' and '.', and does not start with '.'"
    )]
    InvalidName,
    /// The name is that of the variable that every Pod gets.
    #[error("POD_NAME is reserved for the name of the Pod")]
    Reserved,
    /// The command line has more than a name.
    #[error(
        "expected only the name of a secret, because the shell's history would keep a value; type the value at the \
         prompt of `coracle secret set NAME`, or pipe it in"
    )]
    ValueInArguments,
    /// The prompt or standard input gave no value.
    #[error("the value is empty; to remove a secret, use `coracle secret delete`")]
    Empty,
    /// The `.env` file has no entry with a value.
    #[error("{0} has no variables with a value")]
    EmptyFile(PathBuf),
    /// The value cannot be an environment variable.
    #[error("the value of {0} exceeds {limit} KiB", limit = VALUE_BYTES_MAX >> 10)]
    TooLarge(String),
    /// The value cannot be an environment variable.
    #[error("the value of {0} contains a NUL character; encode binary data, for example as base64")]
    Nul(String),
    /// The secret to delete does not exist.
    #[error("{app} has no secret {name}; see `coracle secret list`")]
    NotFound { app: String, name: String },
    /// The secret to delete is in use.
    #[error("{user} requires the secret {name}; remove it from `secrets` in coracle.toml, and deploy first")]
    Required { user: &'static str, name: String },
}
