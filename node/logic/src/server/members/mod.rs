//! Who belongs to the cluster, and how that changes.
//!
//! `identity` says who this replica is, and `peers` connects it to the others. A cluster begins
//! with `bootstrap`, possibly from an `upload` or `in_place`. `admin` changes its members, once
//! `catch_up` and `progress_check` show that this is safe, and `upgrade` follows their programs.
//! Until such a change is complete, the operator gets a reply from `incomplete`.

pub(super) mod admin;
pub(super) mod bootstrap;
pub(super) mod catch_up;
pub(super) mod identity;
pub(super) mod in_place;
pub(super) mod incomplete;
pub(super) mod peers;
pub(super) mod progress_check;
pub(super) mod upgrade;
pub(super) mod upload;
