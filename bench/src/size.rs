//! `bench size`: the size of the binary, as built and stripped.

use std::fs;

use tokio::process::Command;

use crate::{Arguments, command, error::BenchError, report::Report};

pub async fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let dir = arguments.temp_dir()?;
    let stripped = dir.path().join("coracle");
    command::output(Command::new("strip").arg("-o").arg(&stripped).arg(&arguments.coracle)).await?;

    for (what, path) in [("binary, as built", &arguments.coracle), ("binary, stripped", &stripped)] {
        report.record(what, "MB", fs::metadata(path).map_err(BenchError::file(path))?.len() as f64 / 1e6);
    }
    Ok(())
}
