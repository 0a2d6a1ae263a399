//! The budget for disk space.
//!
//! A node stops if its WAL runs out of disk space, and cannot compact its log if a checkpoint does.
//! Exports, backups and the archive can all wait or be done again, so they must never be what fills
//! the disk. We therefore keep a *reserve* of free space for the WAL and checkpoints:
//!
//! * We stop writing exports, backups and the archive when the free space is down to the reserve.
//! * A snapshot from the leader, or a backup to bootstrap from, may use all but 16 MB of the
//!   reserve, because the node cannot go on without it.
//! * The free space may keep falling, because the state grows or somebody else is using the disk.
//!   Once even the WAL's part of the reserve is at risk, we delete such files: backups first, and
//!   then whatever we keep for followers.
//! * The status warns of low disk space as soon as another copy of the state would not fit. That is
//!   well before the node is in danger, and it is when replacing a node stops being possible.

use crate::proto::status::in_bytes;
use crate::server::Server;
use crate::server::io::{Action, DiskUsage};
use crate::time::{Interval, Warning};

#[derive(Debug, Default)]
pub(crate) struct Space {
    measurements: Interval,
    /// An [`Action::MeasureDisk`] is in flight. We only allow one, or they would pile up behind a
    /// disk that hangs.
    is_measuring: bool,
    /// The free space at the latest measurement.
    free: Option<u64>,
    alert: Option<String>,
    warnings: Warning,
}

impl Space {
    /// Makes the next tick measure the disk, because a large file has arrived.
    pub(crate) fn measure_soon(&mut self) {
        self.measurements = Interval::default();
    }

    pub(crate) fn alert(&self) -> Option<&String> {
        self.alert.as_ref()
    }
}

impl Server {
    /// Whether our latest checkpoint has failed, or the next one would not fit on the disk along
    /// with the entries that lead up to it. We would then stop taking entries before long.
    pub(crate) fn cannot_checkpoint(&self) -> bool {
        let snapshot = self.compaction.snapshot_size(&self.raft);
        // On a tiny disk, the reserve is less than the log grows between two checkpoints.
        let needed =
            self.shared.disk.reserve().min(snapshot.saturating_add(self.config.snapshot_growth));
        self.compaction.alert().is_some() || self.space.free.is_some_and(|free| free < needed)
    }

    pub(crate) fn tick_space(&mut self) {
        let period = self.config.timeouts.measure_disk;
        if !self.space.is_measuring
            && self.space.measurements.fire_if_due(self.now.monotonic, period)
        {
            self.space.is_measuring = true;
            self.io.push(Action::MeasureDisk);
        }
    }

    pub(crate) fn handle_disk_usage(&mut self, usage: Option<DiskUsage>) {
        self.space.is_measuring = false;
        let Some(DiskUsage { free, size, store }) = usage else { return };
        self.space.free = Some(free);
        let now = self.now.monotonic;
        // There are three thresholds, from lowest to highest. Below `wal_reserve` we delete files,
        // below `reserve` we stop writing them, and below `needed` we alert the operator.
        //
        // The WAL gets at most half of the disk, or a small disk could never hold a backup, however
        // small the state is.
        let wal_reserve = self.config.disk_reserve.min(size / 2);
        // The next checkpoint of a state in memory is a whole new file.
        let snapshot = self.compaction.snapshot_size(&self.raft);
        let reserve = wal_reserve.saturating_add(snapshot);
        self.shared.disk.set_reserve(reserve);

        let needed = reserve.saturating_add(store.max(snapshot).max(self.download.size()));
        self.space.alert = (free < needed).then(|| {
            format!(
                "only {} is free, but the node needs {} to have room for another copy of the \
                 state. Enlarge the disk, or the node will stop when it fills up",
                in_bytes(free),
                in_bytes(needed)
            )
        });
        if let Some(alert) = &self.space.alert {
            self.space.warnings.remind(now, &format!("the disk is running low on space: {alert}"));
        }
        self.shared.metrics.disk_free_bytes.set(free as f64);
        self.shared.metrics.disk_needed_bytes.set(needed as f64);

        // During a transfer, backups already have to go at the highest threshold. Bringing a
        // follower back matters more, and its archive is still growing.
        let backups_must_go = free < wal_reserve || (free < needed && self.transfers.is_active());
        let has_freed_space = backups_must_go && self.backups.abandon();
        if free < wal_reserve && !has_freed_space {
            self.archive.abandon(now, "the disk is running low on space");
            self.transfers.abandon_export(now, &self.config.timeouts);
        }
    }
}
