//! Users, roles, and the permission checks based on them.
//!
//! As in etcd, a user has roles, and a role grants read or write access to ranges of keys. All of
//! this is part of the replicated state, so every node reaches the same verdict on a write.
//! Passwords and tokens are handled in `api/access.rs`, and only their hashes get here.

use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::{Permission, RequestOp, TxnRequest, UserRole};
use crate::proto::kv::caller::Credential;
use crate::proto::kv::command::Action;
use crate::proto::kv::{Caller, Refusal, UserRecord};
use crate::store::index::Span;
use crate::store::{Key, refuse};
use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use std::borrow::Cow;
use tonic::Code;

/// The name of both the user and the role that may do everything. The role is built in, so it can
/// be granted without being added first.
pub(crate) const ROOT: &str = "root";
pub(crate) const WRONG_PASSWORD: &str =
    "etcdserver: authentication failed, invalid user ID or password";

/// The most that all users and roles may take together, in bytes. They are rewritten at every
/// checkpoint, and must fit into one record of an export. This is enough for about 100,000
/// permissions.
const MAX_BYTES: usize = 16 << 20;
/// The overhead that we count for each user or permission, which covers framing and a token's hash.
const ITEM_BYTES: usize = 100;

/// All users and roles.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Whether `auth enable` is in effect, so that anonymous requests are refused.
    pub(crate) is_enabled: bool,
    /// Counts the changes to users, roles and `is_enabled`.
    pub(crate) revision: u64,
    /// The users, by name.
    pub(crate) users: OrdMap<String, UserRecord>,
    /// The permissions of each role, by the role's name.
    pub(crate) roles: OrdMap<String, Permissions>,
}

/// The kind of access that a role grants to each range of keys. A range is given by its start and
/// its end, which are encoded as in a [`Span`].
pub(crate) type Permissions = OrdMap<(Bytes, Bytes), Type>;

/// The exclusive end of a range of keys. `Unbounded` sorts after every other end.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End<'a> {
    Before(Cow<'a, [u8]>),
    Unbounded,
}

impl End<'_> {
    fn of(span: Span<'_>) -> End<'_> {
        match span.end {
            // Appending a zero byte gives the smallest key after this one.
            [] => End::Before([span.start, &[0]].concat().into()),
            [0] => End::Unbounded,
            end => End::Before(end.into()),
        }
    }
}

/// The keys that a user may read, or may write, merged over all of that user's roles.
///
/// All other writes wait while a write is being checked, so we merge the permissions once per
/// request. After that, each check is one binary search, however many permissions its range spans.
struct Permitted<'a> {
    /// The start and end of each range, sorted. Invariant: no two ranges overlap or touch.
    ranges: Vec<(&'a [u8], End<'a>)>,
}

impl<'a> Permitted<'a> {
    fn new(access: &'a Access, user: &UserRecord, needed: Type) -> Permitted<'a> {
        let roles = user.roles.iter().filter_map(|role| access.roles.get(role));
        let fitting = roles.flatten().filter(|(_, kind)| [needed, Type::Readwrite].contains(kind));
        let mut spans: Vec<_> = fitting.map(|((key, end), _)| Span::new(key, end)).collect();
        spans.sort_by_key(|span| span.start);
        let mut ranges: Vec<(&[u8], End)> = Vec::new();
        for span in spans {
            match ranges.last_mut() {
                Some((_, end)) if *end >= End::Before(span.start.into()) => {
                    *end = End::of(span).max(end.clone());
                }
                _ => ranges.push((span.start, End::of(span))),
            }
        }
        Permitted { ranges }
    }

    /// Checks that all keys in `span` are permitted. Returns the end of the permitted range around
    /// it.
    fn check(&self, span: Span) -> Result<&End<'a>, Refusal> {
        let after = self.ranges.partition_point(|(start, _)| *start <= span.start);
        match self.ranges[..after].last() {
            Some((_, end)) if *end > End::Before(span.start.into()) && *end >= End::of(span) => {
                Ok(end)
            }
            _ => denied(),
        }
    }
}

