//! A run is a world together with everything that was done to it, which is what lets it go back in
//! time.

use super::action::{Action, MAX_RUN, Moment, Setup, Time, TimedAction};
use super::lessons;
use super::world::World;

/// How often we save a copy of the world. To go back in time, we replay from the nearest earlier
/// copy.
const BETWEEN_COPIES: Time = 1_000_000;

/// A world that can go back in time.
pub struct Run {
    setup: Setup,
    actions: Vec<TimedAction>,
    /// How many of the actions have happened so far.
    done: usize,
    /// The current state.
    pub world: World,
    /// Earlier states in chronological order, each with the number of actions that came before it.
    copies: Vec<(usize, World)>,
    /// The latest time that the run has reached.
    pub end: Time,
}

impl Run {
    /// Starts a new run.
    pub fn new(setup: Setup) -> Run {
        let world = World::new(&setup, setup.lesson.as_deref().and_then(lessons::find));
        let copies = vec![(0, world.clone())];
        Run { setup, actions: Vec::new(), done: 0, world, copies, end: 0 }
    }

    /// Replays a run up to the moment that a link describes.
    pub fn at(moment: Moment) -> Run {
        let mut run = Run::new(moment.setup);
        run.end = moment.actions.last().map_or(0, |action| action.at);
        run.actions = moment.actions;
        run.advance(moment.at);
        run
    }

    /// The current moment.
    pub fn moment(&self) -> Moment {
        let actions = self.actions[..self.done].to_vec();
        Moment { setup: self.setup.clone(), actions, at: self.world.now }
    }

    /// The current moment, along with the actions that are still ahead if the run was rewound.
    pub fn moment_with_future(&self) -> Moment {
        Moment { setup: self.setup.clone(), actions: self.actions.clone(), at: self.world.now }
    }

    /// When the next event or action happens, if there is one before the run ends.
    pub fn next_event(&self) -> Option<Time> {
        let action = self.actions.get(self.done).map_or(Time::MAX, |action| action.at);
        Some(self.world.next_event().min(action)).filter(|at| *at <= MAX_RUN)
    }

    /// Lets time pass.
    pub fn advance(&mut self, to: Time) {
        while !self.advance_in_lesson(to) {}
    }

    /// Like [`advance`](Self::advance), but stops when the next step of a lesson begins, so that the
    /// visitor can read its text. Returns whether it has got all the way.
    pub fn advance_in_lesson(&mut self, to: Time) -> bool {
        let step = |run: &Run| run.world.progress.as_ref().map(|progress| progress.step);
        let before = step(self);
        while step(self) == before && self.next_event().is_some_and(|at| at <= to) {
            self.take_event();
        }
        let is_complete = step(self) == before;
        if is_complete {
            self.world.now = self.world.now.max(to.min(MAX_RUN));
        }
        self.end = self.end.max(self.world.now);
        is_complete
    }

    fn take_event(&mut self) {
        match self.actions.get(self.done) {
            Some(next) if next.at <= self.world.next_event() => {
                self.world.now = next.at - 1;
                self.world.act(&next.action);
                self.done += 1;
            }
            _ => self.world.take_event(),
        }
        let latest = self.copies.last().map_or(0, |(_, copy)| copy.now);
        if self.world.now >= latest + BETWEEN_COPIES {
            self.copies.push((self.done, self.world.clone()));
        }
    }

    /// Performs an action now. If the run has gone back in time, this discards all later actions.
    pub fn act(&mut self, action: Action) {
        self.forget_future();
        self.world.act(&action);
        self.actions.push(TimedAction { at: self.world.now, action });
        self.done += 1;
        self.end = self.world.now;
    }

    /// Jumps to any time, earlier or later.
    pub fn go(&mut self, to: Time) {
        if to < self.world.now {
            let index = self.copies.partition_point(|(_, copy)| copy.now <= to).max(1) - 1;
            let (done, copy) = &self.copies[index];
            self.done = *done;
            self.world = copy.clone();
        }
        self.advance(to);
    }

    /// Goes to the moment of the event before the last one, as stepping forward has shown it.
    pub fn back(&mut self) {
        self.go(self.world.changed.saturating_sub(1));
        self.go(self.world.changed);
    }

    /// Goes back to the beginning of the lesson's step, and discards what the visitor has done since.
    pub fn repeat_step(&mut self) {
        self.go(self.world.progress.as_ref().map_or(0, |progress| progress.since));
        self.forget_future();
    }

    fn forget_future(&mut self) {
        self.actions.truncate(self.done);
        self.copies.retain(|(_, copy)| copy.now <= self.world.now);
        self.end = self.world.now;
    }
}
