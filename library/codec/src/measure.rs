//! What the sums of an [inventory](crate::inventory) cover. The walk is always the same, and the
//! [`Measure`] decides what each number and each string adds.

use crate::structure::{hash_in_any_order, keeps_order, mix, mix_bytes};
use std::sync::LazyLock;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Measure {
    /// Hashes nothing, so the inventory only counts names. That is enough for the footer of a
    /// command.
    Names,
    /// Hashes each value, regardless of its key or position. The footer of a state has these sums.
    Values,
    /// Hashes the types and the lengths, and whether each number or string is empty. A value that
    /// has lost a field or a variant has another shape, whereas "-0.00" has the shape of "0.00".
    Shape,
    /// Hashes each value together with the keys that lead to it. Order does not count, not even in
    /// a string, which may be a `HashSet`. Zeros and empty strings add nothing, because another
    /// version may leave them out. A seal has these sums.
    Content,
    /// Like `Content`, but order counts in the types that [keep it](keeps_order).
    Order,
    /// Like `Order`, but order also counts in every string, and in every list that a custom
    /// `Serialize` produces from an ordered type. A seal has these sums too.
    Arrangement,
}

/// Lookup tables for what each byte of a list adds to the sum: its hash, plus 1 for being an entry.
static BYTE_VALUES: LazyLock<[u64; 256]> = LazyLock::new(|| byte_table(Measure::Values));
static BYTE_CONTENTS: LazyLock<[u64; 256]> = LazyLock::new(|| byte_table(Measure::Content));

fn byte_table(measure: Measure) -> [u64; 256] {
    std::array::from_fn(|byte| measure.of_integer(false, byte as u128).wrapping_add(1))
}

impl Measure {
    /// Whether it matters under which key, and in which variant, a value is.
    #[inline]
    pub(crate) fn depends_on_keys(self) -> bool {
        matches!(self, Measure::Content | Measure::Order | Measure::Arrangement)
    }

    #[inline]
    pub(crate) fn follows_order(self) -> bool {
        matches!(self, Measure::Order | Measure::Arrangement)
    }

    #[inline]
    pub(crate) fn of_integer(self, is_negative: bool, magnitude: u128) -> u64 {
        match self {
            Measure::Names => 0,
            Measure::Shape => u64::from(magnitude != 0),
            _ if magnitude == 0 && self != Measure::Values => 0,
            _ => mix(mix(magnitude as u64, (magnitude >> 64) as u64), is_negative.into()),
        }
    }

    pub(crate) fn of_float(self, number: f64) -> u64 {
        // Hash a whole number like an integer, because another version may use an integer type
        // here.
        if number.fract() == 0.0 && number.abs() < u128::MAX as f64 {
            return self.of_integer(number < 0.0, number.abs() as u128);
        }
        match self {
            Measure::Shape => 1,
            // All NaNs get the same hash, because x86 and ARM compute different bits for them.
            Measure::Order | Measure::Arrangement if number.is_nan() => 1,
            _ => mix(number.to_bits(), 2),
        }
    }

    #[inline(always)]
    pub(crate) fn of_text(self, text: &[u8], rust_type: &str) -> u64 {
        match self {
            Measure::Names => 0,
            Measure::Values => mix_bytes(text),
            Measure::Shape => u64::from(!text.is_empty()),
            _ if text.is_empty() => 0,
            Measure::Arrangement => mix_bytes(text),
            Measure::Order if keeps_order(rust_type) => mix_bytes(text),
            Measure::Content | Measure::Order => mix(hash_in_any_order(text), 4),
        }
    }

    pub(crate) fn of_bytes(self, bytes: &[u8]) -> u64 {
        match self {
            // Hash the bytes like a list of numbers, because another version may have a `Vec<u8>`
            // here.
            Measure::Content => {
                let table = &*BYTE_CONTENTS;
                bytes.iter().fold(0, |sum, byte| sum.wrapping_add(table[usize::from(*byte)]))
            }
            Measure::Order | Measure::Arrangement => {
                let hashes = (0..).zip(bytes).map(|(position, byte)| mix(position, (*byte).into()));
                hashes.fold(0, u64::wrapping_add)
            }
            _ => self.of_text(bytes, "[u8]"),
        }
    }

    #[inline]
    pub(crate) fn of_none(self) -> u64 {
        // The order-sensitive measures ignore a `None`, because the other version may lack the
        // field.
        if self.follows_order() || self == Measure::Names { 0 } else { mix(0, 3) }
    }

    /// What each byte of a `Vec<u8>` adds, if that does not depend on its position.
    pub(crate) fn byte_table(self, is_ordered: bool) -> Option<&'static [u64; 256]> {
        match self {
            Measure::Values => Some(&BYTE_VALUES),
            Measure::Content => Some(&BYTE_CONTENTS),
            Measure::Order | Measure::Arrangement if !is_ordered => Some(&BYTE_CONTENTS),
            _ => None,
        }
    }
}