/// Checks every step of a transaction, in both branches, against the keys that its user may `read`
/// and `write`.
fn check_steps(txn: &TxnRequest, read: &Permitted, write: &Permitted) -> Result<(), Refusal> {
    let check_write = |span: Span, returns_old_values: bool| {
        write.check(span)?;
        if returns_old_values { read.check(span).map(drop) } else { Ok(()) }
    };
    for compare in &txn.compare {
        read.check(Span::new(&compare.key, &compare.range_end))?;
    }
    for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
        match request {
            Some(Op::RequestRange(range)) => {
                read.check(Span::new(&range.key, &range.range_end))?;
            }
            Some(Op::RequestPut(put)) => check_write(Span::new(&put.key, &[]), put.prev_kv)?,
            Some(Op::RequestDeleteRange(delete)) => {
                check_write(Span::new(&delete.key, &delete.range_end), delete.prev_kv)?;
            }
            Some(Op::RequestTxn(inner)) => check_steps(inner, read, write)?,
            None => {}
        }
    }
    Ok(())
}

fn missing_user<T>() -> Result<T, Refusal> {
    refuse(Code::FailedPrecondition, "etcdserver: user name not found")
}

fn missing_role<T>() -> Result<T, Refusal> {
    refuse(Code::FailedPrecondition, "etcdserver: role name not found")
}

fn denied<T>() -> Result<T, Refusal> {
    refuse(Code::PermissionDenied, "etcdserver: permission denied")
}

impl UserRecord {
    pub(crate) fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|own| own == role)
    }
}

impl Access {
    /// Authenticates the caller. Returns the user whose permissions apply, or `None` if the caller
    /// may do everything.
    ///
    /// Authentication is required after `auth enable`, and also if the node that received the
    /// request has a root token in its configuration. The store must not depend on any node's
    /// configuration, so that node tells us by setting `caller.requires_user`.
    pub(crate) fn restricted_user(&self, caller: &Caller) -> Result<Option<&UserRecord>, Refusal> {
        if !self.is_enabled && !caller.requires_user {
            return Ok(None);
        }
        let user = match &caller.credential {
            None => return refuse(Code::InvalidArgument, "etcdserver: user name is empty"),
            Some(Credential::Root(_)) => return Ok(None),
            Some(Credential::Token(token)) => match self.users.get(&token.user) {
                Some(user) if user.token_sha256 == token.sha256 => user,
                _ => return refuse(Code::Unauthenticated, "etcdserver: invalid auth token"),
            },
            Some(Credential::CommonName(name)) => match self.users.get(name) {
                Some(user) => user,
                None => return denied(),
            },
        };
        Ok(if user.has_role(ROOT) { None } else { Some(user) })
    }

    /// Checks that the caller is authenticated, if it has to be.
    pub(crate) fn check_user(&self, caller: &Caller) -> Result<(), Refusal> {
        self.restricted_user(caller).map(drop)
    }

    /// Checks that the caller may do everything.
    pub(crate) fn check_root(&self, caller: &Caller) -> Result<(), Refusal> {
        self.check_root_or(caller, |_| false)
    }

    /// Checks that the caller may do everything, or is a user for whom `is_permitted` holds.
    pub(crate) fn check_root_or(
        &self, caller: &Caller, is_permitted: impl FnOnce(&UserRecord) -> bool,
    ) -> Result<(), Refusal> {
        if self.restricted_user(caller)?.is_none_or(is_permitted) { Ok(()) } else { denied() }
    }

    /// Checks that the caller has the `needed` access to all keys in `span`.
    pub(crate) fn check_keys(
        &self, caller: &Caller, span: Span, needed: Type,
    ) -> Result<(), Refusal> {
        let Some(user) = self.restricted_user(caller)? else { return Ok(()) };
        Permitted::new(self, user, needed).check(span).map(drop)
    }

