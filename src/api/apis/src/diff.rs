//! Unified diffs of indented JSON, as kube-apiserver includes them in errors about immutable fields.

use std::{collections::HashMap, fmt::Write as _, ops::Range};

/// Lines of context around each change.
const CONTEXT: usize = 3;
/// Maximum number of lines to compare. The time grows with their cube.
const LINES_MAX: usize = 400;

/// Diffs two compact JSON strings, whose fields are in Go order. Returns an empty string if they are equal.
pub(crate) fn diff_json(old: &str, new: &str) -> String {
    if old == new {
        return String::new();
    }
    unified(&indent(old), &indent(new))
}

/// Indents JSON like Go's `json.Indent` with an indent of one space.
fn indent(compact: &str) -> String {
    let mut out = String::with_capacity(compact.len() * 2);
    let mut depth = 0usize;
    let mut quoted = false;
    let mut escaped = false;
    let line = |out: &mut String, depth: usize| {
        out.push('\n');
        out.extend(std::iter::repeat_n(' ', depth));
    };

    let mut chars = compact.chars().peekable();
    while let Some(c) = chars.next() {
        if quoted {
            out.push(c);
            quoted = c != '"' || escaped;
            escaped = c == '\\' && !escaped;
            continue;
        }

        match c {
            '{' | '[' => {
                out.push(c);
                if let Some(end @ ('}' | ']')) = chars.peek().copied() {
                    out.push(end);
                    chars.next();
                } else {
                    depth += 1;
                    line(&mut out, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                line(&mut out, depth);
                out.push(c);
            }
            ',' => {
                out.push(c);
                line(&mut out, depth);
            }
            ':' => out.push_str(": "),
            c => {
                quoted = c == '"';
                out.push(c);
            }
        }
    }

    out
}

/// A run of lines that is either equal in both inputs or changed.
#[derive(Debug, Clone)]
struct Run {
    equal: bool,
    old: Range<usize>,
    new: Range<usize>,
}

/// Formats a unified diff.
fn unified(old: &str, new: &str) -> String {
    let old: Vec<&str> = old.split('\n').collect();
    let new: Vec<&str> = new.split('\n').collect();
    if old.len().max(new.len()) > LINES_MAX {
        return "(too large to compare)".into();
    }

    let mut out = String::new();
    for hunk in hunks(diff_runs(&old, &new)) {
        let (Some(first), Some(last)) = (hunk.first(), hunk.last()) else { continue };
        let hunk_range = |range: Range<usize>| match range.len() {
            1 => format!("{}", range.start + 1),
            0 => format!("{},0", range.start),
            length => format!("{},{length}", range.start + 1),
        };

        let before = first.old.start..last.old.end;
        let after = first.new.start..last.new.end;
        let _ = writeln!(out, "@@ -{} +{} @@", hunk_range(before), hunk_range(after));
        for run in &hunk {
            if run.equal {
                for line in &old[run.old.clone()] {
                    let _ = writeln!(out, " {line}");
                }
                continue;
            }

            for line in &old[run.old.clone()] {
                let _ = writeln!(out, "-{line}");
            }
            for line in &new[run.new.clone()] {
                let _ = writeln!(out, "+{line}");
            }
        }
    }

    out
}

/// Splits both inputs into alternating equal and changed runs.
fn diff_runs(old: &[&str], new: &[&str]) -> Vec<Run> {
    let mut positions: HashMap<&str, Vec<usize>> = HashMap::new();
    for (index, line) in new.iter().enumerate() {
        positions.entry(line).or_default().push(index);
    }

    let mut matches = Vec::new();
    let mut pending = vec![(0..old.len(), 0..new.len())];
    while let Some((left, right)) = pending.pop() {
        let (old_index, new_index, length) = longest_match(old, &positions, left.clone(), right.clone());
        if length > 0 {
            matches.push((old_index, new_index, length));
            pending.push((left.start..old_index, right.start..new_index));
            pending.push((old_index + length..left.end, new_index + length..right.end));
        }
    }

    matches.sort_unstable();
    matches.push((old.len(), new.len(), 0));

    let mut runs: Vec<Run> = Vec::new();
    let mut old_index = 0;
    let mut new_index = 0;
    for (start, new_start, length) in matches {
        if old_index < start || new_index < new_start {
            runs.push(Run { equal: false, old: old_index..start, new: new_index..new_start });
        }

        old_index = start + length;
        new_index = new_start + length;
        match runs.last_mut() {
            Some(last) if last.equal && last.old.end == start && last.new.end == new_start => {
                last.old.end = old_index;
                last.new.end = new_index;
            }
            _ if length > 0 => runs.push(Run { equal: true, old: start..old_index, new: new_start..new_index }),
            _ => {}
        }
    }

    runs
}

/// Finds the longest run common to both ranges, preferring the earliest. Returns (old start, new start, length).
fn longest_match(
    old: &[&str],
    positions: &HashMap<&str, Vec<usize>>,
    left: Range<usize>,
    right: Range<usize>,
) -> (usize, usize, usize) {
    let mut best = (left.start, right.start, 0);
    let mut lengths: HashMap<usize, usize> = HashMap::new();
    for old_index in left {
        let mut next = HashMap::new();
        for new_index in
            positions.get(old[old_index]).into_iter().flatten().copied().filter(|new_index| right.contains(new_index))
        {
            let length =
                new_index.checked_sub(1).and_then(|previous| lengths.get(&previous)).copied().unwrap_or_default() + 1;
            next.insert(new_index, length);
            if length > best.2 {
                best = (old_index + 1 - length, new_index + 1 - length, length);
            }
        }
        lengths = next;
    }

    best
}

/// Groups runs into hunks. Changes that are at most twice the context apart share a hunk.
fn hunks(mut runs: Vec<Run>) -> Vec<Vec<Run>> {
    if let Some(first) = runs.first_mut().filter(|first| first.equal) {
        first.old.start = first.old.start.max(first.old.end.saturating_sub(CONTEXT));
        first.new.start = first.new.start.max(first.new.end.saturating_sub(CONTEXT));
    }

    if let Some(last) = runs.last_mut().filter(|last| last.equal) {
        last.old.end = last.old.end.min(last.old.start + CONTEXT);
        last.new.end = last.new.end.min(last.new.start + CONTEXT);
    }

    let mut hunks = Vec::new();
    let mut hunk: Vec<Run> = Vec::new();
    for mut run in runs {
        if run.equal && run.old.len() > 2 * CONTEXT {
            let mut head = run.clone();
            head.old.end = head.old.end.min(head.old.start + CONTEXT);
            head.new.end = head.new.end.min(head.new.start + CONTEXT);
            hunk.push(head);
            hunks.push(std::mem::take(&mut hunk));
            run.old.start = run.old.start.max(run.old.end.saturating_sub(CONTEXT));
            run.new.start = run.new.start.max(run.new.end.saturating_sub(CONTEXT));
        }
        hunk.push(run);
    }

    if !hunk.is_empty() && !matches!(hunk.as_slice(), [only] if only.equal) {
        hunks.push(hunk);
    }
    hunks
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn change_is_shown_with_three_lines_of_context() {
        let old = r#"{"A":1,"B":[1,2],"C":{},"D":null,"E":"x,y:{","F":1}"#;
        let new = r#"{"A":1,"B":[1,2],"C":{},"D":5,"E":"x,y:{","F":1}"#;
        let expected = "@@ -5,7 +5,7 @@\n   2\n  ],\n  \"C\": {},\n- \"D\": null,\n+ \"D\": 5,\n  \"E\": \"x,y:{\",\n  \"F\": 1\n }\n";
        assert_eq!(diff_json(old, new), expected);
        assert_eq!(diff_json(old, old), "");
    }

    proptest! {
        #[test]
        fn runs_transform_old_input_into_new(old in "[ab\n]{0,40}", new in "[ab\n]{0,40}") {
            let old_lines: Vec<_> = old.split('\n').collect();
            let new_lines: Vec<_> = new.split('\n').collect();
            let runs = diff_runs(&old_lines, &new_lines);
            let mut result = Vec::new();
            for run in &runs {
                if run.equal {
                    prop_assert_eq!(&old_lines[run.old.clone()], &new_lines[run.new.clone()]);
                }
                result.extend_from_slice(&new_lines[run.new.clone()]);
            }
            prop_assert_eq!(result, new_lines);
            prop_assert_eq!(runs.iter().map(|run| run.old.len()).sum::<usize>(), old_lines.len());
        }
    }
}
