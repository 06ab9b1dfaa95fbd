//! Limits the statements that run on the guest's async thread, which saves the hand-off to a blocking thread and back.
//!
//! Other containers share that thread, so an inline statement must neither wait nor run for long. It is a cached one whose
//! bytecode has been inspected. It fails on a page that is not in memory, a lock, a recompilation, a commit that cannot join a
//! group or one of the limits here, and then runs again on a blocking thread.

use rusqlite::{Connection, limits::Limit};

use super::{Error, heap::with_overdraft};

/// The budget of virtual machine instructions.
pub(super) const MAX_INSTRUCTIONS: i32 = 5000;

/// The largest block that SQLite may allocate. This limits the size of values, and so the time of one instruction.
pub(super) const MAX_ALLOCATION_BYTES: usize = 16 << 10;

/// SQLite checks the budget only in loops, so the code between them is limited too.
const MAX_PROGRAM_LENGTH: usize = 500;

/// The functions whose time is linear in the size of their arguments. Others, such as `trim`, are quadratic.
#[rustfmt::skip]
const FUNCTIONS: &[&str] = &[
    "abs", "avg", "count", "current_date", "current_time", "current_timestamp", "date", "datetime", "length", "lower", "max",
    "min", "nullif", "round", "substr", "sum", "total", "typeof", "unixepoch", "upper",
];

/// The functions whose time is the product of the lengths of a value and a pattern. A program without a loop may call them.
const MATCH_FUNCTIONS: &[&str] = &["glob", "like"];
const MAX_MATCHES: usize = 4;
const MAX_PATTERN_BYTES: i32 = 64;

/// Every loop or subroutine has one of these opcodes.
const LOOP_OPCODES: &[&str] = &["Gosub", "Next", "Prev", "Program", "Rewind", "SorterNext", "Yield"];

/// Returns whether every instruction of the statement `sql` takes a bounded time. Unlike the authorizer, the bytecode also shows
/// the functions of generated columns and triggers.
pub(super) fn is_bounded(connection: &Connection, sql: &str) -> Result<bool, Error> {
    let mut explain = connection.prepare(&format!("EXPLAIN {sql}"))?;
    let mut program = explain.raw_query();
    let mut has_loop = false;
    let mut matches = 0;
    for _ in 0..MAX_PROGRAM_LENGTH {
        let Some(instruction) = program.next()? else {
            return Ok(matches <= if has_loop { 0 } else { MAX_MATCHES });
        };
        let text = |column: &str| instruction.get_ref(column).ok().and_then(|value| value.as_str().ok());

        let is_bounded = with_overdraft(|| match text("opcode") {
            // `Count` walks a whole table, and the others start the code of a virtual table.
            None | Some("Count" | "VBegin" | "VOpen" | "VUpdate") => false,
            Some(opcode) if opcode.contains("Func") || opcode.starts_with("Agg") => {
                // The operand has the form `NAME(ARITY)`.
                let name = text("p4").and_then(|operand| operand.split('(').next()).unwrap_or_default();
                let is_match = MATCH_FUNCTIONS.contains(&name);
                matches += usize::from(is_match);
                is_match || FUNCTIONS.contains(&name)
            }
            Some(opcode) => {
                has_loop |= LOOP_OPCODES.contains(&opcode);
                true
            }
        })?;
        if !is_bounded {
            break;
        }
    }
    Ok(false)
}

/// Runs `work`, in which a match with a long pattern fails.
pub(super) fn with_short_patterns<T>(
    connection: &Connection,
    work: impl FnOnce() -> Result<T, Error>,
) -> Result<T, Error> {
    let usual = connection.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, MAX_PATTERN_BYTES)?;
    let result = work();
    connection.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, usual)?;
    result
}
