//! What a replica's thread does until it is a member: it runs an [`Applicant`]. The core is not
//! started yet, and the log is not even opened, so nothing that arrives can change our data.

use super::apply::applier::write_snapshot;
use super::shared::Shared;
use super::state_lock::Condition;
use crate::api::address::Address;
use crate::api::config::Founding;
use crate::api::error::{End, Error, Waiting, to_io};
use crate::api::snapshot_writer::Encoder;
use crate::api::store::{Store, check_complete, position_of};
use crate::calls::Admission;
use crate::membership::joiner::{Applicant, Decision};
use crate::protocol::discovery::{Ask, Offer};
use crate::protocol::message::Envelope;
use crate::protocol::meta::{Binding, GroupID, ORIGIN, Seat, founding_of};
use crate::storage::replica_storage::{Home, Log, begin_log, cannot_store};
use crate::transport::inbox::Received;
use crate::transport::sender::Messenger;
use crate::util::stack::with_large_stack;
use little_raft::Status;
use little_raft_system as system;
use little_raft_system::thread;
use std::io;
use std::time::{Duration, Instant};

/// How often an applicant looks into its inbox. It is arbitrary, and short enough that founding
/// hardly takes longer than the first election.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A binding and its log. The binding is stored along with our first incarnation.
pub(super) struct Admitted {
    pub(super) binding: Binding,
    pub(super) log: Log,
}

/// Returns once we belong to a group at our address, or `None` if the replica has to stop first.
pub(super) fn get_admitted<S: Store>(
    shared: &Shared<S>, messenger: &mut Messenger, home: &mut Home, mut seat: Seat,
) -> io::Result<Option<Admitted>> {
    let snapshot_bytes = shared.config.snapshot_bytes;
    if let Seat::Bound(binding) = &mut seat
        && shared.config.founding == Founding::Restore
    {
        keep_instead_of_restoring(shared, binding);
    }
    let previous = seat.binding();
    if let Some(end) = previous.and_then(|binding| binding.end) {
        shared.end(end);
        return Ok(None);
    }
    if let Some(binding) = previous.filter(|it| it.address == shared.replica.address).cloned() {
        let log = home.open_log(&binding, snapshot_bytes)?;
        return Ok(Some(Admitted { binding, log }));
    }
    let has_had_data = home.has_had_data() || shared.state.inspect(position_of)?.is_some();
    let offer = prepare_offer(shared, &seat)?;
    let applicant = Applicant::new(
        shared.replica.id,
        shared.replica.address.clone(),
        previous.cloned(),
        &shared.config,
        shared.seeds.clone(),
        offer,
        has_had_data,
    );
    let founding = founding_of(previous.map(|binding| binding.group));
    let mut application = Application { shared, messenger, applicant, founding, ask_at: None };
    let (binding, is_founding) = match application.run() {
        Outcome::Bind(binding) => (binding, false),
        Outcome::Found(binding) => (binding, true),
        Outcome::Halted => return Ok(None),
        Outcome::Dissolved => {
            shared.end(End::Dissolved);
            return Ok(None);
        }
    };
    shared.state.set_condition(Condition::CatchingUp);
    shared.update_calls(|calls, wakers| calls.set_admission(Admission::All, wakers));
    if previous.is_none() {
        home.create_log(&binding)?;
    }
    let mut log = home.open_log(&binding, snapshot_bytes)?;
    if is_founding {
        let result = begin_log(&mut log.storage, &binding.admission, || {
            let export = shared.state.inspect(S::export).map_err(to_io)?;
            let files = log.files.clone();
            let write = || write_snapshot(shared, files, ORIGIN, export, Encoder::Thorough);
            Ok(with_large_stack(write)??.data)
        });
        // Stopping cuts the export short. Our seat is still blank, so we have founded nothing.
        if shared.replica.should_halt() {
            return Ok(None);
        }
        result?;
    }
    let deed = if is_founding { "founds" } else { "joins" };
    log::info!("{} {deed} the group, with the ID {}", shared.replica.logger.name(), binding.id);
    Ok(Some(Admitted { binding, log }))
}

