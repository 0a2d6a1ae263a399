//! Collects the figures of all runs, and formats them as Markdown tables.

use std::fmt;

/// Tables, rows and columns appear in the order in which they were first measured.
#[derive(Default)]
pub struct Report {
    samples: Vec<Sample>,
}

struct Sample {
    table: String,
    row: String,
    column: String,
    value: f64,
}

impl Report {
    pub fn add(&mut self, table: &str, row: &str, column: &str, value: f64) {
        eprintln!("  {table}, {row}, {column}: {}", number(value));
        let sample = Sample { table: table.into(), row: row.into(), column: column.into(), value };
        self.samples.push(sample);
    }

    pub fn median(&self, table: &str, row: &str, column: &str) -> Option<f64> {
        let samples: Vec<_> = self.samples.iter().filter(|sample| sample.table == table).collect();
        let values = sorted_values(&samples, row, column);
        values.get(values.len() / 2).copied()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(output, "Medians, with the minimum and maximum in parentheses.")?;
        let samples: Vec<&Sample> = self.samples.iter().collect();
        for table in distinct(&samples, |sample| &sample.table) {
            let mut samples = samples.clone();
            samples.retain(|sample| sample.table == table);
            let columns = distinct(&samples, |sample| &sample.column);
            writeln!(output, "\n| {table} | {} |", columns.join(" | "))?;
            writeln!(output, "| --- |{}", " ---: |".repeat(columns.len()))?;
            for row in distinct(&samples, |sample| &sample.row) {
                let cells: Vec<_> =
                    columns.iter().map(|column| cell(&samples, row, column)).collect();
                writeln!(output, "| {row} | {} |", cells.join(" | "))?;
            }
        }
        Ok(())
    }
}

fn distinct<'a>(samples: &[&'a Sample], key: fn(&Sample) -> &str) -> Vec<&'a str> {
    let mut keys = Vec::new();
    for sample in samples {
        if !keys.contains(&key(sample)) {
            keys.push(key(sample));
        }
    }
    keys
}

fn sorted_values(samples: &[&Sample], row: &str, column: &str) -> Vec<f64> {
    let matching = samples.iter().filter(|sample| sample.row == row && sample.column == column);
    let mut values: Vec<f64> = matching.map(|sample| sample.value).collect();
    values.sort_by(f64::total_cmp);
    values
}

fn cell(samples: &[&Sample], row: &str, column: &str) -> String {
    let values = sorted_values(samples, row, column);
    let (Some(&min), Some(&max)) = (values.first(), values.last()) else { return String::new() };
    if values.len() == 1 {
        return number(min);
    }
    format!("{} ({} to {})", number(values[values.len() / 2]), number(min), number(max))
}

/// One decimal below 10, and thousands separators above.
pub fn number(value: f64) -> String {
    if value < 10.0 {
        return format!("{value:.1}");
    }
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
