//! What a lesson consists of, and how far a run has got with it.

use super::action::{Action, Time};
use super::world::World;
use little_raft::ReplicaID;

/// A lesson.
#[derive(Debug)]
pub struct Lesson {
    /// Its name in links.
    pub name: &'static str,
    /// Its title.
    pub title: &'static str,
    /// The sections of the paper or the thesis that it shows.
    pub section: &'static str,
    /// The number of replicas at the beginning.
    pub replicas: usize,
    /// The replicas whose timers expire first.
    pub first_candidates: &'static [ReplicaID],
    /// The `max_batch` and the `max_inflight` of every replica.
    pub limit: usize,
    /// Its steps.
    pub steps: &'static [Step],
}

/// One step of a lesson. It begins at the first moment at which its claim holds.
#[derive(Debug)]
pub struct Step {
    /// The claim, in words. It is shown for as long as it holds.
    pub text: &'static str,
    /// The claim, as a check.
    pub holds: fn(&World) -> bool,
    /// What happens until the next step, to follow "Next:". In the last step, an invitation to play.
    pub next: &'static str,
    /// What we do to the cluster when the visitor goes on.
    pub actions: fn(&World) -> Vec<Action>,
}

/// The progress of a lesson.
#[derive(Clone, Debug)]
pub struct Progress {
    /// The lesson.
    pub lesson: &'static Lesson,
    /// The step that has begun last.
    pub step: usize,
    /// When that step began.
    pub since: Time,
    /// Its actions, until they have been performed.
    pub(crate) due: Vec<Action>,
    /// Whether its claim has held ever since.
    pub holds: bool,
    /// Whether the visitor has done something since. The lesson then stands still.
    pub is_disturbed: bool,
}

impl Progress {
    pub(crate) fn begin(lesson: &'static Lesson, step: usize, world: &World) -> Progress {
        let due = (lesson.steps[step].actions)(world);
        Progress { lesson, step, since: world.now, due, holds: true, is_disturbed: false }
    }

    pub(crate) fn disturb(&mut self) {
        self.is_disturbed = true;
        self.holds = false;
        self.due.clear();
    }

    /// The progress after an event.
    pub(crate) fn follow(self, world: &World) -> Progress {
        match self.lesson.steps.get(self.step + 1) {
            Some(next) if !self.is_disturbed && (next.holds)(world) => {
                Progress::begin(self.lesson, self.step + 1, world)
            }
            _ => Progress {
                holds: self.holds && (self.lesson.steps[self.step].holds)(world),
                ..self
            },
        }
    }
}
