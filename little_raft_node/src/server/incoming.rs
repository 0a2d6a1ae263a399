//! What arrives through connections: greetings, messages of other nodes, and requests.

use super::{DOWNLOAD, Server};
use crate::state::tasks::Origin;
use crate::state::transition::{Item, read_item};
use crate::wire::encoding::encoded;
use crate::wire::frames::{
    AdminRequest, Ending, Frame, HEADER, Kind, Malformed, check_length, is_tls,
};
use crate::wire::network::{MAX_UNREAD, frames};
use std::io;

/// The name of the method, the key and the numbers of a call have at most so many bytes together.
const MAX_METHOD: usize = 1 << 10;
/// A command whose result is expected to have more bytes waits while its client does not read.
const LARGE_RESULT: usize = 1 << 10;

/// Why a frame was not taken in.
#[derive(Debug)]
pub(super) enum FrameError {
    /// It has to wait, and so does everything after it.
    NoRoom,
    /// The connection must be closed.
    Malformed(Malformed),
    /// This node must stop.
    Fatal(io::Error),
}

impl From<Malformed> for FrameError {
    fn from(malformed: Malformed) -> FrameError {
        FrameError::Malformed(malformed)
    }
}

impl From<io::Error> for FrameError {
    fn from(error: io::Error) -> FrameError {
        FrameError::Fatal(error)
    }
}

/// The connection must be closed, because it has sent this.
pub(super) fn malformed<V>(what: impl Into<String>) -> Result<V, FrameError> {
    Err(Malformed(what.into()).into())
}

impl Server {
    /// Takes in all frames that have arrived through a connection.
    ///
    /// # Errors
    /// If this node must stop.
    pub(super) fn take_frames(&mut self, connection: u64) -> io::Result<()> {
        let input = self.network.take_input(connection);
        if !self.network.is_known(connection) && is_tls(&input) {
            self.reject(connection, "uses TLS: this node was started without certificates");
            return Ok(());
        }
        let mut used = 0;
        for frame in frames(&input) {
            let taken = match frame {
                Ok((frame, end)) => self.take_frame(connection, frame).map(|()| end),
                Err(malformed) => Err(malformed.into()),
            };
            match taken {
                Ok(end) => used = end,
                Err(FrameError::NoRoom) => {
                    self.network.pause(connection);
                    break;
                }
                Err(FrameError::Malformed(Malformed(what))) => {
                    self.reject(connection, &format!("sent {what}"));
                    return Ok(());
                }
                Err(FrameError::Fatal(error)) => return Err(error),
            }
        }
        // Only nodes may send large frames. Those of others would fill the memory before they are complete.
        if let Some((tag, length)) = Frame::announced(&input[used..])
            && let Err(problem) = check_length(length.saturating_sub(MAX_METHOD))
            && !self.memory.node_of.contains_key(&connection)
        {
            used += HEADER + length;
            self.reply(Origin { connection, tag }, Ending::Invalid, problem.as_bytes());
        }
        self.network.put_back(connection, input, used);
        Ok(())
    }

    /// Closes a connection because of what it did.
    fn reject(&mut self, connection: u64, what: &str) {
        let from = self.network.describe(connection);
        let problem = format!("closed a connection from {from} that {what}");
        self.memory.warnings.malformed.warn(&problem);
        self.network.close(connection);
    }

    fn take_frame(&mut self, connection: u64, frame: Frame<'_>) -> Result<(), FrameError> {
        let origin = Origin { connection, tag: frame.tag };
        if frame.kind != Kind::Hello && self.waits_for_greeting(connection) {
            if matches!(frame.kind, Kind::Command | Kind::Query | Kind::Admin) {
                self.reply(origin, Ending::Retry, b"");
            }
            return Ok(());
        }
        if frame.kind != Kind::Hello && !self.network.is_known(connection) {
            return malformed("something before its greeting");
        }
        match frame.kind {
            Kind::Hello => self.take_hello(connection, frame.body)?,
            Kind::Raft => self.take_message(connection, frame)?,
            Kind::Command | Kind::Query => self.take_call(origin, frame)?,
            Kind::Admin => {
                // The leader would close the connection to this node for a malformed request.
                let request: AdminRequest = frame.decode()?;
                if self.leads() {
                    self.take_admin_request(origin, request);
                } else {
                    self.relay(origin, frame, 0);
                }
            }
            Kind::Fetch => self.send_part(origin, &frame.decode()?),
            Kind::Status => {
                let status = encoded(&self.current_status());
                self.reply(origin, Ending::Done, &status);
            }
            Kind::Backup => self.begin_backup(origin),
            _ => self.take_from_node(connection, frame)?,
        }
        Ok(())
    }

