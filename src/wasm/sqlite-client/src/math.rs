//! SQLite's [math functions](https://sqlite.org/lang_mathfunc.html).
//!
//! rusqlite compiles SQLite without them, and only an environment variable changes that, which `cargo install` would not set.
//! Indexes and generated columns store the results, so these must equal those of SQLite's `func.c` bit for bit.

use std::f64::consts::PI;

use rusqlite::{
    Connection,
    functions::{Context, FunctionFlags},
    types::{Type, Value},
};

// Rust computes these with formulas of its own, which round differently.
unsafe extern "C" {
    safe fn acosh(x: f64) -> f64;
    safe fn asinh(x: f64) -> f64;
    safe fn atanh(x: f64) -> f64;
}

type Unary = fn(f64) -> f64;
type Binary = fn(f64, f64) -> f64;

/// These return an integer argument unchanged.
const ROUNDING: [(&str, Unary); 4] =
    [("ceil", f64::ceil), ("ceiling", f64::ceil), ("floor", f64::floor), ("trunc", f64::trunc)];

const UNARY: [(&str, Unary); 20] = [
    ("acos", f64::acos),
    ("acosh", |x| acosh(x)),
    ("asin", f64::asin),
    ("asinh", |x| asinh(x)),
    ("atan", f64::atan),
    ("atanh", |x| atanh(x)),
    ("cos", f64::cos),
    ("cosh", f64::cosh),
    ("degrees", |x| x * (180.0 / PI)),
    ("exp", f64::exp),
    ("ln", |x| positive(x).ln()),
    ("log", |x| positive(x).log10()),
    ("log10", |x| positive(x).log10()),
    ("log2", |x| positive(x).log2()),
    ("radians", |x| x * (PI / 180.0)),
    ("sin", f64::sin),
    ("sinh", f64::sinh),
    ("sqrt", f64::sqrt),
    ("tan", f64::tan),
    ("tanh", f64::tanh),
];

const BINARY: [(&str, Binary); 5] = [
    ("atan2", f64::atan2),
    ("log", |base, x| if base == 1.0 { f64::NAN } else { positive(x).ln() / positive(base).ln() }),
    ("mod", |x, y| x % y),
    ("pow", f64::powf),
    ("power", f64::powf),
];

/// Adds the functions to a connection. A result is NULL if an argument is not a number. SQLite also turns NaN into NULL.
pub(crate) fn register(connection: &Connection) -> rusqlite::Result<()> {
    // Without the last two flags, an untrusted schema could not use the functions in indexes, views or constraints.
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;

    for (name, function) in ROUNDING {
        connection.create_scalar_function(name, 1, flags, move |context| match context[0].numeric_type() {
            Type::Integer => context.get(0),
            _ => Ok(Value::from(number(context, 0).map(function))),
        })?;
    }
    for (name, function) in UNARY {
        connection.create_scalar_function(name, 1, flags, move |context| Ok(number(context, 0).map(function)))?;
    }
    for (name, function) in BINARY {
        connection.create_scalar_function(name, 2, flags, move |context| {
            Ok(number(context, 0).zip(number(context, 1)).map(|(x, y)| function(x, y)))
        })?;
    }
    connection.create_scalar_function("pi", 0, flags, |_| Ok(PI))
}

/// Returns an argument that is a number, or text that SQLite converts to one.
fn number(context: &mut Context<'_>, index: usize) -> Option<f64> {
    match context[index].numeric_type() {
        Type::Integer | Type::Real => context.get(index).ok(),
        _ => None,
    }
}

/// Limits the domain of a logarithm, which would be infinite at 0.
fn positive(x: f64) -> f64 {
    if x > 0.0 { x } else { f64::NAN }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open() -> Connection {
        crate::initialize();
        let connection = Connection::open_in_memory().unwrap();
        crate::configure(&connection).unwrap();
        connection
    }

    /// The expected values are from SQLite 3.55 with `SQLITE_ENABLE_MATH_FUNCTIONS`.
    #[test]
    fn results_and_their_types_equal_those_of_sqlite() {
        let connection = open();
        for (calls, expected) in [
            ("ceil(1.2), ceiling(-1.2), floor(-1.2), trunc(-1.8), floor(1e300)", "2.0, -1.0, -2.0, -1.0, 1e300"),
            ("ceil(9007199254740993), floor(' 7 '), trunc('7.0'), floor('1e1')", "9007199254740993, 7, 7.0, 10.0"),
            ("floor(NULL), floor('7x'), floor(''), sqrt(x'34'), sqrt('0x4')", "NULL, NULL, NULL, NULL, NULL"),
            ("pow(NULL, 0), pow(1, 'x'), log(2, '8x'), sqrt(-1), acos(2)", "NULL, NULL, NULL, NULL, NULL"),
            ("ln(0), log2(0), log(-1), log(1, 8), log(0, 8), mod(1, 0)", "NULL, NULL, NULL, NULL, NULL, NULL"),
            ("ln(1), log(1000), log10(100), log2('8'), log(2, 8), log(0.5, 8)", "0.0, 3.0, 2.0, 3.0, 3.0, -3.0"),
            ("sqrt('4'), pow(2, 10), power(4, '0.5'), mod(-7, 2), exp(1000)", "2.0, 1024.0, 2.0, -1.0, 1e999"),
            ("pi(), radians(180), degrees(atan2(1, 0)), degrees(atan(1))", "acos(-1), 2 * asin(1), 90.0, 45.0"),
            ("sin(1), cos(1), tan(1)", "0.8414709848078965, 0.5403023058681398, 1.5574077246549023"),
            ("sinh(1), cosh(1), tanh(1)", "1.1752011936438014, 1.5430806348152437, 0.7615941559557649"),
            ("asinh(1), acosh(1e308), atanh(0.5)", "0.881373587019543, 709.889355822726, 0.5493061443340548"),
        ] {
            let select = |list: &str| -> Vec<Value> {
                let values = |row: &rusqlite::Row<'_>| (0..row.as_ref().column_count()).map(|at| row.get(at)).collect();
                connection.query_row(&format!("SELECT {list}"), [], values).unwrap()
            };
            assert_eq!(select(calls), select(expected), "{calls}");
        }
    }

    #[test]
    fn untrusted_schema_can_use_the_functions() {
        let connection = open();
        let schema = "CREATE TABLE t (x CHECK (sqrt(x) < 9), root AS (sqrt(x)) STORED, turn DEFAULT (2 * pi()));
            CREATE INDEX i ON t (floor(x)) WHERE ln(x) > 0;
            CREATE VIEW v AS SELECT pow(root, 3) FROM t;
            INSERT INTO t (x) VALUES (4)";
        connection.execute_batch(schema).unwrap();

        assert_eq!(connection.query_row("SELECT * FROM v", [], |row| row.get(0)), Ok(8.0));
        assert!(connection.execute_batch("INSERT INTO t (x) VALUES (100)").is_err());
    }
}
