//! Runs a real leader against followers that answer at once, on a clock of our own.

use super::*;
use little_raft::raft::Raft;
use std::collections::BTreeSet;
use std::sync::Arc;

const ROUND: Duration = Duration::from_micros(200);

struct Group {
    cores: BTreeMap<ReplicaID, Raft<u32>>,
    spares: Spares<u32, Vec<u8>>,
    began_at: Instant,
    time: Duration,
    alarm: Option<Instant>,
    busy: BTreeSet<ReplicaID>,
    dead: BTreeSet<ReplicaID>,
    may_hold: bool,
    /// How many appends each follower has got.
    appends: BTreeMap<ReplicaID, usize>,
}

impl Group {
    /// Replica 1 leads.
    fn of(size: ReplicaID) -> Group {
        let second = Duration::from_secs(1);
        let core = |id| Raft::new(id, (1..=size).collect(), 0, second, 9 * second..=9 * second, 0);
        let mut group = Group {
            cores: (1..=size).map(|id| (id, core(id))).collect(),
            spares: Spares::default(),
            began_at: Instant::now(),
            time: Duration::ZERO,
            alarm: None,
            busy: BTreeSet::new(),
            dead: BTreeSet::new(),
            may_hold: true,
            appends: BTreeMap::new(),
        };
        group.leader().election_at = Duration::ZERO;
        while group.leader().commit == 0 {
            group.step(ROUND);
        }
        group
    }

    fn leader(&mut self) -> &mut Raft<u32> {
        self.cores.get_mut(&1).unwrap()
    }

    fn iterate(&mut self, id: ReplicaID) -> Vec<Message<u32>> {
        let core = self.cores.get_mut(&id).unwrap();
        core.now = self.time;
        if id == 1 {
            core.tick();
        }
        core.take_update();
        core.persisted();
        take(&mut core.before_persist).into_iter().chain(take(&mut core.after_persist)).collect()
    }

    fn end_iteration(&mut self) -> Vec<Message<u32>> {
        let now = self.began_at + self.time;
        let status = self.leader().status();
        let due = self.spares.on_status(&status, self.may_hold, now);
        self.alarm = self.spares.take_alarm(now).or(self.alarm);
        due
    }

    fn deliver(&mut self, messages: Vec<Message<u32>>) {
        for message in
            messages.into_iter().filter(|it| !self.dead.contains(&it.to_id)).collect::<Vec<_>>()
        {
            let to = message.to_id;
            *self.appends.entry(to).or_default() += 1;
            self.cores.get_mut(&to).unwrap().step(message);
            for answer in self.iterate(to) {
                self.spares.on_follower(to, !self.busy.contains(&to));
                self.leader().step(answer);
            }
        }
    }

    /// One iteration of the leader, and a round trip that takes `time`.
    fn step(&mut self, time: Duration) {
        let now = self.began_at + self.time;
        let mut sent = Vec::new();
        for message in self.iterate(1) {
            match self.spares.on_outgoing(&message, now) {
                true => sent.extend(self.spares.hold(message, 1, now)),
                false => sent.push(message),
            }
        }
        self.deliver(sent);
        self.time += time;
        let due = self.end_iteration();
        self.deliver(due);
    }

    /// Commits one write, and returns how long that took. If no quorum answers, we wait for the
    /// alarm that sends the held appends.
    fn write(&mut self, round: Duration) -> Duration {
        let began = self.time;
        let index = self.leader().propose(Arc::new(vec![7])).unwrap().index;
        self.step(round);
        while self.leader().commit < index {
            self.wait_for_alarm();
        }
        self.time - began
    }

    fn wait_for_alarm(&mut self) {
        self.time = self.time.max(self.alarm.take().unwrap() - self.began_at);
        let due = self.end_iteration();
        self.deliver(due);
    }

    /// Returns how many followers get each write at once, after 200 writes to warm up.
    fn prompt_followers(&mut self, round: impl Fn(usize) -> Duration) -> usize {
        for number in 0..400 {
            if number == 200 {
                self.appends.clear();
            }
            self.write(round(number));
        }
        self.appends.values().filter(|count| **count >= 200).count()
    }
}

#[test]
fn only_a_quorum_gets_each_write_at_once_and_the_others_within_ten_milliseconds() {
    for size in 2..=7 {
        let mut group = Group::of(size);
        assert_eq!(group.prompt_followers(|_| ROUND), size / 2);
        assert!(group.appends.values().all(|count| *count >= 200 || *count <= 6));
        let written_at = group.time;
        let last = group.leader().log.last();
        while group.cores.values().any(|core| core.log.last() != last) {
            group.wait_for_alarm();
        }
        assert!(group.time - written_at < Duration::from_millis(10));
    }
}

#[test]
fn a_follower_that_is_in_use_is_never_a_spare_and_stands_in_for_an_idle_one() {
    for (busy, prompt) in [(&[3][..], 1), (&[2, 3], 2)] {
        let mut group = Group::of(3);
        group.busy.extend(busy);
        assert_eq!(group.prompt_followers(|_| ROUND), prompt);
        assert!(group.appends[&3] >= 200);
    }
}

#[test]
fn nobody_is_held_back_on_slow_or_uneven_disks_or_during_a_stop() {
    assert_eq!(Group::of(3).prompt_followers(|_| 2 * QUICK), 2);
    let uneven = |number| if number % 50 == 0 { 2 * QUICK } else { ROUND };
    assert_eq!(Group::of(3).prompt_followers(uneven), 2);
    assert_eq!(Group { may_hold: false, ..Group::of(3) }.prompt_followers(|_| ROUND), 2);
}

#[test]
fn the_writes_pause_once_if_a_prompt_follower_dies() {
    for size in [3, 5] {
        let mut group = Group::of(size);
        group.prompt_followers(|_| ROUND);
        let prompt = group.appends.iter().find(|(_, count)| **count >= 200);
        group.dead.insert(*prompt.unwrap().0);
        let pauses =
            Vec::from_iter((0..400).map(|_| group.write(ROUND)).filter(|time| *time > ROUND));
        assert!(pauses.len() <= 1 && pauses.iter().all(|time| time.as_millis() < 10), "{pauses:?}");
    }
}
