//! Finds the place at which two values differ, for the message of a failed test.

use crate::named::{is_footer, split_footer};
use crate::values::{Format, write_value};
use rmp_serde::config::BytesMode;
use ron::Value;
use serde::Serialize;
use std::collections::BTreeSet;

/// We cut off a longer value, so that the message stays readable.
const MAX_CHARS: usize = 200;

/// A value without its type. It is only decoded when somebody asks for a difference.
#[derive(Clone, Debug)]
pub struct Outline {
    /// The value's bytes, as `write_value` returns them.
    bytes: Vec<u8>,
}

/// Whether the order of lists counts. Serde cannot tell a list from a set, so order only counts if
/// nothing else differs.
#[derive(Clone, Copy, PartialEq)]
enum Order {
    Ignored,
    Counts,
}

impl Outline {
    /// The outline of a value, or `None` if the value cannot be serialized.
    pub fn of<V: Serialize + ?Sized>(value: &V) -> Option<Outline> {
        Some(Outline { bytes: write_value(value, Format::MessagePack, BytesMode::Normal).ok()? })
    }

    /// The outline of an encoded value, or `None` unless [`encode`](crate::encode) has written
    /// these bytes.
    pub fn of_encoded(bytes: &[u8]) -> Option<Outline> {
        let (value, _) = split_footer(bytes).filter(|(_, footer)| is_footer(footer))?;
        Some(Outline { bytes: value.to_vec() })
    }

    /// Describes the first field or key at which this value differs from `expected`, as in "at
    /// `seats[3].price`, it has 5 instead of 7". Fields and keys are taken in sorted order. `None`
    /// if we see no difference.
    pub fn difference(&self, expected: &Outline) -> Option<String> {
        let found = self.decode()?;
        let expected = expected.decode()?;
        [Order::Ignored, Order::Counts]
            .into_iter()
            .find_map(|order| first_difference("", Some(&found), Some(&expected), order))
    }

    fn decode(&self) -> Option<Value> {
        let (format, bytes) = self.bytes.split_first()?;
        match *format {
            format if format == Format::MessagePack as u8 => rmp_serde::from_slice(bytes).ok(),
            format if format == Format::Ron as u8 => ron::de::from_bytes(bytes).ok(),
            _ => None,
        }
    }
}

/// Describes where two values first differ. A value is `None` if its key is missing.
fn first_difference(
    path: &str, found: Option<&Value>, expected: Option<&Value>, order: Order,
) -> Option<String> {
    if found.map(|it| normalized(it, order)) == expected.map(|it| normalized(it, order)) {
        return None;
    }
    match (found, expected) {
        (Some(Value::Map(found)), Some(Value::Map(expected))) => {
            let keys = BTreeSet::from_iter(found.keys().chain(expected.keys()));
            keys.into_iter().find_map(|key| {
                first_difference(&path_to(path, key), found.get(key), expected.get(key), order)
            })
        }
        (Some(Value::Seq(found)), Some(Value::Seq(expected))) => {
            (0..found.len().max(expected.len())).find_map(|index| {
                let path = format!("{path}[{index}]");
                first_difference(&path, found.get(index), expected.get(index), order)
            })
        }
        _ => {
            let place = if path.is_empty() { String::new() } else { format!("at `{path}`, ") };
            Some(format!("{place}it has {} instead of {}", show(found), show(expected)))
        }
    }
}

/// Sorts all lists unless their order counts. MessagePack writes `None` as it does `()`, and we
/// read both as `None`, which is far more common.
fn normalized(value: &Value, order: Order) -> Value {
    match value {
        Value::Unit => Value::Option(None),
        Value::Map(map) => {
            Value::Map(map.iter().map(|(key, it)| (key.clone(), normalized(it, order))).collect())
        }
        Value::Seq(list) => {
            let mut list = Vec::from_iter(list.iter().map(|it| normalized(it, order)));
            if order == Order::Ignored {
                list.sort();
            }
            Value::Seq(list)
        }
        _ => value.clone(),
    }
}

/// Appends a key to a path. A field and a key of a map look the same here.
fn path_to(parent: &str, key: &Value) -> String {
    let is_name = |text: &str| {
        text.starts_with(char::is_alphabetic)
            && text.chars().all(|it| it.is_alphanumeric() || it == '_')
    };
    match key {
        Value::String(name) if is_name(name) && parent.is_empty() => name.clone(),
        Value::String(name) if is_name(name) => format!("{parent}.{name}"),
        _ => format!("{parent}[{}]", show(Some(key))),
    }
}

fn show(value: Option<&Value>) -> String {
    let Some(value) = value else { return "nothing".into() };
    let text = ron::to_string(&normalized(value, Order::Counts)).unwrap_or_default();
    let rest = if text.chars().count() > MAX_CHARS { "…" } else { "" };
    format!("{text:.MAX_CHARS$}{rest}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode;
    use serde::Deserialize;
    use std::collections::BTreeMap;

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Shop {
        a_set: Vec<u8>,
        orders: BTreeMap<u64, Order>,
    }

    #[derive(Clone, Serialize, Deserialize)]
    struct Order {
        price: u32,
        coupon: Option<Option<String>>,
    }

    fn shop(a_set: [u8; 2], price: u32) -> Shop {
        let orders = BTreeMap::from([(4711, Order { price, coupon: None })]);
        Shop { a_set: a_set.into(), orders }
    }

    fn difference(found: &Shop, expected: &Shop) -> Option<String> {
        Outline::of(found)?.difference(&Outline::of(expected)?)
    }

    #[test]
    fn a_difference_has_its_path_and_both_values() {
        let expected = shop([1, 2], 7);
        assert_eq!(difference(&expected, &expected), None);
        let text = difference(&shop([1, 2], 5), &expected).unwrap();
        assert_eq!(text, "at `orders[4711].price`, it has 5 instead of 7");
        let text = difference(&Shop { orders: BTreeMap::new(), ..expected.clone() }, &expected);
        assert_eq!(
            text.unwrap(),
            r#"at `orders[4711]`, it has nothing instead of {"coupon":None,"price":7}"#
        );
    }

    #[test]
    fn order_only_counts_if_nothing_else_differs() {
        assert!(difference(&shop([2, 1], 5), &shop([1, 2], 7)).unwrap().contains("price"));
        let text = difference(&shop([2, 1], 7), &shop([1, 2], 7)).unwrap();
        assert_eq!(text, "at `a_set[0]`, it has 2 instead of 1");
    }

    #[test]
    fn both_formats_of_a_snapshot_have_an_outline_and_other_bytes_have_none() {
        for coupon in [None, Some(None)] {
            let [found, expected] = [5, 7].map(|price| {
                let order = Order { price, coupon: coupon.clone() };
                Outline::of_encoded(&encode(&order).unwrap()).unwrap()
            });
            assert_eq!(found.difference(&expected).unwrap(), "at `price`, it has 5 instead of 7");
        }
        assert!(Outline::of_encoded(&1_u64.to_le_bytes()).is_none());
    }
}
