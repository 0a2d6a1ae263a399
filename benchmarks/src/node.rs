//! Sans-I/O protocols: replicas that take messages and commands and return messages, without
//! threads, channels or clocks. All systems that implement [`Node`] are measured by the same code,
//! in several threads and in one.

use crate::command::{Command, State};

pub const REPLICAS: usize = 3;

/// One replica. The one with id 0 must become the leader.
pub trait Node: Send + 'static {
    type Command: Command;
    type Message: Send + 'static;

    /// Whether commands can be proposed here.
    fn leads(&self) -> bool;

    /// Lets time pass. With several threads, this is called about every 10 ms. With one thread, it
    /// is called only before the first and after the last command.
    fn tick(&mut self);

    /// Proposes commands at the leader. Their messages may wait for the next [`Node::poll`].
    fn propose(&mut self, commands: Vec<Self::Command>);

    fn receive(&mut self, message: Self::Message);

    /// Called after one or more inputs. Adds the messages to send, each with the id of its
    /// receiver, and applies the commands that are committed.
    fn poll(&mut self, state: &mut State, outgoing: &mut Vec<(usize, Self::Message)>);
}