/// A restore never replaces data. It is also how the operator decides for a superseded group.
fn keep_instead_of_restoring<S: Store>(shared: &Shared<S>, binding: &mut Binding) {
    shared.replica.logger.warn(
        "has data, and keeps it: switch `restoring` off if the restore is done, and only erase \
         the data if the backup has yet to replace it",
    );
    binding.is_lone_founder = false;
    binding.end.take_if(|end| *end == End::Superseded);
}

/// If we are a founder, returns our offer.
fn prepare_offer<S: Store>(shared: &Shared<S>, seat: &Seat) -> io::Result<Option<Offer>> {
    let is_listed = shared.seeds.contains(&shared.replica.address);
    if shared.config.founding == Founding::Never || !is_listed || seat.binding().is_some() {
        return Ok(None);
    }
    let is_restore = shared.config.founding == Founding::Restore;
    if is_restore {
        shared.state.inspect(check_complete)?;
    }
    // This runs on a short-lived thread, so that the allocator can release its temporary copies.
    let digest = with_large_stack(|| match shared.state.inspect(S::digest).map_err(to_io)? {
        Some(digest) => Ok(digest),
        None => shared.state.inspect(S::export).map_err(to_io)?.fingerprint().map_err(cannot_store),
    })??;
    Ok(Some(Offer { founders: shared.seeds.clone(), digest, is_restore }))
}

struct Application<'a, S: Store> {
    shared: &'a Shared<S>,
    messenger: &'a mut Messenger,
    applicant: Applicant,
    founding: u64,
    /// When we ask next. `None` before the first time.
    ask_at: Option<Instant>,
}

enum Outcome {
    Bind(Binding),
    Found(Binding),
    /// The group whose data we have no longer exists.
    Dissolved,
    Halted,
}

impl<S: Store> Application<'_, S> {
    fn run(&mut self) -> Outcome {
        while !self.shared.replica.should_halt() {
            let now = system::now();
            for packet in self.messenger.receive_packets() {
                self.handle(packet, now);
            }
            self.messenger.take_notices();
            match self.messenger.dissolved() {
                Some(founding) if founding == self.founding => return Outcome::Dissolved,
                Some(founding) => self.applicant.on_dissolved(GroupID(founding)),
                None => {}
            }
            match self.applicant.decide(now) {
                Decision::Wait(reason) => self.publish(reason, now),
                Decision::Bind(binding) => return Outcome::Bind(binding),
                Decision::Found(binding) => return Outcome::Found(binding),
            }
            if self.ask_at.is_none_or(|at| now >= at) {
                self.ask_at = Some(now + self.shared.config.heartbeat_timeout);
                for address in self.applicant.whom_to_ask() {
                    self.send(address, self.founding, Envelope::Ask(self.applicant.ask()));
                    // A host only tells us of a dissolution if we name the group.
                    for GroupID(founding) in self.applicant.existing() {
                        self.send(address, founding, Envelope::Ask(Ask::default()));
                    }
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
        Outcome::Halted
    }

    fn handle(&mut self, Received { from, founding, bytes }: Received, now: Instant) {
        let Ok((header, envelope)) = Envelope::from_packet(bytes.into()) else { return };
        self.applicant.on_header(&from, founding, &header);
        match envelope {
            Envelope::Ask(ask) => {
                let answer = self.applicant.on_ask(&from, &ask, now);
                self.send(&from, self.founding, Envelope::Answer { answer, leadership: None });
            }
            Envelope::Answer { answer, .. } => {
                self.applicant.on_answer(from, founding, &header, answer, now);
            }
            _ => {}
        }
    }

    fn send(&self, to: &Address, founding: u64, envelope: Envelope) {
        // We repeat our questions, and so does everybody else.
        if let Ok(packet) = envelope.into_packet(founding, &self.applicant.header()) {
            let _ = self.messenger.send_packet(to, packet);
        }
    }

    /// Tells our callers and the log why we are waiting.
    fn publish(&self, reason: Waiting, now: Instant) {
        let shared = self.shared;
        shared.replica.logger.warn_of_waiting(&format!("is not a member yet: {reason}"));
        let error = Error::NotMember(reason.clone());
        let admission = if reason.needs_operator() {
            Admission::Nothing(error)
        } else {
            Admission::Soon(error)
        };
        shared.state.set_condition(Condition::Waiting(reason));
        shared.update_calls(|calls, wakers| calls.set_admission(admission, wakers));
        shared.replica.status.publish(Status::default(), now);
    }
}
