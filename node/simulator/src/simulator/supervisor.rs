//! The supervisor, which restarts whatever exits, like systemd or a container's restart policy. It
//! may do that hundreds of times before the operator has a look.

use super::operator::Role;
use super::scenario::pick;
use super::violation::Violation;
use super::{Cluster, Due};
use little_raft_node::{Error, ErrorKind};
use std::time::Duration;

/// The longest pause between two starts in a loop.
const PAUSE: Duration = Duration::from_millis(20);

impl Cluster<'_> {
    /// Handles a node that stopped on its own, or failed to start.
    pub(super) fn exited(
        &mut self, host: usize, result: Result<(), Error>,
    ) -> Result<(), Violation> {
        let kind = result.as_ref().err().map(Error::kind);
        let role = self.operator.roles[host];
        let is_too_old = kind == Some(ErrorKind::IncompatibleProgram)
            && self.releases.is_too_old(&self.hosts[host].binary);
        let is_excused =
            self.notice_rollback(kind) || self.is_mistaken(host) || role == Role::Stranger;
        // The operator checks at once why a member has stopped, since that may be a violation.
        if role == Role::Member && !is_too_old && !is_excused {
            return self.stopped(host, result);
        }
        let loops = pick(&[0, 0, 0, 3, 3, 200], &mut self.random);
        let restarts_left = self.restarts_left.remove(&host).unwrap_or(loops);
        if restarts_left == 0 && !is_too_old && !is_excused {
            return self.stopped(host, result);
        }
        self.kill(host, false);
        self.note(format_args!("host{host} exits: {result:?}"));
        if restarts_left > 0 {
            self.coverage.count("restarts by the supervisor");
            self.restarts_left.insert(host, restarts_left - 1);
            self.schedule_within(PAUSE, Due::Start(host));
        } else if is_too_old {
            self.coverage.count("old programs stopped");
            self.install_release(host, self.releases.newest());
        } else {
            self.schedule_within(Duration::from_secs(1), Due::Start(host));
        }
        Ok(())
    }

    /// Kills and restarts a process `times` times, letting it run for a moment after each start.
    pub(super) fn crash_loop(&mut self, host: usize, times: u32) {
        if times > 0 && self.now < self.scenario.duration {
            self.crash(host, false, self.now);
            self.schedule_within(PAUSE, Due::CrashLoop(host, times - 1));
        }
    }
}
