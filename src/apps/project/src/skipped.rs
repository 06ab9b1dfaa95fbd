//! The parts of a project that its deployment would silently leave out. Each fails the build unless `build.skip` names it.

use std::fmt;

use component_base::errors::printable;
use serde::Deserialize;
use serde_json::json;

use crate::{Error, file::FILE_NAME};

/// A setting, a file or code that has no effect in a deployment.
#[derive(Debug, Deserialize)]
pub struct Skipped {
    /// Its entry in `build.skip`.
    pub name: String,
    /// The consequence, and any fix other than that entry.
    pub problem: String,
}

/// The parts that `build.skip` lacks.
#[derive(Debug)]
pub struct Unaccepted(Vec<Skipped>);

/// Fails unless `accepted`, the value of `build.skip`, names all `parts`.
pub fn check(parts: impl IntoIterator<Item = Skipped>, accepted: &[String]) -> Result<(), Error> {
    let parts = Vec::from_iter(parts.into_iter().filter(|part| !accepted.contains(&part.name)));
    if parts.is_empty() { Ok(()) } else { Err(Error::Skipped(Unaccepted(parts))) }
}

impl fmt::Display for Unaccepted {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut problems = Vec::from_iter(self.0.iter().map(|part| &part.problem));
        problems.dedup();
        for problem in problems {
            writeln!(formatter, "{}", printable(problem))?;
        }

        let names = Vec::from_iter(self.0.iter().map(|part| json!(part.name).to_string())).join(", ");
        write!(formatter, "If the app is safe without that, add {} to `build.skip` in {FILE_NAME}", printable(&names))
    }
}
