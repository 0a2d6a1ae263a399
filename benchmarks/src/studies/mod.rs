//! Measures instructions and memory instead of time. Each study is a subcommand. It prints its
//! results, and writes them into a file in `results`.

pub mod instructions;
pub mod memory;

use std::fs;
use std::path::{Path, PathBuf};

use crate::machine::Machine;

/// The path of a file in `benchmarks`, wherever the command was started.
fn in_package_dir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

/// Writes a file into `results`.
pub fn write_result(name: &str, content: &str) -> Result<(), String> {
    let dir = in_package_dir("results");
    fs::create_dir_all(&dir)
        .map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    let path = dir.join(name);
    fs::write(&path, content).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Prints the results of a study, and writes them into `results`.
fn publish(name: &str, title: &str, text: &str) -> Result<(), String> {
    let text = format!("# {title}\n\n{}\n\n{text}", Machine::examine().describe());
    print!("{text}");
    write_result(name, &text)
}

fn quantile(sorted: &[f64], share: f64) -> f64 {
    let position = (sorted.len().saturating_sub(1) as f64 * share).round() as usize;
    sorted.get(position).copied().unwrap_or(f64::NAN)
}
