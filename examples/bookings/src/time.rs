//! A time that keeps its text.
//!
//! The servers compare what their data serializes to, and the library refuses a snapshot that loads
//! as another value than was saved. Two libraries for dates can write the same instant differently,
//! such as `12:00:00.5Z` and `12:00:00.500Z`, so we fix the text ourselves.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// An instant, stored as RFC 3339 in UTC with 0, 3, 6 or 9 decimal places.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Time {
    instant: Timestamp,
    text: String,
}

impl Time {
    /// The instant, for comparing and calculating.
    pub fn instant(&self) -> Timestamp {
        self.instant
    }
}

impl From<Timestamp> for Time {
    fn from(instant: Timestamp) -> Time {
        let places = match instant.subsec_nanosecond() {
            0 => 0,
            nanos if nanos % 1_000_000 == 0 => 3,
            nanos if nanos % 1_000 == 0 => 6,
            _ => 9,
        };
        Time { instant, text: format!("{instant:.places$}") }
    }
}

impl TryFrom<String> for Time {
    type Error = jiff::Error;

    fn try_from(text: String) -> Result<Time, jiff::Error> {
        // Stored events may begin outside the range of a `Timestamp`, which ends on 9999-12-30.
        // Only such years have a sign.
        let instant = match text.parse() {
            Ok(instant) => instant,
            Err(_) if text.starts_with('+') || text.starts_with("9999-12-3") => Timestamp::MAX,
            Err(_) if text.starts_with('-') => Timestamp::MIN,
            Err(error) => return Err(error),
        };
        Ok(Time { instant, text })
    }
}

impl From<Time> for String {
    fn from(time: Time) -> String {
        time.text
    }
}