    fn take_from_node(&mut self, connection: u64, frame: Frame<'_>) -> Result<(), FrameError> {
        let Some(&from) = self.memory.node_of.get(&connection) else {
            return malformed("something that only nodes may send");
        };
        match frame.kind {
            Kind::Reply if frame.tag & DOWNLOAD != 0 => {
                let result = self.take_part(from, frame);
                self.warn_if_lost(result);
            }
            Kind::Reply => self.take_reply(frame),
            Kind::Opinion => self.memory.known.get_mut(from).opinion = Some(frame.decode()?),
            Kind::Farewell => self.take_farewell(from, frame.body),
            Kind::Time => self.take_times(from, frame.decode()?),
            Kind::Refusal => self.take_refusal(connection, frame)?,
            Kind::Offer => self.take_offer(from, frame.decode()?)?,
            _ => {}
        }
        Ok(())
    }

    fn take_call(&mut self, origin: Origin, frame: Frame<'_>) -> Result<(), FrameError> {
        let mut command = None;
        if frame.kind == Kind::Command {
            command = read_item(frame.body).ok().filter(|(item, _)| is_from_client(item));
            if command.is_none() {
                return malformed("a request that only nodes may make");
            }
        }
        let result_bytes = command.as_ref().map_or(0, |(item, _)| self.expected_result(item));
        if command.is_some() && self.must_wait(origin.connection, result_bytes) {
            return Err(FrameError::NoRoom);
        }
        if let Err(problem) = check_length(frame.body.len().saturating_sub(MAX_METHOD)) {
            self.reply(origin, Ending::Invalid, problem.as_bytes());
        } else if !self.leads() {
            self.relay(origin, frame, result_bytes);
        } else if let Some((item, previous)) = command {
            self.take_command(origin, frame.body, item, previous, result_bytes);
        } else {
            self.take_query(origin, frame);
        }
        Ok(())
    }

    /// Whether there is no room for a command from this connection. `result_bytes` is the expected size of its result.
    fn must_wait(&self, connection: u64, result_bytes: usize) -> bool {
        let stays_unread =
            result_bytes > LARGE_RESULT && self.network.unsent(connection) > MAX_UNREAD;
        // Messages of nodes never wait. A node that passes a command on has looked for room itself.
        (self.room() == 0 || stays_unread) && !self.network.is_node(connection)
    }
}

/// Whether clients may ask for this. Everything else is written into the log only by the leader itself.
fn is_from_client(item: &Item<'_>) -> bool {
    matches!(item, Item::Open | Item::Call(_) | Item::KeyedCall { .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::transition::{CallKey, SessionCall};

    #[test]
    fn clients_can_only_open_sessions_and_call_methods() {
        assert!(is_from_client(&Item::Open));
        let arguments = &[1, 2];
        let call = SessionCall { session: 7, number: 1, answered: 1, method: "draw", arguments };
        assert!(is_from_client(&Item::Call(call)));
        let key = CallKey { text: "order 7", keep: 1, arguments: 1, max_bytes: 0 };
        assert!(is_from_client(&Item::KeyedCall { key, call }));
        assert!(!is_from_client(&Item::Enable { abilities: vec!["draw"] }));
        assert!(!is_from_client(&Item::Address { id: 1, address: "elsewhere" }));
        assert!(!is_from_client(&Item::Forget { id: 1 }));
    }
}
