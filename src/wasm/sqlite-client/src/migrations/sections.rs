//! Separates the directions of a migration that has both in one file, as dbmate, goose and sql-migrate write it.

use crate::splitter::Splitter;

/// The words that those tools put beside the direction, as in `-- +goose Down` and `-- migrate:down`.
const TOOL_WORDS: [&str; 2] = ["goose", "migrate"];
/// tern has no marker for the start of a file.
const TERN_SEPARATOR: &str = "---- create above / drop below ----";
/// Nor has MyBatis.
const MYBATIS_SEPARATOR: &str = "//@undo";

/// It is not certain which statements of a migration should run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum SectionError {
    #[error(
        "the comment on line {0} may or may not start a section; reword it, or start the file with `-- Up` and its down \
         section with `-- Down`"
    )]
    Ambiguous(usize),
    #[error("line {0} starts a section inside a comment or string; close that first, or remove the line")]
    Quoted(usize),
    #[error("a comment or string is not closed, and would hide the rest of the file")]
    Unclosed,
    #[error("goose's ENVSUB on line {0} is not supported; write the values into the file")]
    Substitution(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

/// A comment line that is more than a comment to some tool.
enum Marker {
    /// Only a tool's marker looks like this, as in `-- +goose Down`.
    Tool(Direction),
    /// `-- Up` or `-- Down`, which may also be a heading, or describe a column.
    Bare(Direction),
    /// It suggests a down section, but no tool reads it as one.
    Undo,
    /// goose would expand environment variables from here on.
    Substitution,
}

/// Returns `sql` with the lines of its down sections left empty, so that errors keep their line numbers.
pub(super) fn up(sql: &str) -> Result<String, SectionError> {
    let mut text = String::with_capacity(sql.len());
    let mut splitter = Splitter::default();
    let mut direction = Direction::Up;
    let mut has_statement = false;
    let mut has_leading_up = false;
    for (line, number) in sql.split_inclusive('\n').zip(1..) {
        let next = match Marker::parse(line) {
            Some(Marker::Substitution) => return Err(SectionError::Substitution(number)),
            // A tool's marker also ends a statement that lacks its semicolon.
            Some(Marker::Tool(next)) => next,
            // Inside a statement that runs, any other comment is only a comment.
            Some(_) if direction == Direction::Up && !splitter.is_idle() => direction,
            Some(Marker::Bare(Direction::Up)) if direction == Direction::Up => {
                has_leading_up |= !has_statement;
                direction
            }
            Some(Marker::Bare(next)) if has_leading_up || next == direction => next,
            Some(Marker::Undo) if direction == Direction::Down => direction,
            Some(Marker::Bare(_) | Marker::Undo) => return Err(SectionError::Ambiguous(number)),
            None => direction,
        };
        if next != direction {
            if splitter.is_quoted() {
                return Err(SectionError::Quoted(number));
            }
            splitter = Splitter::default();
            direction = next;
        }

        has_statement |= !splitter.push(line).is_empty();
        if direction == Direction::Up {
            text += line;
        } else if line.ends_with('\n') {
            text.push('\n');
        }
    }

    if direction == Direction::Up && splitter.is_quoted() {
        return Err(SectionError::Unclosed);
    }
    Ok(text)
}

impl Marker {
    fn parse(line: &str) -> Option<Self> {
        let comment = line.trim_start().strip_prefix("--")?.trim().to_ascii_lowercase();
        if line.trim() == TERN_SEPARATOR || comment == MYBATIS_SEPARATOR {
            return Some(Self::Tool(Direction::Down));
        }

        let words = comment.split(|it: char| !it.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        // Punctuation sets a marker apart from a sentence that starts with the same words.
        let is_marked = comment.starts_with('+') || comment.starts_with("migrate:");
        let (word, is_bare) = match Vec::from_iter(words)[..] {
            ["goose", "envsub", "on"] if is_marked => return Some(Self::Substitution),
            [tool, word, ..] if is_marked && TOOL_WORDS.contains(&tool) => (word, comment.starts_with("migrate: ")),
            [word] | [word, "migration"] | ["migrate", word] => (word, true),
            _ => return None,
        };

        let direction = match word {
            "up" | "ups" => Direction::Up,
            "down" | "downs" => Direction::Down,
            "undo" => return Some(Self::Undo),
            _ => return None,
        };
        Some(if is_bare { Self::Bare(direction) } else { Self::Tool(direction) })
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
            assert_eq!(up(&format!("{up_section}{down_section}")), Ok(format!("{up_section}\n\n\n")), "{end}");
            if !start.is_empty() {
                let reversed = format!("{start}\n{down_section}{up_section}");
                assert_eq!(up(&reversed), Ok(format!("{start}\n\n\n\n{up_section}")), "{end}");
            }
        }
    }

    #[test]
    fn marker_of_a_tool_ends_a_statement_without_a_semicolon() {
        assert_eq!(up("CREATE TABLE t (x)\n-- migrate:down\nDROP TABLE t").unwrap(), "CREATE TABLE t (x)\n\n");
    }

    #[test]
    fn other_comments_are_no_markers() {
        let sql =
            "-- migrate down to one table\n-- down votes\nCREATE TABLE votes (\n-- down\nd);\nSELECT '\n-- Down\n';";
        assert_eq!(up(sql).unwrap(), sql);
    }

    #[test]
    fn file_that_could_lose_statements_is_rejected() {
        use SectionError::*;

        for (sql, error) in [
            ("A;\n-- Undo\nCREATE TABLE undo_log (x);", Ambiguous(2)),
            ("-- Up\nA;\n-- Undo\nCREATE TABLE undo_log (x);", Ambiguous(3)),
            ("-- Downs\nCREATE TABLE downs (x);", Ambiguous(1)),
            ("A;\n-- Up\nCREATE TABLE up (x);\n-- Down\nCREATE TABLE down (x);", Ambiguous(4)),
            ("-- +goose Up\nA;\n-- Down\nB;", Ambiguous(3)),
            ("A;\n-- migrate: down to one table\nB;", Ambiguous(2)),
            ("-- +goose Down\nA;\n-- Up\nDROP TABLE up;", Ambiguous(3)),
            ("A;\n/* We used to write\n-- +goose Down\n*/\nB;", Quoted(3)),
            ("INSERT INTO t VALUES ('\n-- migrate:down\n');", Quoted(2)),
            ("-- migrate:down\n/*\n-- migrate:up\n*/ DROP TABLE t;", Quoted(3)),
            ("A; /* Then:\nB;", Unclosed),
            ("-- +goose Up\n-- +goose ENVSUB ON\nINSERT INTO t VALUES ('${REGION}');", Substitution(2)),
        ] {
            assert_eq!(up(sql), Err(error), "{sql}");
        }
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
            let Ok(up) = super::up(&sql) else { return Ok(()) };
            assert_eq!(up.matches('\n').count(), sql.matches('\n').count());
            assert!(up.split('\n').zip(sql.split('\n')).all(|(kept, line)| kept.is_empty() || kept == line));
            Ok(())
        });
    }
}
