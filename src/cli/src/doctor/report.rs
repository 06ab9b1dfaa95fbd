//! The doctor's findings, as text and as JSON.

use std::fmt;

use serde::Serialize;
use serde_json::{Value, json};

/// The severity of a finding, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The check does not apply, or cannot be made.
    Skip,
    Ok,
    /// A feature is unavailable, or a failure is ahead.
    Warn,
    /// The node or the cluster does not work.
    Fail,
}

/// One result of a check. A check may have several.
#[derive(Debug, Serialize)]
pub struct Finding {
    check: &'static str,
    status: Status,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    fix: Option<String>,
}

impl Finding {
    /// Sets the action that resolves the finding.
    pub fn fix(&mut self, fix: impl Into<String>) {
        self.fix = Some(fix.into());
    }
}

/// All findings, in the order of their checks.
#[derive(Debug, Default)]
pub struct Report(Vec<Finding>);

impl Report {
    pub fn add(&mut self, check: &'static str, status: Status, message: impl Into<String>) -> &mut Finding {
        let index = self.0.len();
        self.0.push(Finding { check, status, message: message.into(), fix: None });
        &mut self.0[index]
    }

    pub fn ok(&mut self, check: &'static str, message: impl Into<String>) {
        self.add(check, Status::Ok, message);
    }

    pub fn skip(&mut self, check: &'static str, reason: impl Into<String>) {
        self.add(check, Status::Skip, reason);
    }

    /// Adds one of Coracle's own errors. Those that have a fix state it after a semicolon.
    pub fn add_error(&mut self, check: &'static str, status: Status, error: &dyn fmt::Display) {
        let text = error.to_string();
        let (message, fix) = text.split_once("; ").map_or((text.as_str(), None), |(message, fix)| (message, Some(fix)));
        self.add(check, status, message).fix = fix.map(str::to_owned);
    }

    /// Reports `check` as passed unless it has a finding.
    pub fn otherwise_ok(&mut self, check: &'static str, message: impl Into<String>) {
        if self.0.iter().all(|finding| finding.check != check) {
            self.ok(check, message);
        }
    }

    /// Returns the worst status.
    pub fn status(&self) -> Status {
        self.0.iter().map(|finding| finding.status).fold(Status::Ok, Status::max)
    }

    pub fn to_json(&self) -> Value {
        json!({"status": self.status(), "checks": self.0})
    }
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Messages quote API objects, which must not control the terminal.
        let printable = |text: &str| text.replace(char::is_control, " ");
        let width = self.0.iter().map(|finding| finding.check.len()).max().unwrap_or(0);

        for Finding { check, status, message, fix } in &self.0 {
            let label = match status {
                Status::Skip => "skip",
                Status::Ok => "ok",
                Status::Warn => "WARN",
                Status::Fail => "FAIL",
            };
            writeln!(formatter, "{label:<4}  {check:<width$}  {}", printable(message))?;
            if let Some(fix) = fix {
                writeln!(formatter, "      {:<width$}  fix: {}", "", printable(fix))?;
            }
        }

        let count = |status| self.0.iter().filter(|finding| finding.status == status).count();
        match [Status::Fail, Status::Warn].map(count) {
            [0, 0] => write!(formatter, "\nNo problems found"),
            [failures, warnings] => write!(formatter, "\nFailures: {failures}, warnings: {warnings}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_fixes_and_totals_but_no_control_characters() {
        let mut report = Report::default();
        report.add_error("pods", Status::Warn, &"a\x1b[2J\nb; delete it; or wait");
        report.otherwise_ok("pods", "none is stuck");
        report.otherwise_ok("kernel", "Linux 6.1");

        let expected = "WARN  pods    a [2J b\n              fix: delete it; or wait\nok    kernel  Linux 6.1\n\n\
                        Failures: 0, warnings: 1";
        assert_eq!(report.to_string(), expected);
        assert_eq!(report.to_json()["status"], "warn");
    }
}
