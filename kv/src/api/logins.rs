//! Limits how fast passwords can be guessed.
//!
//! If we counted failures by user, anybody could lock root out by guessing wrong on purpose. If we
//! counted them by address, one program with an old password would lock out everybody behind the
//! same proxy. So we count them for each pair of address and user.
//!
//! Somebody could still keep the hashing threads busy by trying a new name each time. So we check
//! the logins from one address one at a time, and those from other addresses wait behind at most
//! one of them. That also stops a burst of concurrent guesses from all passing the limit before the
//! first failure is counted.

use crate::api::sha256;
use crate::lock;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tonic::Status;

/// How many logins may fail per address and user in one [`WINDOW`]. Ten is more than a person
/// mistypes, and a hundredth of the guesses that bcrypt's slowness alone would allow.
const MAX_FAILURES: u32 = 10;
const WINDOW: Duration = Duration::from_secs(60);

type Turn = tokio::sync::Mutex<()>;

#[derive(Default)]
pub(super) struct Logins {
    turns: Mutex<HashMap<IpAddr, Weak<Turn>>>,
    /// The recent failed logins. The map stays small, because each entry took a slow bcrypt hash
    /// within the last [`WINDOW`].
    failures: Mutex<HashMap<Guesser, Failures>>,
}

#[derive(PartialEq, Eq, Hash)]
struct Guesser {
    address: IpAddr,
    /// We store a hash of the user name, because the client may send a very long name.
    name_sha256: String,
}

struct Failures {
    since: Instant,
    count: u32,
}

impl Logins {
    /// Runs `check`, unless this address has failed too often for this user. `check` resolves with
    /// the user's token, or with `None` if the password is wrong.
    pub(super) async fn attempt(
        &self, address: IpAddr, name: &str,
        check: impl Future<Output = Result<Option<String>, Status>>,
    ) -> Result<Option<String>, Status> {
        let turn = self.turn_of(address);
        let _turn = turn.lock().await;
        let guesser = Guesser { address, name_sha256: sha256(name) };
        if self.recent_failures(&guesser) >= MAX_FAILURES {
            let message = "too many failed logins for this user from your address; wait a minute";
            return Err(Status::resource_exhausted(message));
        }
        let token = check.await?;
        if token.is_none() {
            let first = Failures { since: Instant::now(), count: 0 };
            lock(&self.failures).entry(guesser).or_insert(first).count += 1;
        }
        Ok(token)
    }

    fn turn_of(&self, address: IpAddr) -> Arc<Turn> {
        let mut turns = lock(&self.turns);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(address, Arc::downgrade(&turn));
        turn
    }

    fn recent_failures(&self, guesser: &Guesser) -> u32 {
        let mut failures = lock(&self.failures);
        failures.retain(|_, failures| failures.since.elapsed() < WINDOW);
        failures.get(guesser).map_or(0, |failures| failures.count)
    }
}
