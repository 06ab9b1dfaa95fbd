//! Prints rows in aligned columns.

use std::iter;

use cli_base::output::print_line;
use component_base::errors::printable;

/// A longer cell shifts the rest of its own row, instead of padding all other rows.
const WIDTH_MAX: usize = 256;
const GAP: usize = 3;

/// Prints a table whose rows have the length of the header. Control characters are replaced.
pub fn print_table<Row: AsRef<[String]>>(header: &[impl ToString], rows: impl IntoIterator<Item = Row>) {
    let header: Vec<String> = header.iter().map(ToString::to_string).collect();
    let rows: Vec<Row> = rows.into_iter().collect();
    let lines = || iter::once(&header[..]).chain(rows.iter().map(AsRef::as_ref));

    let mut widths = vec![0; header.len()];
    for line in lines() {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = cell.chars().count().clamp(*width, WIDTH_MAX);
        }
    }

    for line in lines() {
        let cells = line.iter().zip(&widths).map(|(cell, width)| format!("{:width$}{:GAP$}", printable(cell), ""));
        print_line(cells.collect::<String>().trim_end());
    }
}
