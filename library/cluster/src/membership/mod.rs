//! Who belongs to a group. There are no threads, clocks or sockets in here.
//!
//! Raft assumes that a replica is one disk that never forgets. Operators lose disks, copy them,
//! restore them, and start them in the wrong place. So they only name addresses, and we draw the
//! IDs. A replica is one group's folder at one address, and it goes through these stages:
//!
//! ```text
//!                    founds the group, or is added            removed, rolled back, ...
//!     joiner ─────────────────────────────────► local ─────────────────────────────► ended
//!       ▲   ▲                                        │                                    │
//!       │   └────────── starts at another address ───┘                                    │
//!       └─────────────────────────────── is erased ───────────────────────────────────────┘
//! ```
//!
//! An *applicant* has an ID that was never a member, and takes no part in Raft. It is *blank* if it
//! has no data either. So neither a wiped disk nor a copy can vote in the place of the original.
//! A *bound* replica only hears packets with its group's random ID, so two foundings never mix.
//! What is left is an old copy at the original's own address, which only its peers can expose.
//!
//! Read `meta`, `inquiry`, `joiner`, `marks` and `local`. `Identity.tla` in the repository has
//! the same rules as a model.

pub(crate) mod joiner;
pub(crate) mod member;
pub(crate) mod rollback;
