//! Sells seats for events. A customer holds a seat for a few minutes, and then either pays or loses
//! it.

pub mod outbox;
mod time;
pub mod web;

pub use time::Time;

use jiff::{SignedDuration, Timestamp};
use little_raft_methods::{now, replicated, term, version};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;
use uuid::Uuid;

/// The event, the row, and the seat's number in that row.
pub type Seat = (Uuid, u16, u16);

/// The replicated state, of which every server has a copy.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Bookings {
    events: BTreeMap<Uuid, Event>,
    /// The seats that are not free.
    bookings: BTreeMap<Seat, Booking>,
    /// When each hold ends, earliest first.
    ends: BTreeSet<(Time, Seat)>,
    /// How many holds have expired without payment. The first version did not count these.
    #[serde(default, skip_serializing_if = "is_default")]
    lapsed: u32,
    /// The paid seats whose confirmation we don't know to have arrived yet.
    #[serde(default, skip_serializing_if = "is_default")]
    outbox: BTreeSet<Seat>,
    /// The latest term in which a leader claimed the outbox.
    #[serde(default, skip_serializing_if = "is_default")]
    claimed_in: usize,
}

/// A node refuses a field that it does not know, so we leave the new ones out until we use them.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What we tell the webhook about a seat that has been paid for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Confirmation {
    /// The seat. Each seat is only sold once, so the receiver can use this to detect duplicates.
    pub seat: Seat,
    /// Who paid, and how much.
    pub booking: Booking,
}

/// Something that people come to see.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// The event's title.
    pub name: String,
    /// When the event begins. No seats can be held after that.
    pub begins: Time,
    /// What a seat costs.
    pub price: Decimal,
    /// The number of rows.
    pub rows: u16,
    /// The number of seats in each row.
    pub seats: u16,
}

/// A seat that is not free.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Booking {
    /// The seat is held for a customer, who still has to pay.
    Held {
        /// Who holds it.
        customer: String,
        /// When the hold expires.
        until: Time,
    },
    /// The seat is sold.
    Paid {
        /// Who paid.
        customer: String,
        /// How much they paid.
        price: Decimal,
    },
}

/// Why we turned a customer down.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "problem", rename_all = "snake_case")]
pub enum Refusal {
    /// There is no such seat, or the event has already begun.
    NotForSale,
    /// Another customer has the seat.
    Taken,
    /// The customer does not hold the seat, or the hold has expired.
    NotHeld,
    /// The customer offered the wrong amount.
    WrongPrice {
        /// What the seat costs.
        price: Decimal,
    },
}

#[replicated(version = 2)]
impl Bookings {
    /// Adds an event, or replaces the one with this ID.
    pub fn set_event(&mut self, id: Uuid, event: Event) {
        self.events.insert(id, event);
    }

    /// Holds a seat for a customer, and returns when the hold expires.
    pub fn hold(&mut self, seat: Seat, customer: &str) -> Result<Time, Refusal> {
        let now = Timestamp::try_from(now()).unwrap_or(Timestamp::MAX);
        let (event, row, number) = seat;
        let event = self.events.get(&event).ok_or(Refusal::NotForSale)?;
        let is_there = (1..=event.rows).contains(&row) && (1..=event.seats).contains(&number);
        if !is_there || event.begins.instant() <= now {
            return Err(Refusal::NotForSale);
        }
        if self.bookings.contains_key(&seat) {
            return Err(Refusal::Taken);
        }
        // The first version only gave customers ten minutes.
        let minutes = if version() >= 2 { 15 } else { 10 };
        let until = Time::from(now + SignedDuration::from_mins(minutes));
        self.ends.insert((until.clone(), seat));
        let booking = Booking::Held { customer: customer.to_string(), until: until.clone() };
        self.bookings.insert(seat, booking);
        Ok(until)
    }

    /// Pays for a seat that the customer holds.
    pub fn pay(&mut self, seat: Seat, customer: &str, amount: Decimal) -> Result<(), Refusal> {
        let (event, _, _) = seat;
        let price = self.events.get(&event).ok_or(Refusal::NotForSale)?.price;
        let until = match self.bookings.get(&seat) {
            Some(Booking::Held { customer: holder, until }) if holder == customer => until.clone(),
            _ => return Err(Refusal::NotHeld),
        };
        if amount != price {
            return Err(Refusal::WrongPrice { price });
        }
        self.ends.remove(&(until, seat));
        self.bookings.insert(seat, Booking::Paid { customer: customer.to_string(), price });
        if version() >= 2 {
            self.outbox.insert(seat);
        }
        Ok(())
    }

    /// Claims the next confirmations for the leader of the current term, and returns them along
    /// with that term.
    pub fn claim(&mut self) -> (usize, Vec<Confirmation>) {
        self.claimed_in = term();
        let confirmation = |seat: &Seat| {
            Some(Confirmation { seat: *seat, booking: self.bookings.get(seat)?.clone() })
        };
        (self.claimed_in, self.outbox.iter().take(100).filter_map(confirmation).collect())
    }

    /// Records that a seat's confirmation has arrived. We ignore this if a later leader has claimed
    /// the outbox since.
    pub fn acknowledge(&mut self, seat: Seat, term: usize) -> bool {
        term >= self.claimed_in && self.outbox.remove(&seat)
    }

    fn next_end(&self) -> Option<SystemTime> {
        let (end, _) = self.ends.first()?;
        end.instant().try_into().ok()
    }

    /// The cluster calls this by itself, at the time that `next_end` returns.
    #[call_at(next_end)]
    fn end_holds(&mut self) {
        while self.next_end().is_some_and(|end| end <= now())
            && let Some((_, seat)) = self.ends.pop_first()
        {
            self.bookings.remove(&seat);
            self.lapsed = self.lapsed.saturating_add(u32::from(version() >= 2));
        }
    }

    /// All events.
    pub fn events(&self) -> BTreeMap<Uuid, Event> {
        self.events.clone()
    }

    /// The seats of an event that are not free, each as its row, its number and its booking.
    pub fn bookings(&self, event: Uuid) -> Vec<(u16, u16, Booking)> {
        let seats = self.bookings.range((event, 0, 0)..=(event, u16::MAX, u16::MAX));
        seats.map(|((_, row, number), booking)| (*row, *number, booking.clone())).collect()
    }
}
