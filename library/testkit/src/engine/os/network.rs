//! A model of TCP and DNS. Each machine has one name and one port.
//!
//! A connection delivers its bytes in order. While its link is cut, the bytes wait, because TCP
//! would keep retransmitting them. So an old connection can deliver them long after a new one has
//! overtaken it. Buffers are limited, and a writer blocks if they are full.

use super::dice;
use super::scheduler::{self, MachineID, NEVER, ProcessID, ThreadID, Time, count, now, trace};
use little_raft_system::streams::{Network, Port, Stream};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const PORT: u16 = 7000;
const FIRST_IP: u32 = Ipv4Addr::new(10, 0, 0, 0).to_bits();
/// After a cut, TCP takes up to this long to try again.
const RETRANSMISSION: Duration = Duration::from_millis(400);

thread_local! {
    static NETWORK: RefCell<Wires> = RefCell::default();
}

#[derive(Default)]
pub struct Wires {
    pub latency: Duration,
    /// How many bytes can be on their way in one direction of a connection.
    pub buffer_bytes: usize,
    /// The names that point at another machine than their own, and until when.
    pub stale_names: BTreeMap<MachineID, (MachineID, Time)>,
    /// Keyed by the machine that does the lookup.
    pub slow_lookups: BTreeMap<MachineID, SlowLookups>,
    /// Until then, no machine can listen, because its own name does not resolve.
    pub nameless_until: Time,
    /// For the machines in `private_network`, these names point at other machines than for the rest.
    pub private_names: BTreeMap<MachineID, MachineID>,
    pub private_network: Range<MachineID>,
    /// By sender and receiver.
    links: BTreeMap<(MachineID, MachineID), Link>,
    listeners: BTreeMap<MachineID, Listener>,
    ends: Vec<End>,
}

/// Each lookup of a name takes this `time`, `until` a name server is back.
#[derive(Clone, Copy)]
pub struct SlowLookups {
    pub time: Duration,
    pub until: Time,
}

/// One direction between two machines.
#[derive(Default)]
pub struct Link {
    pub cut_until: Time,
    /// Whether the connections that are used during that cut are reset at its end.
    pub is_lossy: bool,
    /// Until `lags_until`, everything takes this much longer to arrive.
    pub lag: Duration,
    pub lags_until: Time,
    /// Until `slow_until`, each byte takes this long to send.
    pub time_per_byte: Duration,
    pub slow_until: Time,
    /// Until this time, the link flips bits that TCP does not notice.
    pub corrupts_until: Time,
    /// Until then, a receiver's thread may stall after reading some bytes, while the sender
    /// reconnects. That is the only way in which packets overtake each other.
    pub stalls_until: Time,
}

struct Listener {
    process: ProcessID,
    backlog: VecDeque<EndID>,
    thread: Option<ThreadID>,
}

/// The IDs of a connection's two ends only differ in the lowest bit.
type EndID = usize;

#[derive(Default)]
struct End {
    machine: MachineID,
    process: ProcessID,
    /// What was sent to this end and has not been read. An empty segment ends the stream.
    segments: VecDeque<Segment>,
    unread_bytes: usize,
    is_closed: bool,
    /// When this end learns that the connection is gone.
    reset_at: Option<Time>,
    /// Nothing that this end sends arrives any more.
    is_muted: bool,
    read_timeout: Option<Duration>,
    write_timeout: Option<Duration>,
    /// The thread that is blocked on this end.
    thread: Option<ThreadID>,
}

struct Segment {
    arrives_at: Time,
    bytes: Vec<u8>,
}

pub fn with<R>(use_it: impl FnOnce(&mut Wires) -> R) -> R {
    NETWORK.with_borrow_mut(use_it)
}

pub fn name_of(machine: MachineID) -> String {
    format!("m{machine}:{PORT}")
}

fn address_of(machine: MachineID) -> SocketAddr {
    SocketAddr::new(Ipv4Addr::from_bits(FIRST_IP + machine as u32).into(), PORT)
}

