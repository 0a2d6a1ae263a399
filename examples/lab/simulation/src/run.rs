//! A run: a world, and everything that was done to it. So the run can go back in time.

use crate::action::{Action, Moment, Setup, TimedAction};
use crate::world::{Time, World};

/// The time between two copies of the world. To go back, a run continues from an earlier copy.
const BETWEEN_COPIES: Time = 1_000_000;

/// A world that can go back in time.
pub struct Run {
    setup: Setup,
    actions: Vec<TimedAction>,
    /// How many of the actions have happened.
    done: usize,
    /// The present state.
    pub world: World,
    /// Earlier states, in the order of time, each with the number of actions before it.
    copies: Vec<(usize, World)>,
    /// The latest time that was reached.
    pub end: Time,
}

impl Run {
    /// A run that has just begun.
    pub fn new(setup: Setup) -> Run {
        let world = World::new(&setup);
        let copies = vec![(0, world.clone())];
        Run { setup, actions: Vec::new(), done: 0, world, copies, end: 0 }
    }

    /// The run at a moment that a link describes.
    pub fn at(moment: Moment) -> Run {
        let mut run = Run::new(moment.setup);
        run.actions = moment.actions;
        run.advance(moment.at);
        run
    }

    /// The present moment.
    pub fn moment(&self) -> Moment {
        let actions = self.actions[..self.done].to_vec();
        Moment { setup: self.setup.clone(), actions, at: self.world.now }
    }

    /// When the next thing happens.
    pub fn next_event(&self) -> Time {
        let action = self.actions.get(self.done).map_or(Time::MAX, |action| action.at);
        self.world.next_event().min(action)
    }

    /// Lets time pass.
    pub fn advance(&mut self, to: Time) {
        while self.next_event() <= to {
            self.take_event();
        }
        self.world.now = self.world.now.max(to);
        self.end = self.end.max(self.world.now);
    }

    /// Lets time pass, but only to the beginning of the next step of a lesson, so that its text can
    /// be read.
    pub fn advance_in_lesson(&mut self, to: Time) {
        let step = |run: &Run| run.world.progress.map(|progress| progress.step);
        let before = step(self);
        while self.next_event() <= to {
            self.take_event();
            if step(self) != before {
                self.end = self.end.max(self.world.now);
                return;
            }
        }
        self.advance(to);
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

    /// Does something now. If the run has gone back, this removes all later actions.
    pub fn act(&mut self, action: Action) {
        self.actions.truncate(self.done);
        self.copies.retain(|(_, copy)| copy.now <= self.world.now);
        self.world.act(&action);
        self.actions.push(TimedAction { at: self.world.now, action });
        self.done += 1;
        self.end = self.world.now;
    }

    /// Goes to any time, earlier or later.
    pub fn go(&mut self, to: Time) {
        if to < self.world.now {
            let index = self.copies.partition_point(|(_, copy)| copy.now <= to).max(1) - 1;
            let (done, copy) = &self.copies[index];
            self.done = *done;
            self.world = copy.clone();
        }
        self.advance(to);
    }

    /// Undoes the last thing that happened.
    pub fn back(&mut self) {
        self.go(self.world.changed.saturating_sub(1));
    }
}
