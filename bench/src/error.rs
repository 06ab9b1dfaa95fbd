//! The error type of all benchmarks.

use std::{io, path::PathBuf};

/// Error that aborts a benchmark run.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// A Kubernetes API request failed.
    #[error("failed to call the Kubernetes API: {0}")]
    Cluster(Box<kube::Error>),
    /// The kubeconfig is missing or invalid.
    #[error("failed to load kubeconfig: {0}; pass one with --kubeconfig, or start a new cluster with --coracle")]
    Kubeconfig(String),
    /// A CRI call failed.
    #[error("failed to call the container runtime: {0}")]
    Runtime(Box<tonic::Status>),
    /// An I/O operation failed.
    #[error("failed to access {}: {source}", path.display())]
    File {
        /// The file, binary or address involved.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// A child process could not be started.
    #[error("failed to run {}: {source}; `scripts/setup.sh bench` installs the tools", program.display())]
    Spawn {
        /// The binary.
        program: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// A node's process did not start or stop as expected.
    #[error(transparent)]
    Process(#[from] nemesis::process::ProcessError),
    /// A response or manifest has an unexpected shape.
    #[error("failed to convert JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// A statement on a plain SQLite database failed.
    #[error("failed to use plain SQLite: {0}")]
    Sqlite(#[from] rusqlite::Error),
    /// A step timed out; holds what was awaited and the timeout in seconds.
    #[error("timed out after {1} s waiting for {0}")]
    Timeout(String, u64),
    /// Any other failure.
    #[error("{0}")]
    Other(String),
}

impl From<kube::Error> for BenchError {
    fn from(error: kube::Error) -> Self {
        Self::Cluster(Box::new(error))
    }
}

impl From<tonic::Status> for BenchError {
    fn from(status: tonic::Status) -> Self {
        Self::Runtime(Box::new(status))
    }
}

impl BenchError {
    /// Returns a `map_err` adapter that attaches `path` to an I/O error.
    pub fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }

    /// Returns a `map_err` adapter for a failure to start `program`.
    pub fn spawn(program: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let program = program.into();
        move |source| Self::Spawn { program, source }
    }

    /// Appends `lines` under a heading, unless there are none.
    pub fn with_details(self, heading: &str, lines: &[impl AsRef<str>]) -> Self {
        if lines.is_empty() {
            return self;
        }
        let lines: Vec<&str> = lines.iter().map(AsRef::as_ref).collect();
        Self::Other(format!("{self}\n{heading}:\n  {}", lines.join("\n  ")))
    }
}

/// Measures every case even if an earlier one fails, and returns the errors of all.
pub fn try_all<T>(
    cases: impl IntoIterator<Item = T>,
    measure: impl FnMut(T) -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    let errors: Vec<String> =
        cases.into_iter().map(measure).filter_map(|result| Some(result.err()?.to_string())).collect();
    if errors.is_empty() { Ok(()) } else { Err(BenchError::Other(errors.join("\n"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_case_does_not_stop_later_ones() {
        let result =
            try_all([1, 2, 3], |case| if case == 2 { Ok(()) } else { Err(BenchError::Other(case.to_string())) });
        assert_eq!(result.expect_err("two cases fail").to_string(), "1\n3");
    }
}