pub(super) fn close_all(process: ProcessID) {
    with(|wires| {
        wires.listeners.retain(|_, listener| listener.process != process);
        for end in wires.open_ends(|end| end.process == process) {
            wires.close(end);
        }
    });
}

pub(super) fn fall_silent(machine: MachineID) {
    with(|wires| {
        for end in wires.open_ends(|end| end.machine == machine) {
            wires.ends[end].is_muted = true;
        }
    });
}

impl Wires {
    pub fn link(&mut self, from: MachineID, to: MachineID) -> &mut Link {
        self.links.entry((from, to)).or_default()
    }

    /// Resets some of a machine's connections, which loses what is on its way.
    pub fn reset_some(&mut self, machine: MachineID) {
        for end in dice::sample(self.open_ends(|end| end.machine == machine), 0.5) {
            self.reset(end, now());
            self.reset(end ^ 1, now() + dice::up_to(RETRANSMISSION));
        }
    }

    /// Makes one of a machine's connections silently drop everything, as if a firewall had
    /// forgotten the connection.
    pub fn swallow_one(&mut self, machine: MachineID) {
        if let Some(end) = dice::any(self.open_ends(|end| end.machine == machine)) {
            self.ends[end].is_muted = true;
            self.ends[end ^ 1].is_muted = true;
        }
    }

    fn open_ends(&self, is_wanted: impl Fn(&End) -> bool) -> Vec<EndID> {
        let all = 0..self.ends.len();
        all.filter(|id| !self.ends[*id].is_closed && is_wanted(&self.ends[*id])).collect()
    }

    fn wake(&self, end: EndID, at: Time) {
        if let Some(thread) = self.ends[end].thread {
            scheduler::unpark_at(thread, at);
        }
    }

    fn reset(&mut self, end: EndID, at: Time) {
        self.ends[end].reset_at.get_or_insert(at);
        self.wake(end, at);
    }

    fn close(&mut self, end: EndID) {
        if !self.ends[end].is_closed {
            self.ends[end].is_closed = true;
            self.ends[end].segments.clear();
            self.ends[end].unread_bytes = 0;
            self.wake(end, now());
            self.transmit(end, Vec::new());
        }
    }

    /// When a small packet would arrive that is sent at `start`.
    fn arrival(&mut self, from: MachineID, to: MachineID, start: Time) -> Time {
        let Link { cut_until, lag, lags_until, .. } = *self.link(from, to);
        let start = if start < cut_until { cut_until + dice::up_to(RETRANSMISSION) } else { start };
        start + dice::around(self.latency) + lag.min(lags_until.saturating_sub(start))
    }

    fn transmit(&mut self, sender: EndID, mut bytes: Vec<u8>) {
        if self.ends[sender].is_muted {
            return;
        }
        let receiver = sender ^ 1;
        let from = self.ends[sender].machine;
        let to = self.ends[receiver].machine;
        let previous = self.ends[receiver].segments.back().map(|segment| segment.arrives_at);
        let mut arrives_at = self.arrival(from, to, now()).max(previous.unwrap_or_default());
        if self.ends[receiver].is_closed {
            let reset_at = self.arrival(to, from, arrives_at);
            return self.reset(sender, reset_at);
        }
        let link = self.link(from, to);
        if link.is_lossy && now() < link.cut_until {
            self.ends[sender].is_muted = true;
            return self.reset(sender, arrives_at);
        }
        let slow_for = link.slow_until.saturating_sub(arrives_at);
        arrives_at += slow_for.min(link.time_per_byte * bytes.len() as u32);
        if now() < link.corrupts_until && !bytes.is_empty() && dice::chance(0.2) {
            count("bits flipped on the wire");
            let position = dice::within(0..bytes.len());
            bytes[position] ^= 1 << dice::within(0..8);
        }
        self.ends[receiver].unread_bytes += bytes.len();
        self.ends[receiver].segments.push_back(Segment { arrives_at, bytes });
        self.wake(receiver, arrives_at);
    }
}

