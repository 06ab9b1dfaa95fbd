//! Separates the directions of a migration that has both in one file, as dbmate, goose and sql-migrate write it.

use crate::splitter::Splitter;

/// The words that those tools put beside the direction, as in `-- +goose Down` and `-- migrate:down`.
const TOOL_WORDS: [&str; 2] = ["goose", "migrate"];
/// tern has no marker for the start of a file.
const TERN_SEPARATOR: &str = "---- create above / drop below ----";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

/// Returns `sql` with the lines of its down sections left empty, so that errors keep their line numbers.
pub(super) fn up(sql: &str) -> String {
    let mut text = String::with_capacity(sql.len());
    let mut splitter = Splitter::default();
    let mut direction = Direction::Up;
    for line in sql.split_inclusive('\n') {
        let is_between_statements = direction == Direction::Down || splitter.is_idle();
        direction = marker(line, is_between_statements).unwrap_or(direction);
        if direction == Direction::Up {
            splitter.push(line);
            text += line;
        } else if line.ends_with('\n') {
            text.push('\n');
        }
    }
    text
}

/// Returns the direction that `line` starts. A tool's own marker counts anywhere, as it does for that tool. A bare `-- Down` counts
/// only between statements, because elsewhere it may describe a column.
fn marker(line: &str, is_between_statements: bool) -> Option<Direction> {
    if line.trim() == TERN_SEPARATOR {
        return Some(Direction::Down);
    }

    let comment = line.trim_start().strip_prefix("--")?.to_ascii_lowercase();
    let words = Vec::from_iter(comment.split(|it: char| !it.is_ascii_alphanumeric()).filter(|word| !word.is_empty()));
    // Punctuation sets a marker apart from a sentence that starts with the same words.
    let is_marked = comment.trim_start().starts_with('+') || comment.trim_start().starts_with("migrate:");
    let word = match words[..] {
        [tool, word, ..] if is_marked && TOOL_WORDS.contains(&tool) => word,
        [word] | [word, "migration"] | ["migrate", word] if is_between_statements => word,
        _ => return None,
    };

    match word {
        "up" | "ups" => Some(Direction::Up),
        "down" | "downs" | "undo" => Some(Direction::Down),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn down_section_of_each_tool_is_left_out() {
        for (start, end) in [
            ("-- migrate:up", "-- migrate:down"),
            ("-- migrate:up transaction:false", "--migrate:down transaction:false"),
            ("-- +goose Up", "  -- +goose down"),
            ("-- +migrate Up", "-- +migrate Down notransaction"),
            ("-- Up", "-- Down"),
            ("-- Up Migration", "-- Down Migration"),
            ("-- !Ups", "-- !Downs"),
            ("", "-- //@UNDO"),
            ("", TERN_SEPARATOR),
        ] {
            let up_section = format!("{start}\nCREATE TABLE t (x);\n");
            let down_section = format!("{end}\n-- +goose StatementBegin\nDROP TABLE t;\n");
            assert_eq!(up(&format!("{up_section}{down_section}")), format!("{up_section}\n\n\n"), "{end}");
            if !start.is_empty() {
                assert_eq!(up(&format!("{down_section}{up_section}")), format!("\n\n\n{up_section}"), "{end}");
            }
        }
    }

    #[test]
    fn marker_of_a_tool_ends_a_statement_without_a_semicolon() {
        assert_eq!(up("CREATE TABLE t (x)\n-- migrate:down\nDROP TABLE t"), "CREATE TABLE t (x)\n\n");
    }

    #[test]
    fn other_comments_are_no_markers() {
        let sql =
            "-- migrate down to one table\n-- down votes\nCREATE TABLE votes (\n-- down\nd);\nSELECT '\n-- Down\n';";
        assert_eq!(up(sql), sql);
    }
}

#[cfg(test)]
mod fuzz {
    use fuzzer::Fuzzer;

    #[test]
    fn migration_sections() {
        let seeds = ["-- +goose Up\nSELECT 'é\n-- Down\n';\n-- migrate:down\nDROP TABLE t;\n-- Up\nSELECT 1"];
        Fuzzer::new("migration_sections", seeds).run(|input| {
            let sql = String::from_utf8_lossy(input);
            let up = super::up(&sql);
            assert_eq!(up.matches('\n').count(), sql.matches('\n').count());
            assert!(up.split('\n').zip(sql.split('\n')).all(|(kept, line)| kept.is_empty() || kept == line));
            Ok(())
        });
    }
}
