//! Keeps track of the connections that we have accepted, and limits those that are still in their
//! handshake, so that they can neither use up our threads nor keep the members out.

use little_raft_system::Limit;
use little_raft_system::streams::Stream;
use little_raft_system::sync::Mutex;
use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

/// At most this many connections may be in their handshake.
const MAX_HANDSHAKES: Limit = Limit::new("handshakes", 32, 2);

/// How far a connection has got.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The peer has not authenticated yet.
    Anonymous,
    /// The peer has shown a certificate or a secret, and we are dialing back to verify its address.
    Authenticated,
    /// The handshake is complete, or we have closed the connection.
    Over,
}

/// A connection that we have accepted, for as long as its thread lives.
struct Accepted {
    socket: Weak<dyn Stream>,
    sender: Option<IpAddr>,
    stage: Arc<Mutex<Stage>>,
}

#[derive(Default)]
pub(super) struct Connections {
    /// Oldest first.
    accepted: Vec<Accepted>,
}

impl Connections {
    /// Registers a new connection, and closes another if too many are in their handshake. Returns
    /// the new connection's stage, which the connection's thread has to advance.
    pub(super) fn add(
        &mut self, socket: &Arc<dyn Stream>, sender: Option<IpAddr>,
    ) -> Arc<Mutex<Stage>> {
        self.accepted.retain(|connection| connection.socket.strong_count() > 0);
        if let Some(victim) = self.victim() {
            victim.close();
        }
        let stage = Arc::new(Mutex::new(Stage::Anonymous));
        self.accepted.push(Accepted {
            socket: Arc::downgrade(socket),
            sender,
            stage: stage.clone(),
        });
        stage
    }

    /// Chooses the connection to close if too many are in their handshake. We prefer an anonymous
    /// one, and then the oldest from the IP address with the most handshakes. So a flood from one
    /// machine only evicts its own connections.
    fn victim(&self) -> Option<&Accepted> {
        let open = Vec::from_iter(self.accepted.iter().filter(|it| it.stage() != Stage::Over));
        if open.len() < MAX_HANDSHAKES.get() {
            return None;
        }
        let count_from = |sender| open.iter().filter(|it| it.sender == sender).count();
        let merit =
            |it: &&Accepted| (it.stage() != Stage::Anonymous, Reverse(count_from(it.sender)));
        open.iter().copied().min_by_key(merit)
    }

    pub(super) fn close_all(&self) {
        self.accepted.iter().for_each(Accepted::close);
    }
}

impl Accepted {
    fn stage(&self) -> Stage {
        *self.stage.lock()
    }

    fn close(&self) {
        *self.stage.lock() = Stage::Over;
        if let Some(socket) = self.socket.upgrade() {
            socket.shut_down();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_flood_displaces_neither_another_machine_nor_a_peer_that_has_the_secret() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket: Arc<dyn Stream> =
            Arc::new(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let [member, flooder] = [1, 2].map(|last| Some(IpAddr::from([127, 0, 0, last])));
        let mut connections = Connections::default();
        let slow = connections.add(&socket, member);
        let behind_same_proxy = connections.add(&socket, flooder);
        *behind_same_proxy.lock() = Stage::Authenticated;
        let flood = Vec::from_iter((0..320).map(|_| connections.add(&socket, flooder)));
        assert!(*slow.lock() == Stage::Anonymous);
        assert!(*behind_same_proxy.lock() == Stage::Authenticated);
        let open = flood.iter().filter(|stage| *stage.lock() != Stage::Over);
        assert_eq!(open.count(), MAX_HANDSHAKES.get() - 2);
    }
}
