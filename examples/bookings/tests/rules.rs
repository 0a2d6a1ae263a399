//! Tests the business rules without a server.

mod version_1;

use bookings::{Booking, Bookings, Event, Refusal, Seat, Time};
use chrono::DateTime;
use jiff::{SignedDuration, Timestamp};
use little_raft_methods::check::Check;
use little_raft_methods::testing::{at, run_timers};
use rust_decimal::dec;
use uuid::Uuid;

const SEAT: Seat = (Uuid::nil(), 3, 17);

fn concert() -> Event {
    let begins = "2027-06-01T20:00:00Z".parse::<Timestamp>().unwrap().into();
    Event { name: "Concert".into(), begins, price: dec!(12.50), rows: 10, seats: 20 }
}

/// Random calls would rarely pay the right price for the right seat, so we give examples that fit
/// together.
fn check() -> Check<Bookings> {
    Check::new()
        .example("set_event", (Uuid::nil(), concert()))
        .example("hold", (SEAT, "Ann"))
        .example("pay", (SEAT, "Ann", dec!(12.50)))
        .example("acknowledge", (SEAT, 1_000_000))
}

/// This one line finds mistakes that would otherwise only show up in production.
#[test]
#[ignore = "takes long: run scripts/long-tests"]
fn all_servers_do_the_same() {
    check().run(0..300);
}

#[test]
fn the_servers_can_be_upgraded_one_by_one() {
    check().run_upgrade::<version_1::Bookings>(0..1_000);
}

#[test]
fn a_seat_that_is_not_paid_is_free_again() {
    let noon: Timestamp = "2027-06-01T12:00:00Z".parse().unwrap();
    let after = |minutes| (noon + SignedDuration::from_mins(minutes)).try_into().unwrap();
    let mut bookings = Bookings::default();
    bookings.set_event(Uuid::nil(), concert());
    assert!(at(after(0), || bookings.hold(SEAT, "Ann")).is_ok());
    at(after(14), || {
        run_timers(&mut bookings);
        assert_eq!(bookings.hold(SEAT, "Bob"), Err(Refusal::Taken));
    });
    at(after(15), || {
        run_timers(&mut bookings);
        assert_eq!(bookings.pay(SEAT, "Ann", dec!(12.50)), Err(Refusal::NotHeld));
        assert!(bookings.hold(SEAT, "Bob").is_ok());
        let price = dec!(12.50);
        assert_eq!(bookings.pay(SEAT, "Bob", dec!(12)), Err(Refusal::WrongPrice { price }));
        assert_eq!(bookings.pay(SEAT, "Bob", price), Ok(()));
    });
    // A seat that has been paid for does not expire.
    at(after(60), || run_timers(&mut bookings));
    let paid = Booking::Paid { customer: "Bob".into(), price: dec!(12.50) };
    assert_eq!(bookings.bookings(Uuid::nil()), [(3, 17, paid)]);
}

/// A server that replays a hold has to compute the very text that the others have stored.
#[test]
fn a_time_has_the_text_that_chrono_gives_it() {
    for digits in 0..=9 {
        let nanos = 1_800_000_000_987_654_321 / 10_i64.pow(digits) * 10_i64.pow(digits);
        let time = Time::from(Timestamp::from_nanosecond(nanos.into()).unwrap());
        let text = serde_json::to_string(&time).unwrap();
        assert_eq!(text, serde_json::to_string(&DateTime::from_timestamp_nanos(nanos)).unwrap());
        assert_eq!(serde_json::from_str::<Time>(&text).unwrap(), time);
    }
}
