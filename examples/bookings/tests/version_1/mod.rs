//! The first version of the program, as it ran in production. `check_upgrade` compares it with the
//! current one.

#![allow(dead_code, unreachable_pub)] // One of the tests needs no web front.

#[path = "../../src/web.rs"]
pub mod web;

use bookings::Time;
use jiff::{SignedDuration, Timestamp};
use little_raft_methods::{now, replicated};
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

#[replicated]
impl Bookings {
    /// Adds an event, or replaces the one with this ID.
    pub fn set_event(&mut self, id: Uuid, event: Event) {
        self.events.insert(id, event);
    }

    /// Holds a seat for a customer, and returns when the hold expires.
    pub fn hold(&mut self, seat: Seat, customer: &str) -> Result<Time, Refusal> {
        let now = Timestamp::try_from(now()).unwrap();
        let (event, row, number) = seat;
        let event = self.events.get(&event).ok_or(Refusal::NotForSale)?;
        let is_there = (1..=event.rows).contains(&row) && (1..=event.seats).contains(&number);
        if !is_there || event.begins.instant() <= now {
            return Err(Refusal::NotForSale);
        }
        if self.bookings.contains_key(&seat) {
            return Err(Refusal::Taken);
        }
        let until = Time::from(now + SignedDuration::from_mins(10));
        self.ends.insert((until.clone(), seat));
        self.bookings
            .insert(seat, Booking::Held { customer: customer.to_string(), until: until.clone() });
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
        Ok(())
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
