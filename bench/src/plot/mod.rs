//! `bench plot`: draws the newest stored results as SVG files.

mod languages;
mod pods;
mod svg;

use std::{fs, path::Path};

use crate::{
    Arguments,
    error::BenchError,
    report::{StoredRun, progress, stored_runs},
};

/// Returns the SVG of a run, or `None` if the run lacks the figures.
type Render = fn(&StoredRun) -> Option<String>;

/// Writes each plot that has a stored result. Fails if none has.
pub fn write(arguments: &Arguments) -> Result<(), BenchError> {
    let runs = stored_runs(&arguments.results);
    let plots: [(&Path, Render); 2] = [(&arguments.plot, pods::render), (&arguments.languages_plot, languages::render)];

    let mut written = 0;
    for (output, render) in plots {
        let Some(svg) = runs.iter().find_map(render) else {
            progress(&format!("skipped {}: no stored result has its figures", output.display()));
            continue;
        };
        fs::write(output, svg).map_err(BenchError::file(output))?;
        progress(&format!("wrote {}", output.display()));
        written += 1;
    }

    if written == 0 {
        let results = arguments.results.display();
        return Err(BenchError::Other(format!(
            "failed to find a result to plot in {results}: run `bench languages`, or `bench pods` with several counts"
        )));
    }
    Ok(())
}
