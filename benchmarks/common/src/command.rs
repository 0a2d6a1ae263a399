//! The commands that the clients write, and the data that they are applied to.

use crate::Result;
use serde::{Deserialize, Serialize};

/// The size of a write, unless a request names another.
pub const VALUE_BYTES: usize = 256;
const LINE_ITEMS: u32 = 10;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    Put(String),
    Vec(Vec<u8>),
    Order(Order),
    NestedOrder(NestedOrder),
}

/// A flat struct. Its values take about 100 bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    order_id: u64,
    customer: String,
    product: String,
    quantity: u32,
    price_cents: u64,
    currency: String,
    created_at: u64,
    is_gift: bool,
    coupon: Option<String>,
    address: String,
}

/// An order with ten line items. Its values take about 300 bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NestedOrder {
    order_id: u64,
    customer: Customer,
    items: Vec<LineItem>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Customer {
    name: String,
    address: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct LineItem {
    product: String,
    quantity: u32,
    price_cents: u64,
    discount_percent: Option<u8>,
}

pub fn text(bytes: usize) -> String {
    "7".repeat(bytes)
}

impl Command {
    pub(crate) fn bytes(count: usize) -> Command {
        // The branch predictor must not be able to guess them.
        let scramble = |at: usize| (at.wrapping_mul(2_654_435_761) >> 13) as u8;
        Command::Vec((0..count).map(scramble).collect())
    }

    pub(crate) fn order() -> Command {
        Command::Order(Order {
            order_id: 4711,
            customer: "customer-0012345".into(),
            product: "product-00067890".into(),
            quantity: 3,
            price_cents: 12_999,
            currency: "EUR".into(),
            created_at: 1_800_000_000_000,
            is_gift: false,
            coupon: None,
            address: "1 Example Street, 12345 Exampletown".into(),
        })
    }

    pub(crate) fn nested_order() -> Command {
        let customer = Customer {
            name: "customer-0012345".into(),
            address: "1 Example Street, 12345 Exampletown".into(),
        };
        let item = |number: u32| LineItem {
            product: format!("product-{number:08}"),
            quantity: number,
            price_cents: 1299 * u64::from(number),
            discount_percent: number.is_multiple_of(3).then_some(15),
        };
        let items = (1..=LINE_ITEMS).map(item).collect();
        Command::NestedOrder(NestedOrder { order_id: 4711, customer, items })
    }
}

/// A command for a system that only carries bytes. A text travels as it is, without even a copy,
/// and postcard serializes any other command.
pub struct Encoded {
    pub bytes: Vec<u8>,
    pub is_text: bool,
}

impl Encoded {
    pub fn new(command: Command) -> Encoded {
        match command {
            Command::Put(text) => Encoded { bytes: text.into_bytes(), is_text: true },
            other => {
                let bytes = postcard::to_vec(&other).expect("postcard can serialize any command");
                Encoded { bytes, is_text: false }
            }
        }
    }

    pub fn decode(bytes: &[u8], is_text: bool) -> Result<Command> {
        if is_text {
            return Ok(Command::Put(String::from_utf8(bytes.to_vec())?));
        }
        Ok(postcard::from_bytes(bytes)?)
    }
}

/// What the replicas agree on. It is small, so that we measure consensus and not the application.
#[derive(Clone, Serialize, Deserialize)]
pub struct Data {
    /// How many commands were applied.
    pub writes: u64,
    /// The latest text. A read returns a copy of it.
    pub latest: String,
}

impl Default for Data {
    fn default() -> Data {
        Data { writes: 0, latest: text(VALUE_BYTES) }
    }
}

impl Data {
    pub fn apply(&mut self, command: Command) {
        self.writes += 1;
        if let Command::Put(text) = command {
            self.latest = text;
        }
    }
}
