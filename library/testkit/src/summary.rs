//! What the seeds of a simulation have done, so that its author can see that it tests something.

use std::collections::BTreeMap;
use std::fmt;

#[derive(Clone, Default)]
pub(crate) struct Summary {
    faults: BTreeMap<String, u64>,
    /// The clients' writes, by their commands and results.
    calls: BTreeMap<String, u64>,
    pub(crate) has_successful_call: bool,
}

impl Summary {
    pub(crate) fn add_fault(&mut self, fault: &str) {
        *self.faults.entry(fault.into()).or_default() += 1;
    }

    /// The result is `None` if the caller has never seen one.
    pub(crate) fn add_call(&mut self, command: &str, result: Option<&str>) {
        let result = result.map_or("no answer".into(), without_data);
        *self.calls.entry(format!("{} gets {result}", without_data(command))).or_default() += 1;
    }

    pub(crate) fn add(&mut self, other: &Summary) {
        for (own, other) in [(&mut self.faults, &other.faults), (&mut self.calls, &other.calls)] {
            for (text, count) in other {
                *own.entry(text.clone()).or_default() += count;
            }
        }
        self.has_successful_call |= other.has_successful_call;
    }
}

/// Keeps the names at the start of a value, so that `Err(SoldOut(7))` becomes `Err(SoldOut(…))`.
fn without_data(text: &str) -> String {
    let is_data = |it: char| it.is_ascii_digit() || "-{[\"'".contains(it);
    let mut previous = ' ';
    let end = text.find(|it: char| {
        let is_in_name = previous.is_alphanumeric() || previous == '_';
        previous = it;
        is_data(it) && !is_in_name
    });
    let Some(names) = end.map(|end| &text[..end]) else { return text.into() };
    let open = names.matches('(').count().saturating_sub(names.matches(')').count());
    format!("{names}…{}", ")".repeat(open))
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (heading, counts) in [("faults", &self.faults), ("writes", &self.calls)] {
            writeln!(f, "{:>9}  {heading}, of which", counts.values().sum::<u64>())?;
            for (text, count) in counts {
                writeln!(f, "{count:>9}    {text}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_counted_by_their_names() {
        let mut summary = Summary::default();
        summary.add_fault("is paused");
        summary.add_call("Book { seat: 7 }", Some("Err(SoldOut(7))"));
        summary.add_call("Book { seat: 8 }", Some("Err(SoldOut(8))"));
        summary.add_call("BookV2(\"a\")", None);
        let mut total = summary.clone();
        total.add(&summary);
        let text = total.to_string();
        let lines = Vec::from_iter(text.lines().map(str::trim));
        let expected = [
            "2  faults, of which",
            "2    is paused",
            "6  writes, of which",
            "4    Book … gets Err(SoldOut(…))",
            "2    BookV2(…) gets no answer",
        ];
        assert_eq!(lines, expected);
    }
}
