//! Who belongs to a group. There are no threads, files or sockets in here.
//!
//! Raft assumes that a replica is one disk that never forgets. Operators lose disks, copy them,
//! restore them, and start them in the wrong place. So operators only name addresses, and we
//! generate the IDs. A replica is one group's directory at one address, and it goes through these
//! stages:
//!
//! ```text
//!              bootstraps the group, or is added            removed, rolled back, ...
//!     joiner ────────────────────────────────────► member ────────────────────────────► fenced
//!      ▲  ▲                                          │                                    │
//!      │  └──────────── starts at another address ───┘                                    │
//!      └──────────────────────────────── is erased ───────────────────────────────────────┘
//! ```
//!
//! A *joiner* has an ID that was never a member, and takes no part in Raft. It is *empty* if it has
//! no data either. So neither a wiped disk nor a copy can vote in the place of the original. A
//! member only accepts packets with its group's random ID, so two groups of the same name never
//! mix. What is left is an old copy at the original's own address, which only its peers can detect.
//!
//! * `joiner`: decides whether to bootstrap the group, join it, or wait.
//! * `member`: which packets a member accepts, when it is fenced, and when it returns instead.
//! * `rollback`: detects a directory that was replaced with an older copy.
//! * `succession`: detects that a restored group has replaced ours.
//!
//! They build on `protocol::meta` and `protocol::discovery`.

pub(crate) mod joiner;
pub(crate) mod member;
pub(crate) mod rollback;
pub(crate) mod succession;
