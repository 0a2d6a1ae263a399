//! Users, and the keys that their roles permit.

use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::{Permission, RequestOp, TxnRequest, User, UserRole};
use crate::proto::kv::command::{Action, Caller};
use crate::proto::kv::{Refusal, UserRecord};
use crate::store::keys::Span;
use crate::store::refuse;
use bytes::Bytes;
use imbl::OrdMap;
use little_raft_node::version;
use tonic::Code;

/// The user, and the role, that may do everything. The role can be granted without having been added.
pub(crate) const ROOT: &str = "root";

/// All users and roles.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Whether requests without a user are refused.
    pub(crate) is_enabled: bool,
    /// The users, by their names.
    pub(crate) users: OrdMap<String, UserRecord>,
    /// The roles: what they permit, by key and end.
    pub(crate) roles: OrdMap<String, Permissions>,
}

pub(crate) type Permissions = OrdMap<(Bytes, Bytes), Type>;

/// The end of a range of keys. The greatest one is no end.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Vec<u8>),
    None,
}

impl End {
    fn of(span: Span) -> End {
        match span.end {
            [] => End::Before([span.start, &[0]].concat()),
            [0] => End::None,
            end => End::Before(end.to_vec()),
        }
    }
}

fn missing_user<T>() -> Result<T, Refusal> {
    refuse(Code::FailedPrecondition, "etcdserver: user name not found")
}

fn missing_role<T>() -> Result<T, Refusal> {
    refuse(Code::FailedPrecondition, "etcdserver: role name not found")
}

fn denied() -> Result<(), Refusal> {
    refuse(Code::PermissionDenied, "etcdserver: permission denied")
}

impl Access {
    pub(crate) fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.iter().any(|own| own == role))
    }

    /// Checks that the caller may do everything.
    pub(crate) fn check_root(&self, caller: Option<&Caller>) -> Result<(), Refusal> {
        match caller {
            Some(Caller::Root(_)) => Ok(()),
            Some(Caller::User(name)) if self.has_role(name, ROOT) => Ok(()),
            Some(Caller::User(_)) => denied(),
            None if !self.is_enabled => Ok(()),
            None => refuse(Code::InvalidArgument, "etcdserver: user name is empty"),
        }
    }

    /// Checks that the caller may read, or write, all keys of a range.
    pub(crate) fn check_keys(
        &self, caller: Option<&Caller>, span: Span, needed: Type,
    ) -> Result<(), Refusal> {
        let Err(refusal) = self.check_root(caller) else { return Ok(()) };
        let Some(Caller::User(name)) = caller else { return Err(refusal) };
        let Some(user) = self.users.get(name) else { return Err(refusal) };
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        let mut permitted = Vec::new();
        for ((key, end), kind) in roles.flatten() {
            if *kind == needed || *kind == Type::Readwrite {
                permitted.push(Span::new(key, end));
            }
        }
        // Several permissions can cover the range together.
        let wanted = End::of(span);
        let mut next = span.start.to_vec();
        loop {
            let fitting = permitted.iter().filter(|span| span.contains(&next));
            match fitting.map(|span| End::of(*span)).max() {
                None => return Err(refusal),
                Some(end) if end >= wanted => return Ok(()),
                Some(End::Before(end)) => next = end,
                Some(End::None) => return Ok(()),
            }
        }
    }

    /// Checks that the caller may do all that a transaction contains.
    pub(crate) fn check_transaction(
        &self, caller: Option<&Caller>, txn: &TxnRequest,
    ) -> Result<(), Refusal> {
        for compare in &txn.compare {
            self.check_keys(caller, Span::new(&compare.key, &compare.range_end), Type::Read)?;
        }
        for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
            match request {
                Some(Op::RequestRange(range)) => {
                    self.check_keys(caller, Span::new(&range.key, &range.range_end), Type::Read)?;
                }
                Some(Op::RequestPut(put)) => {
                    self.check_keys(caller, Span::new(&put.key, &[]), Type::Write)?;
                    if put.prev_kv {
                        self.check_keys(caller, Span::new(&put.key, &[]), Type::Read)?;
                    }
                }
                Some(Op::RequestDeleteRange(delete)) => {
                    let span = Span::new(&delete.key, &delete.range_end);
                    self.check_keys(caller, span, Type::Write)?;
                    if delete.prev_kv {
                        self.check_keys(caller, span, Type::Read)?;
                    }
                }
                Some(Op::RequestTxn(txn)) => self.check_transaction(caller, txn)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Changes users, roles, and whether they count. The caller has been checked.
    pub(crate) fn change(&mut self, action: Action) -> Result<(), Refusal> {
        match action {
            Action::EnableAccess(true) => self.enable()?,
            Action::EnableAccess(false) => self.is_enabled = false,
            Action::AddUser(user) => self.add_user(user)?,
            Action::ChangePassword(user) => match self.users.get_mut(&user.name) {
                Some(known) => known.password = user.password,
                None => return missing_user(),
            },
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
                if (name == ROOT && version() < 2) || self.roles.contains_key(&name) {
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
                if self.is_enabled && name == ROOT && version() >= 2 {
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
        Ok(())
    }

    fn enable(&mut self) -> Result<(), Refusal> {
        let Some(root) = self.users.get(ROOT) else {
            return refuse(Code::FailedPrecondition, "etcdserver: root user does not exist");
        };
        if !root.roles.iter().any(|role| role == ROOT) {
            let message = "etcdserver: root user does not have root role";
            return refuse(Code::FailedPrecondition, message);
        }
        self.is_enabled = true;
        Ok(())
    }

    fn add_user(&mut self, user: User) -> Result<(), Refusal> {
        if user.name.is_empty() {
            return refuse(Code::InvalidArgument, "etcdserver: user name is empty");
        }
        if self.users.contains_key(&user.name) {
            return refuse(Code::FailedPrecondition, "etcdserver: user name already exists");
        }
        let record =
            UserRecord { name: user.name.clone(), password: user.password, roles: Vec::new() };
        self.users.insert(user.name, record);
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

    /// What a role permits. None if it does not exist.
    pub(crate) fn permissions(&self, role: &str) -> Option<Vec<Permission>> {
        let role = self.roles.get(role)?;
        let mut permissions = Vec::new();
        for ((key, end), kind) in role {
            let key = key.clone();
            permissions.push(Permission { perm_type: *kind as i32, key, range_end: end.clone() });
        }
        Some(permissions)
    }
}
