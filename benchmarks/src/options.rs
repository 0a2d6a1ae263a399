//! The command line.

use crate::scenario::Scenario;
use crate::systems::System;

pub const USAGE: &str = "\
Usage: cargo run --release -- [FILTER...] [--runs N] [--seconds S]

FILTER       One of blocking, spinning, one-thread, by-value, bytes, w1, w64 and w1024, or a part of
             a system's name. A measurement must match all filters. A comma separates
             alternatives: w1,w64 little,omni
--runs N     How often everything is measured; the tables show medians. Default: 3
--seconds S  How long each measurement lasts after warming up, from 0.01 to 600. Default: 1";

pub struct Options {
    filters: Vec<String>,
    pub runs: usize,
    pub seconds: f64,
}

impl Options {
    pub fn parse(arguments: &[String]) -> Option<Options> {
        let mut options = Options { filters: Vec::new(), runs: 3, seconds: 1.0 };
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--runs" => options.runs = arguments.next()?.parse().ok()?,
                "--seconds" => options.seconds = arguments.next()?.parse().ok()?,
                option if option.starts_with('-') => return None,
                filter => options.filters.push(filter.to_string()),
            }
        }
        (options.runs > 0 && (0.01..=600.0).contains(&options.seconds)).then_some(options)
    }

    pub fn selects(&self, scenario: &Scenario, system: &System) -> bool {
        let name = scenario.to_string();
        let matches =
            |word: &str| name.split('/').any(|part| part == word) || system.name.contains(word);
        self.filters.iter().all(|filter| filter.split(',').any(matches))
    }
}
