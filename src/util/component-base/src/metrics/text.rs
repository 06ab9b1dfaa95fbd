//! A writer for Prometheus' text format 0.0.4, for endpoints that must match the kubelet's or cAdvisor's.
//!
//! Everything else belongs in the [registry](super::Metrics). Its encoder cannot serve these endpoints: it writes only
//! OpenMetrics, and no sample timestamps, which metrics-server needs in order to compute rates.

use std::fmt::{Display, Write};

use jiff::Timestamp;

/// The `Content-Type` of the output.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The type of a metric family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricType {
    /// A value that only increases. The family's name includes the `_total` suffix.
    Counter,
    /// A value that can also decrease.
    Gauge,
}

/// Builds an exposition. Label values and help texts are escaped; metric and label names must be valid already.
///
/// ```no_run
/// # use component_base::metrics::text::{MetricType, TextWriter};
/// let mut text = TextWriter::default();
/// text.family("requests_total", MetricType::Counter, "Requests by method.").sample(&[("method", "GET")], 7);
/// let body = text.finish();
/// ```
#[derive(Debug, Default)]
pub struct TextWriter {
    out: String,
    timestamp: Option<Timestamp>,
}

/// Writes the samples of one metric family, which the format requires to be contiguous.
#[derive(Debug)]
pub struct FamilyWriter<'a> {
    text: &'a mut TextWriter,
    name: &'a str,
}

impl TextWriter {
    /// Creates a writer that adds `timestamp` to every sample.
    pub fn with_timestamp(timestamp: Timestamp) -> Self {
        Self { out: String::new(), timestamp: Some(timestamp) }
    }

    /// Starts a metric family with its `HELP` and `TYPE` lines.
    pub fn family<'a>(&'a mut self, name: &'a str, metric_type: MetricType, help: &str) -> FamilyWriter<'a> {
        let help = help.replace('\\', r"\\").replace('\n', r"\n");
        let metric_type = match metric_type {
            MetricType::Counter => "counter",
            MetricType::Gauge => "gauge",
        };

        // Writing to a `String` cannot fail.
        let _ = writeln!(self.out, "# HELP {name} {help}\n# TYPE {name} {metric_type}");
        FamilyWriter { text: self, name }
    }

    /// Returns the exposition. Those with distinct families can be concatenated.
    pub fn finish(self) -> String {
        self.out
    }
}

impl FamilyWriter<'_> {
    /// Writes one sample, with its labels in the given order. `value` must format as a number.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        let TextWriter { out, timestamp } = &mut *self.text;
        out.push_str(self.name);

        for (index, (name, value)) in labels.iter().enumerate() {
            out.push(if index == 0 { '{' } else { ',' });
            out.push_str(name);
            out.push('=');
            push_quoted(out, value);
        }
        if !labels.is_empty() {
            out.push('}');
        }

        // Writing to a `String` cannot fail.
        let _ = match timestamp {
            Some(timestamp) => writeln!(out, " {value} {}", timestamp.as_millisecond()),
            None => writeln!(out, " {value}"),
        };
    }
}

fn push_quoted(out: &mut String, value: &str) {
    out.push('"');
    for character in value.chars() {
        match character {
            '\\' => out.push_str(r"\\"),
            '"' => out.push_str("\\\""),
            '\n' => out.push_str(r"\n"),
            other => out.push(other),
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_follow_the_header_of_their_family() {
        let mut text = TextWriter::default();
        let mut requests = text.family("requests_total", MetricType::Counter, "Requests.");
        requests.sample(&[("method", "GET"), ("code", "200")], 7);
        requests.sample(&[], 0.5);
        text.family("idle", MetricType::Gauge, "No samples.");

        let expected = "# HELP requests_total Requests.\n# TYPE requests_total counter\n\
                        requests_total{method=\"GET\",code=\"200\"} 7\nrequests_total 0.5\n\
                        # HELP idle No samples.\n# TYPE idle gauge\n";
        assert_eq!(text.finish(), expected);
    }

    #[test]
    fn timestamps_are_in_milliseconds() {
        let mut text = TextWriter::with_timestamp(Timestamp::from_second(90).unwrap());
        text.family("up", MetricType::Gauge, "Up.").sample(&[], 1);

        assert_eq!(text.finish().lines().last(), Some("up 1 90000"));
    }

    #[test]
    fn label_values_and_help_are_escaped() {
        let special = "a\\b\n\"c\"";
        let mut text = TextWriter::default();
        text.family("m", MetricType::Gauge, special).sample(&[("l", special)], 1);

        let expected = [r#"# HELP m a\\b\n"c""#, "# TYPE m gauge", r#"m{l="a\\b\n\"c\""} 1"#];
        assert_eq!(text.finish().lines().collect::<Vec<_>>(), expected);
    }
}
