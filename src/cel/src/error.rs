//! Compile-time and evaluation errors.

use std::fmt::Write as _;

use thiserror::Error;

/// Maximum number of issues in a message, each of which quotes a line of the source.
const ISSUES_MAX: usize = 100;

/// A syntax or type error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Issue {
    /// Byte offset in the source, or `None` if it applies to the whole expression.
    pub(crate) offset: Option<usize>,
    pub(crate) message: String,
}

impl Issue {
    pub(crate) fn new(offset: usize, message: String) -> Self {
        Self { offset: Some(offset), message }
    }

    pub(crate) fn too_complex() -> Self {
        Self::unlocated("expression is too complex".into())
    }

    pub(crate) fn unlocated(message: String) -> Self {
        Self { offset: None, message }
    }
}

/// The issues that prevent an expression from compiling.
///
/// The message is formatted as by cel-go: each issue with its position, its source line and a caret. kube-apiserver
/// puts `compilation failed: ` before it.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct CompileError(String);

impl CompileError {
    pub(crate) fn new(source: &str, issues: &[Issue]) -> Self {
        let mut message = String::new();
        for (index, issue) in issues.iter().take(ISSUES_MAX).enumerate() {
            if index > 0 {
                message.push('\n');
            }
            write_issue(&mut message, source, issue);
        }
        if issues.len() > ISSUES_MAX {
            let _ = write!(message, "\n{} more errors were truncated", issues.len() - ISSUES_MAX);
        }
        Self(message)
    }
}

fn write_issue(out: &mut String, source: &str, issue: &Issue) {
    let Some(offset) = issue.offset.map(|offset| offset.min(source.len())) else {
        let _ = write!(out, "ERROR: <input>:-1:0: {}", issue.message);
        return;
    };

    if source.is_empty() {
        let _ = write!(out, "ERROR: <input>:1:0: {}", issue.message);
        return;
    }

    let before = source.get(..offset).unwrap_or(source);
    let (line, start) = (before.matches('\n').count() + 1, before.rfind('\n').map_or(0, |end| end + 1));
    let prefix = source.get(start..offset).unwrap_or_default();
    let column = prefix.chars().count();
    let source_line = source[start..].split('\n').next().unwrap_or_default().replace('\t', " ");
    let _ = write!(out, "ERROR: <input>:{line}:{}: {}\n | {source_line}\n | ", column + 1, issue.message);

    // Multi-byte characters get full-width dots, so that the caret lines up.
    out.extend(prefix.chars().map(|c| if c.len_utf8() > 1 { '\u{ff0e}' } else { '.' }));
    out.push(if source[offset..].chars().next().is_some_and(|c| c.len_utf8() > 1) { '\u{ff3e}' } else { '^' });
}

/// An evaluation error. The messages match kube-apiserver.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum EvalError {
    /// The runtime cost exceeded the limit.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostExceeded,
    /// No overload accepts the runtime types of the operands.
    #[error("no such overload")]
    NoSuchOverload,
    /// The activation has no variable of this name.
    #[error("no such attribute(s): {0}")]
    NoSuchAttribute(String),
    /// A map or object lacks this key.
    #[error("no such key: {0}")]
    NoSuchKey(String),
    /// Any other error, with its message.
    #[error("{0}")]
    Other(String),
}

impl EvalError {
    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::Other(message.into())
    }
}