    /// Checks that the caller has the `needed` access to every key in `sets`.
    pub(super) fn check_sets<'a>(
        &self, caller: &Caller, sets: impl Iterator<Item = &'a OrdSet<Key>>, needed: Type,
    ) -> Result<(), Refusal> {
        let Some(user) = self.restricted_user(caller)? else { return Ok(()) };
        let permitted = Permitted::new(self, user, needed);
        for keys in sets {
            let mut next = keys.get_min();
            // A lease may have a million keys, so we skip ahead to the end of each permitted range.
            while let Some(key) = next
                && let End::Before(end) = permitted.check(Span::new(key, &[]))?
            {
                next = keys.get_next::<[u8]>(end);
            }
        }
        Ok(())
    }

    /// Checks that the caller may perform every step of a transaction.
    pub(crate) fn check_transaction(
        &self, caller: &Caller, txn: &TxnRequest,
    ) -> Result<(), Refusal> {
        let Some(user) = self.restricted_user(caller)? else { return Ok(()) };
        let read = Permitted::new(self, user, Type::Read);
        check_steps(txn, &read, &Permitted::new(self, user, Type::Write))
    }

    /// Applies an action to users, roles or `is_enabled`. If it fails, nothing changes. The
    /// caller's permissions must already have been checked.
    pub(crate) fn change(&mut self, action: Action) -> Result<(), Refusal> {
        let mut changed = self.clone();
        changed.apply(action)?;
        if changed.revision != self.revision && changed.bytes() > MAX_BYTES {
            let message = "users, roles and permissions would exceed their combined limit of \
                           16 MB, so nothing was done; delete some first";
            return refuse(Code::ResourceExhausted, message);
        }
        *self = changed;
        Ok(())
    }

    /// An upper bound on the size of the users and roles in a summary.
    fn bytes(&self) -> usize {
        let mut bytes = 0;
        for user in self.users.values() {
            bytes += ITEM_BYTES + user.name.len() + user.password_hash.len();
            bytes += user.roles.iter().map(|role| ITEM_BYTES + role.len()).sum::<usize>();
        }
        for (name, permissions) in &self.roles {
            bytes += (ITEM_BYTES + name.len()) * (1 + permissions.len());
            bytes += permissions.keys().map(|(key, end)| key.len() + end.len()).sum::<usize>();
        }
        bytes
    }

    fn apply(&mut self, action: Action) -> Result<(), Refusal> {
        match action {
            Action::EnableAccess(true) => self.enable()?,
            Action::EnableAccess(false) => self.is_enabled = false,
            Action::AddUser(user) => self.add_user(user)?,
            Action::ChangePassword(user) => match self.users.get_mut(&user.name) {
                Some(known) => {
                    known.password_hash = user.password_hash;
                    known.token_sha256.clear();
                }
                None => return missing_user(),
            },
            // A login changes nobody's permissions, so it does not advance `revision`.
            Action::LogIn(user) => return self.log_in(user),
            Action::DeleteUser(name) => {
                if self.is_enabled && name == ROOT {
                    return refuse(Code::InvalidArgument, "etcdserver: invalid auth management");
                }
                if self.users.remove(&name).is_none() {
                    return missing_user();
                }
            }
            Action::GrantRole(grant) => self.grant_role(grant)?,
            Action::RevokeRole(UserRole { user, role }) => {
                if self.is_enabled && user == ROOT && role == ROOT {
                    return refuse(Code::InvalidArgument, "etcdserver: invalid auth management");
                }
                let Some(user) = self.users.get_mut(&user) else { return missing_user() };
                let before = user.roles.len();
                user.roles.retain(|known| *known != role);
                if user.roles.len() == before {
                    let message = "etcdserver: role is not granted to the user";
                    return refuse(Code::FailedPrecondition, message);
                }
            }
            Action::AddRole(name) => {
                if self.roles.contains_key(&name) {
                    return refuse(
                        Code::FailedPrecondition,
                        "etcdserver: role name already exists",
                    );
                }
                if name.is_empty() {
                    return refuse(Code::InvalidArgument, "etcdserver: role name is empty");
                }
                self.roles.insert(name, Permissions::default());
            }
            Action::DeleteRole(name) => {
                if self.is_enabled && name == ROOT {
                    return refuse(Code::InvalidArgument, "etcdserver: invalid auth management");
                }
                if self.roles.remove(&name).is_none() {
                    return missing_role();
                }
                let names: Vec<String> = self.users.keys().cloned().collect();
                for user in names {
                    if let Some(user) = self.users.get_mut(&user) {
                        user.roles.retain(|role| *role != name);
                    }
                }
            }
            Action::GrantPermission(grant) => {
                let Some(role) = self.roles.get_mut(&grant.name) else { return missing_role() };
                let Some(permission) = grant.perm else {
                    return refuse(Code::InvalidArgument, "etcdserver: permission not given");
                };
                let Permission { key, range_end, .. } = &permission;
                if key.is_empty() || !Span::new(key, range_end).contains(key) {
                    return refuse(Code::InvalidArgument, "etcdserver: invalid auth management");
                }
                let kind = permission.perm_type();
                role.insert((permission.key, permission.range_end), kind);
            }
            Action::RevokePermission(revoke) => {
                let Some(role) = self.roles.get_mut(&revoke.role) else { return missing_role() };
                if role.remove(&(revoke.key, revoke.range_end)).is_none() {
                    let message = "etcdserver: permission is not granted to the role";
                    return refuse(Code::FailedPrecondition, message);
                }
            }
            _ => {}
        }
        self.revision += 1;
        Ok(())
    }

    /// Stores the hash of a user's token. The node that proposed this has already checked the
    /// password against `user.password_hash`, so we only make sure that the password has not been
    /// changed since.
    fn log_in(&mut self, user: UserRecord) -> Result<(), Refusal> {
        match self.users.get_mut(&user.name) {
            Some(known) if known.password_hash == user.password_hash => {
                known.token_sha256 = user.token_sha256;
                Ok(())
            }
            _ => refuse(Code::InvalidArgument, WRONG_PASSWORD),
        }
    }

    fn enable(&mut self) -> Result<(), Refusal> {
        let Some(root) = self.users.get(ROOT) else {
            return refuse(Code::FailedPrecondition, "etcdserver: root user does not exist");
        };
        if !root.has_role(ROOT) {
            let message = "etcdserver: root user does not have root role";
            return refuse(Code::FailedPrecondition, message);
        }
        self.is_enabled = true;
        Ok(())
    }

    fn add_user(&mut self, user: UserRecord) -> Result<(), Refusal> {
        if user.name.is_empty() {
            return refuse(Code::InvalidArgument, "etcdserver: user name is empty");
        }
        if self.users.contains_key(&user.name) {
            return refuse(Code::FailedPrecondition, "etcdserver: user name already exists");
        }
        self.users.insert(user.name.clone(), user);
        Ok(())
    }

    fn grant_role(&mut self, grant: UserRole) -> Result<(), Refusal> {
        let UserRole { user, role } = grant;
        let Some(user) = self.users.get_mut(&user) else { return missing_user() };
        if role != ROOT && !self.roles.contains_key(&role) {
            return missing_role();
        }
        if !user.roles.contains(&role) {
            user.roles.push(role);
            user.roles.sort();
        }
        Ok(())
    }

    /// Lists a role's permissions. Fails if there is no such role.
    pub(crate) fn permissions(&self, name: &str) -> Result<Vec<Permission>, Refusal> {
        let Some(role) = self.roles.get(name) else { return missing_role() };
        // This role may do everything, whatever it has been granted.
        if name == ROOT {
            let perm_type = Type::Readwrite as i32;
            return Ok(vec![Permission { perm_type, key: Bytes::new(), range_end: "\0".into() }]);
        }
        let mut permissions = Vec::new();
        for ((key, end), kind) in role {
            let key = key.clone();
            permissions.push(Permission { perm_type: *kind as i32, key, range_end: end.clone() });
        }
        Ok(permissions)
    }
}
