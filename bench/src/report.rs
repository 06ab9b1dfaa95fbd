//! Benchmark results, printed as a table and saved as JSON.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Serialize;
use serde_json::{Value, json};

use crate::error::BenchError;

/// One result. The field names are the keys in the result files.
#[derive(Debug, Serialize)]
struct Measurement {
    what: String,
    unit: &'static str,
    /// The median, if there are several samples.
    value: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    p99: Option<f64>,
    samples: usize,
}

/// The results of one run.
#[derive(Debug)]
pub struct Report {
    machine: Value,
    dir: PathBuf,
    figures: Vec<Measurement>,
}

/// Returns the quantile `q` (0 to 1) of sorted samples.
fn quantile(sorted: &[f64], q: f64) -> f64 {
    let last = sorted.len().saturating_sub(1);
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "an index below the length")]
    let index = (last as f64 * q).round() as usize;
    sorted.get(index).copied().unwrap_or(f64::NAN)
}

fn sorted_milliseconds(times: &[Duration]) -> Vec<f64> {
    let mut sorted: Vec<f64> = times.iter().map(|time| time.as_secs_f64() * 1e3).collect();
    sorted.sort_by(f64::total_cmp);
    sorted
}

/// Returns the median, or NaN if there are no values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    sorted.sort_by(f64::total_cmp);
    quantile(&sorted, 0.5)
}

/// Returns the 99th percentile of latency samples, in milliseconds.
pub fn p99(times: &[Duration]) -> f64 {
    quantile(&sorted_milliseconds(times), 0.99)
}

impl Report {
    /// Creates an empty report for the host described by `machine`, to be saved in `dir`.
    pub fn new(machine: Value, dir: &Path) -> Self {
        Self { machine, dir: dir.to_owned(), figures: Vec::new() }
    }

    /// Records a single value.
    pub fn record(&mut self, what: impl Into<String>, unit: &'static str, value: f64) {
        self.figures.push(Measurement { what: what.into(), unit, value, p99: None, samples: 1 });
    }

    /// Records the median and p99 of latency samples, in milliseconds.
    pub fn record_latencies(&mut self, what: impl Into<String>, times: &[Duration]) {
        let sorted = sorted_milliseconds(times);
        let figure = Measurement {
            what: what.into(),
            unit: "ms",
            value: quantile(&sorted, 0.5),
            p99: Some(quantile(&sorted, 0.99)),
            samples: sorted.len(),
        };
        self.figures.push(figure);
    }

    /// Prints the table.
    #[expect(clippy::print_stdout, reason = "the table is the command's output")]
    pub fn print(&self) {
        if self.figures.is_empty() {
            return;
        }

        let width = self.figures.iter().map(|figure| figure.what.len()).max().unwrap_or_default();
        println!("{:width$}  {:>12}  {:>10}  {:11}  samples", "figure", "median", "p99", "unit");
        for Measurement { what, unit, value, p99, samples } in &self.figures {
            let p99 = p99.map(|p99| format!("{p99:.2}")).unwrap_or_default();
            println!("{what:width$}  {value:>12.2}  {p99:>10}  {unit:11}  {samples}");
        }
    }

    /// Saves the figures so far, in a file that is named by the time of the run.
    pub fn save(&self) -> Result<(), BenchError> {
        if self.figures.is_empty() {
            return Ok(());
        }

        let dir = &self.dir;
        fs::create_dir_all(dir).map_err(BenchError::file(dir))?;
        let time = self.machine["time"].as_str().unwrap_or("unknown").replace(':', "-");
        let path = dir.join(format!("{time}.json"));
        let document = json!({"machine": self.machine, "figures": self.figures});
        fs::write(&path, format!("{document:#}\n")).map_err(BenchError::file(&path))
    }
}

/// Prints a progress message to stderr.
#[expect(clippy::print_stderr, reason = "progress is shown to the user")]
pub fn progress(text: &str) {
    eprintln!("{text}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_report_median_and_p99() {
        let times: Vec<Duration> = (1..=101).map(Duration::from_millis).collect();
        let mut report = Report::new(Value::Null, Path::new("unused"));
        report.record_latencies("t", &times);
        assert!((report.figures[0].value - 51.0).abs() < 1e-6);
        assert!((report.figures[0].p99.expect("latencies have a p99") - 100.0).abs() < 1e-6);
    }
}