pub struct Tcp;

impl Network for Tcp {
    fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = address.parse() {
            return Ok(vec![address]);
        }
        let slow = with(|wires| wires.slow_lookups.get(&scheduler::machine()).copied());
        if let Some(SlowLookups { time, .. }) = slow.filter(|slow| now() < slow.until) {
            count("slow lookups");
            scheduler::sleep(time);
        }
        let number =
            address.strip_prefix(['m', 'M']).and_then(|rest| rest.split(['.', ':']).next());
        let named = number.and_then(|number| number.parse().ok()).ok_or(ErrorKind::NotFound)?;
        let is_private = with(|wires| wires.private_network.contains(&scheduler::machine()));
        if is_private && let Some(other) = with(|wires| wires.private_names.get(&named).copied()) {
            return Ok(vec![address_of(other)]);
        }
        match with(|wires| wires.stale_names.get(&named).copied()) {
            Some((other, until)) if now() < until => Ok(vec![address_of(other)]),
            _ => Ok(vec![address_of(named)]),
        }
    }

    fn listen(&self, _address: &str) -> io::Result<Box<dyn Port>> {
        let machine = scheduler::machine();
        if !scheduler::is_alive() || with(|wires| wires.listeners.contains_key(&machine)) {
            return Err(ErrorKind::AddrInUse.into());
        }
        if now() < with(|wires| wires.nameless_until) {
            return Err(ErrorKind::NotFound.into());
        }
        let process = scheduler::process();
        let listener = Listener { process, backlog: VecDeque::new(), thread: None };
        with(|wires| wires.listeners.insert(machine, listener));
        Ok(Box::new(OpenPort { machine }))
    }

    fn connect(&self, address: SocketAddr, timeout: Duration) -> io::Result<Arc<dyn Stream>> {
        let IpAddr::V4(ip) = address.ip() else { return Err(ErrorKind::Unsupported.into()) };
        let from = scheduler::machine();
        let to = ip.to_bits().wrapping_sub(FIRST_IP) as MachineID;
        let asked_at = with(|wires| wires.arrival(from, to, now()));
        let answered_at = with(|wires| wires.arrival(to, from, asked_at));
        let deadline = now() + timeout;
        scheduler::sleep_until(answered_at.min(deadline));
        if answered_at > deadline || !scheduler::is_alive() {
            return Err(ErrorKind::TimedOut.into());
        }
        with(|wires| {
            let listener = wires.listeners.get_mut(&to).ok_or(ErrorKind::ConnectionRefused)?;
            let end = wires.ends.len();
            wires.ends.push(End { machine: from, process: scheduler::process(), ..End::default() });
            wires.ends.push(End { machine: to, process: listener.process, ..End::default() });
            listener.backlog.push_back(end ^ 1);
            if let Some(thread) = listener.thread {
                scheduler::unpark_at(thread, now());
            }
            trace!("connected to m{to}");
            Ok(Arc::new(Socket { end }) as Arc<dyn Stream>)
        })
    }
}

struct OpenPort {
    machine: MachineID,
}

impl Port for OpenPort {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(address_of(self.machine))
    }

    fn accept(&self) -> io::Result<(Arc<dyn Stream>, SocketAddr)> {
        while scheduler::is_alive() {
            let next = with(|wires| {
                let listener = wires.listeners.get_mut(&self.machine)?;
                listener.thread = Some(scheduler::thread());
                listener.backlog.pop_front()
            });
            if let Some(end) = next {
                let sender = with(|wires| wires.ends[end ^ 1].machine);
                return Ok((Arc::new(Socket { end }), address_of(sender)));
            }
            scheduler::park(NEVER);
        }
        Err(ErrorKind::ConnectionAborted.into())
    }
}

