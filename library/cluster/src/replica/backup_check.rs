//! Makes sure that a backup has the group's data, and not a copy that a bad disk has corrupted.
//!
//! A database on disk does not notice if a bit flips in one of its values, and an idle group runs
//! no consistency checks. The corrupt backup would get a valid checksum, and replace the last good
//! one. So once the backup is written, we have the replicas compare their data.

use super::shared::Shared;
use crate::api::dyn_store::DynStore;
use crate::api::error::Error;
use crate::backup::header::Origin;
use crate::protocol::message::Change;
use crate::protocol::meta::GroupID;
use crate::util::rollout::Rollout;
use crate::util::ticker::TICK;
use little_raft_system as system;
use little_raft_system::thread;

impl Shared {
    pub(crate) fn origin_of_backups(&self) -> Origin {
        self.status.read(|status| {
            let is_upgraded = status.rollout == Rollout::Complete;
            status.group_id.map_or(Origin::Unknown, |group| Origin::of(GroupID(group), is_upgraded))
        })
    }

    /// Blocks until a new round has confirmed our data. Returns at once if the consistency check is
    /// off, or the store does not depend on it to notice corrupt data.
    pub(crate) fn confirm_backup(&self) -> Result<(), Error> {
        let has_checks = self.config.consistency_check_interval.is_some();
        if !has_checks || !relies_on_scans(&*self.state.read(self.config.deadline())?) {
            return Ok(());
        }
        let written_at = self.state.shown();
        let mut asked_in = None;
        loop {
            let (check, core) = self.status.read(|it| (it.last_check, it.core(system::now())));
            self.lifecycle().admit_store_call()?;
            match check.filter(|check| check.requested > written_at) {
                Some(check) if check.agrees => return Ok(()),
                Some(check) if check.differs => return Err(Error::Disputed { index: check.index }),
                Some(_) => return Err(Error::ScanFailed),
                None => {}
            }
            // Ask again in each term, because a new leader does not know of our request. Without a
            // leader we ask too, so that the request's timeout ends this loop.
            let term = core.filter(|core| core.leader.is_some()).map(|core| core.term);
            if term.is_none() || term != asked_in {
                self.change(Ok(Change::Check)).wait()?;
                asked_in = term;
            }
            thread::sleep(TICK);
        }
    }
}

/// Whether only a comparison with other replicas can show that the store's data is corrupt. A store
/// with a running digest checks its data against that digest by itself.
fn relies_on_scans(store: &dyn DynStore) -> bool {
    !store.is_in_memory() && matches!(store.digest(), Ok(None)) && !matches!(store.scan(), Ok(None))
}
