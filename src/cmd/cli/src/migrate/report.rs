//! The findings, as text and as JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::Serialize;

use super::{Controller, site::Skipped};

/// Ordered with the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The object is rejected or has no effect, or a route is not served.
    Error,
    /// It behaves differently, or needs a step of its own.
    Warning,
    /// It depends on something that the input does not show.
    Note,
}

/// The object, option or file that a finding concerns. Fields that do not apply are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Subject {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub file: String,
}

impl Subject {
    pub fn file(path: &str) -> Self {
        Self { kind: "File".to_owned(), name: path.to_owned(), file: path.to_owned(), ..Self::default() }
    }

    /// Stands for all objects of a kind, so that they share one finding.
    pub fn all(kind: &str) -> Self {
        Self { kind: kind.to_owned(), name: "*".to_owned(), ..Self::default() }
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    pub severity: Severity,
    #[serde(flatten)]
    pub subject: Subject,
    /// A stable identifier in the style of an Event's reason.
    pub reason: String,
    pub message: String,
    /// Empty if the message includes it.
    pub fix: String,
}

/// Sorted, and without duplicates.
#[derive(Debug, Default, Serialize)]
pub struct Findings(pub BTreeSet<Finding>);

impl Findings {
    pub fn add(&mut self, severity: Severity, subject: &Subject, reason: &str, message: impl Into<String>, fix: &str) {
        self.0.insert(Finding {
            severity,
            subject: subject.clone(),
            reason: reason.to_owned(),
            message: message.into(),
            fix: fix.to_owned(),
        });
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    pub ingress: Controller,
    pub ingress_reason: &'static str,
    pub k3s_files: Vec<String>,
    /// The content of Coracle's `config.yaml`.
    pub configuration: String,
    pub options: Findings,
    pub objects: usize,
    pub routes: usize,
    pub skipped: Vec<Skipped>,
    pub findings: Findings,
}

impl Report {
    /// Whether a finding is at least as bad as `threshold`.
    pub fn has(&self, threshold: Severity) -> bool {
        self.all().any(|finding| finding.severity <= threshold)
    }

    fn all(&self) -> impl Iterator<Item = &Finding> {
        self.options.0.iter().chain(&self.findings.0)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let controller = match self.ingress {
            Controller::Traefik => "Traefik",
            Controller::BuiltIn => "the built-in controller",
        };
        writeln!(f, "Ingress: {controller}, because {}.\n", self.ingress_reason)?;

        let source = match self.k3s_files.as_slice() {
            [] => "k3s's defaults; pass its configuration with --k3s-config".to_owned(),
            files => files.join(", "),
        };
        writeln!(f, "# {}, from {source}\n{}", daemon::DEFAULT_FILE, self.configuration)?;
        for finding in self.all() {
            writeln!(f, "{finding}")?;
        }

        let mut skipped = BTreeMap::<&str, usize>::new();
        for file in &self.skipped {
            *skipped.entry(file.reason).or_default() += 1;
        }
        if !skipped.is_empty() {
            let counts: Vec<String> = skipped.iter().map(|(reason, count)| format!("{reason}: {count}")).collect();
            writeln!(f, "Files skipped in whole or in part: {}. `-o json` lists them.", counts.join(", "))?;
        }

        let [errors, warnings, notes] = [Severity::Error, Severity::Warning, Severity::Note]
            .map(|severity| self.all().filter(|finding| finding.severity == severity).count());
        let Self { objects, routes, .. } = self;
        write!(f, "Objects: {objects}, routes: {routes}, errors: {errors}, warnings: {warnings}, notes: {notes}")
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
            Severity::Note => "note",
        };
        let Subject { kind, namespace, name, file } = &self.subject;
        let separator = if namespace.is_empty() { "" } else { "/" };
        write!(f, "{severity}: {kind} {namespace}{separator}{name}")?;
        if !file.is_empty() && file != name {
            write!(f, " ({file})")?;
        }

        writeln!(f, "\n  {}", self.message)?;
        if !self.fix.is_empty() {
            writeln!(f, "  fix: {}", self.fix)?;
        }
        Ok(())
    }
}
