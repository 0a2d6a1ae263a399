//! Lines up the tables that commands print.

/// We pad a column to at most this many characters, so that one long value does not widen all rows.
const MAX_WIDTH: usize = 64;

/// Returns a line for each row, the first of which has the headings. The columns in `numbers` are
/// aligned to the right. This does not escape the cells.
pub fn table(rows: &[Vec<String>], numbers: &[usize]) -> Vec<String> {
    let width_of = |column: usize| {
        let widths = rows.iter().map(|row| row[column].chars().count());
        widths.max().unwrap_or(0).min(MAX_WIDTH)
    };
    let widths = Vec::from_iter((0..rows.first().map_or(0, Vec::len)).map(width_of));
    let pad = |(column, cell): (usize, &String)| match widths[column] {
        width if numbers.contains(&column) => format!("{cell:>width$}  "),
        width => format!("{cell:width$}  "),
    };
    let line = |row: &Vec<String>| String::from_iter(row.iter().enumerate().map(pad));
    rows.iter().map(|row| line(row).trim_end().into()).collect()
}
