//! The value of [`crate::labels::PULL_PROGRESS`].

use std::fmt;

/// The progress of a pull or import. `Display` formats it for users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PullProgress {
    /// Layers are being downloaded. Encoded as `12/345`.
    Downloading {
        /// Bytes received.
        done: u64,
        /// Bytes expected.
        total: u64,
    },
    /// Wasm binaries are being compiled. Encoded as `compile 1/3`.
    Compiling {
        /// Binaries finished.
        done: u64,
        /// Binaries to compile.
        total: u64,
    },
}

impl PullProgress {
    /// Returns the value for the `ImageStatus` info.
    pub fn encode(self) -> String {
        match self {
            Self::Downloading { done, total } => format!("{done}/{total}"),
            Self::Compiling { done, total } => format!("compile {done}/{total}"),
        }
    }

    /// Parses the result of [`Self::encode`].
    pub fn decode(value: &str) -> Option<Self> {
        let compiling = value.strip_prefix("compile ");
        let (done, total) = compiling.unwrap_or(value).split_once('/')?;
        let (done, total) = (done.parse().ok()?, total.parse().ok()?);
        Some(if compiling.is_some() { Self::Compiling { done, total } } else { Self::Downloading { done, total } })
    }
}

impl fmt::Display for PullProgress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Downloading { done, total } => {
                let (done, total) = (done / 100_000, total / 100_000);
                write!(formatter, "{}.{} of {}.{} MB", done / 10, done % 10, total / 10, total % 10)
            }
            Self::Compiling { total: 1, .. } => write!(formatter, "compiling WebAssembly"),
            Self::Compiling { done, total } => {
                write!(formatter, "compiling WebAssembly, {done} of {total} binaries done")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_round_trips_and_is_formatted() {
        for (value, text) in [
            ("1250000/30000000", "1.2 of 30.0 MB"),
            ("compile 0/1", "compiling WebAssembly"),
            ("compile 1/3", "compiling WebAssembly, 1 of 3 binaries done"),
        ] {
            let progress = PullProgress::decode(value).expect(value);
            assert_eq!((progress.encode().as_str(), progress.to_string().as_str()), (value, text));
        }
        assert_eq!(PullProgress::decode("half"), None);
    }
}
