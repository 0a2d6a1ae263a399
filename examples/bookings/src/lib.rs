//! Seats for events. A seat is held for some minutes. Then it is paid, or free again.

pub mod outbox;
pub mod web;

use chrono::{DateTime, TimeDelta, Utc};
use little_raft_node::{now, replicated, term, version};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The event, the row, and the number in the row.
pub type Seat = (Uuid, u16, u16);

/// What every server keeps.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Bookings {
    events: BTreeMap<Uuid, Event>,
    /// The seats that are not free.
    bookings: BTreeMap<Seat, Booking>,
    /// When holds end, the next one first.
    ends: BTreeSet<(DateTime<Utc>, Seat)>,
    /// How often a seat was not paid in time. The first version did not count that.
    #[serde(default)]
    lapsed: u32,
    /// The paid seats whose confirmation is not known to have arrived.
    #[serde(default)]
    outbox: BTreeSet<Seat>,
    /// The latest term in which a leader has claimed them.
    #[serde(default)]
    claimed_in: usize,
}

/// What the webhook learns about a seat that was paid.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Confirmation {
    /// The seat. It is sold once, so the receiver knows a duplicate by it.
    pub seat: Seat,
    /// Who has paid, and how much.
    pub booking: Booking,
}

/// Something that people come to see.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// What it is.
    pub name: String,
    /// When it begins. No seat can be held after that.
    pub begins: DateTime<Utc>,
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
    /// It is held for a customer, who has to pay.
    Held {
        /// Who holds it.
        customer: String,
        /// When it is free again.
        until: DateTime<Utc>,
    },
    /// It is sold.
    Paid {
        /// Who has paid.
        customer: String,
        /// How much.
        price: Decimal,
    },
}

/// Why a customer does not get what he wants.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "problem", rename_all = "snake_case")]
pub enum Refusal {
    /// There is no such seat, or the event has begun.
    NotForSale,
    /// Another customer has the seat.
    Taken,
    /// The customer does not hold the seat, or not any more.
    NotHeld,
    /// This is what the seat costs.
    WrongPrice {
        /// The right price.
        price: Decimal,
    },
}

#[replicated(version = 2)]
impl Bookings {
    /// Adds an event, or changes it.
    pub fn set_event(&mut self, id: Uuid, event: Event) {
        self.events.insert(id, event);
    }

    /// Holds a seat for a customer. Returns when it is free again.
    pub fn hold(&mut self, seat: Seat, customer: &str) -> Result<DateTime<Utc>, Refusal> {
        let now: DateTime<Utc> = now().into();
        let (event, row, number) = seat;
        let event = self.events.get(&event).ok_or(Refusal::NotForSale)?;
        let is_there = (1..=event.rows).contains(&row) && (1..=event.seats).contains(&number);
        if !is_there || event.begins <= now {
            return Err(Refusal::NotForSale);
        }
        if self.bookings.contains_key(&seat) {
            return Err(Refusal::Taken);
        }
        // The first version gave them ten minutes.
        let until = now + TimeDelta::minutes(if version() >= 2 { 15 } else { 10 });
        self.ends.insert((until, seat));
        self.bookings.insert(seat, Booking::Held { customer: customer.to_string(), until });
        Ok(until)
    }

    /// Pays for a seat that the customer holds.
    pub fn pay(&mut self, seat: Seat, customer: &str, amount: Decimal) -> Result<(), Refusal> {
        let (event, _, _) = seat;
        let price = self.events.get(&event).ok_or(Refusal::NotForSale)?.price;
        let until = match self.bookings.get(&seat) {
            Some(Booking::Held { customer: holder, until }) if holder == customer => *until,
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

    /// Claims the next confirmations for the leader of the present term. Returns that term, too.
    pub fn claim(&mut self) -> (usize, Vec<Confirmation>) {
        self.claimed_in = term();
        let confirmation = |seat: &Seat| {
            Some(Confirmation { seat: *seat, booking: self.bookings.get(seat)?.clone() })
        };
        (self.claimed_in, self.outbox.iter().take(100).filter_map(confirmation).collect())
    }

    /// The confirmation for a seat has arrived. That does not count if a later leader has claimed it.
    pub fn acknowledge(&mut self, seat: Seat, term: usize) -> bool {
        term >= self.claimed_in && self.outbox.remove(&seat)
    }

    fn next_end(&self) -> Option<DateTime<Utc>> {
        self.ends.first().map(|(end, _)| *end)
    }

    /// The cluster calls this by itself, at the time that `next_end` returns.
    #[call_at(next_end)]
    fn end_holds(&mut self) {
        let now: DateTime<Utc> = now().into();
        while let Some((end, seat)) = self.ends.first().copied()
            && end <= now
        {
            self.ends.pop_first();
            self.bookings.remove(&seat);
            self.lapsed += u32::from(version() >= 2);
        }
    }

    /// All events.
    pub fn events(&self) -> BTreeMap<Uuid, Event> {
        self.events.clone()
    }

    /// The seats of an event that are not free, each as its row, its number, and what has become of it.
    pub fn bookings(&self, event: Uuid) -> Vec<(u16, u16, Booking)> {
        let seats = self.bookings.range((event, 0, 0)..=(event, u16::MAX, u16::MAX));
        seats.map(|((_, row, number), booking)| (*row, *number, booking.clone())).collect()
    }
}