impl Drop for OpenPort {
    fn drop(&mut self) {
        // The port of a dead process is closed already, and may belong to its successor.
        if scheduler::is_alive()
            && let Some(listener) = with(|wires| wires.listeners.remove(&self.machine))
        {
            with(|wires| listener.backlog.into_iter().for_each(|end| wires.close(end)));
        }
    }
}

struct Socket {
    end: EndID,
}

impl Socket {
    fn room(&self, wires: &Wires) -> usize {
        wires.buffer_bytes - wires.ends[self.end ^ 1].unread_bytes
    }

    fn send_what_fits(&self, bytes: &[u8]) -> io::Result<usize> {
        with(|wires| {
            if wires.ends[self.end].is_closed {
                return Err(ErrorKind::BrokenPipe.into());
            }
            let count = bytes.len().min(self.room(wires));
            for segment in bytes[..count].chunks(dice::within(500..9000)) {
                wires.transmit(self.end, segment.to_vec());
            }
            Ok(count)
        })
    }

    /// Blocks until the time that `ready_at` returns, or until our end is closed.
    fn wait(&self, timeout: Option<Duration>, ready_at: impl Fn(&Wires) -> Time) -> io::Result<()> {
        let deadline = timeout.map_or(NEVER, |timeout| now() + timeout);
        loop {
            let reset_at = self.with_end(|end| end.reset_at).unwrap_or(NEVER);
            let ready_at = with(|wires| ready_at(wires));
            if now() >= reset_at {
                return Err(ErrorKind::ConnectionReset.into());
            } else if now() >= ready_at || self.with_end(|end| end.is_closed) {
                return Ok(());
            } else if now() >= deadline {
                return Err(ErrorKind::WouldBlock.into());
            }
            self.with_end(|end| end.thread = Some(scheduler::thread()));
            scheduler::park(deadline.min(ready_at).min(reset_at));
            self.with_end(|end| end.thread = None);
        }
    }

    fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.wait(self.with_end(|end| end.read_timeout), |wires| {
            wires.ends[self.end].segments.front().map_or(NEVER, |segment| segment.arrives_at)
        })?;
        self.with_end(|end| end.segments.front().map_or(Ok(0), |it| (&*it.bytes).read(buffer)))
    }

    fn stall_now_and_then(&self) {
        let stalls_until = with(|wires| {
            wires.link(wires.ends[self.end ^ 1].machine, wires.ends[self.end].machine).stalls_until
        });
        if now() < stalls_until && dice::chance(0.1) {
            count("stalled receivers");
            with(|wires| wires.reset(self.end ^ 1, now()));
            scheduler::sleep(dice::up_to(stalls_until - now()));
        }
    }

    fn with_end<R>(&self, use_it: impl FnOnce(&mut End) -> R) -> R {
        with(|wires| use_it(&mut wires.ends[self.end]))
    }
}

impl Stream for Socket {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.peek(buffer)?;
        if count > 0 {
            self.with_end(|end| {
                end.unread_bytes -= count;
                end.segments[0].bytes.drain(..count);
                if end.segments[0].bytes.is_empty() {
                    end.segments.pop_front();
                }
            });
            with(|wires| wires.wake(self.end ^ 1, now()));
            self.stall_now_and_then();
        }
        Ok(count)
    }

    fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        let timeout = self.with_end(|end| end.write_timeout);
        self.wait(timeout, |wires| if self.room(wires) > 0 { now() } else { NEVER })?;
        self.send_what_fits(bytes)
    }

    fn try_send(&self, bytes: &[u8]) -> usize {
        self.send_what_fits(bytes).unwrap_or(0)
    }

    fn set_timeouts(&self, read: Duration, write: Duration) -> io::Result<()> {
        self.with_end(|end| end.read_timeout = Some(read));
        self.with_end(|end| end.write_timeout = Some(write));
        Ok(())
    }

    fn shut_down(&self) {
        with(|wires| wires.close(self.end));
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.shut_down();
    }
}
