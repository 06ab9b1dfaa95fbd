//! Limits the reads that run on the guest's async thread, which saves the hand-off to a blocking thread and back.
//!
//! Other containers share that thread, so an inline read must neither wait nor run for long. It is a cached statement whose
//! bytecode has been inspected. It fails on a page that is not in memory, a lock, a recompilation or one of the limits here, and then
//! runs again on a blocking thread.

use rusqlite::Connection;

use super::{Error, heap::with_overdraft};

/// The budget of virtual machine instructions.
pub(super) const MAX_INSTRUCTIONS: i32 = 5000;

/// The largest block that SQLite may allocate. This limits the size of values, and so the time of one instruction.
pub(super) const MAX_ALLOCATION_BYTES: usize = 16 << 10;

/// SQLite checks the budget only in loops, so the code between them is limited too.
const MAX_PROGRAM_LENGTH: usize = 500;

/// The functions whose time is linear in the size of their arguments. Others, such as `like` and `trim`, are quadratic.
#[rustfmt::skip]
const FUNCTIONS: &[&str] = &[
    "abs", "avg", "count", "date", "datetime", "length", "lower", "max", "min", "nullif", "round", "substr", "sum", "total",
    "typeof", "unixepoch", "upper",
];

/// Returns whether every instruction of the query `sql` takes a bounded time. Unlike the authorizer, the bytecode also shows
/// the functions of generated columns.
pub(super) fn is_bounded(connection: &Connection, sql: &str) -> Result<bool, Error> {
    let mut explain = connection.prepare(&format!("EXPLAIN {sql}"))?;
    let mut program = explain.raw_query();
    for _ in 0..MAX_PROGRAM_LENGTH {
        let Some(instruction) = program.next()? else { return Ok(true) };
        let text = |column: &str| instruction.get_ref(column).ok().and_then(|value| value.as_str().ok());

        let is_bounded = with_overdraft(|| match text("opcode") {
            // `Count` walks a whole table, and `VOpen` starts the code of a virtual table.
            None | Some("Count" | "VOpen") => false,
            // The operand has the form `NAME(ARITY)`.
            Some(opcode) if opcode.contains("Func") || opcode.starts_with("Agg") => text("p4")
                .and_then(|operand| operand.split_once('('))
                .is_some_and(|(name, _)| FUNCTIONS.contains(&name)),
            Some(_) => true,
        })?;
        if !is_bounded {
            break;
        }
    }
    Ok(false)
}
