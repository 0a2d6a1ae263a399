//! Authentication, and the RPCs that manage users and roles.
//!
//! A token has to work at every node, but we do not want anything in the log or in a backup that
//! would let its reader log in. So the store keeps two one-way hashes for each user: a bcrypt hash
//! of the password, and the SHA-256 of the token. The token itself is derived from the password,
//! which means that every login produces the same one. Only the first login needs a write, any node
//! can check a token with one cheap hash, and changing the password invalidates it. The trade-off
//! is that our tokens never expire, whereas etcd's do.
//!
//! This file only works out who is calling. What that caller may do is decided in
//! `store/access.rs`.

use crate::api::{Client, RpcResult, Server, client_of, run_blocking};
use crate::proto::etcdserverpb::auth_server::Auth;
use crate::proto::etcdserverpb::{
    AuthStatusResponse, AuthenticateResponse, ChangePasswordRequest, Done, Empty,
    GrantPermissionRequest, RevokePermissionRequest, Role, RoleGetResponse, RoleName,
    RolesResponse, User, UserRevokeRoleRequest, UserRole, UsersResponse,
};
use crate::proto::kv::caller::Credential;
use crate::proto::kv::command::Action;
use crate::proto::kv::{Caller, Token, UserRecord};
use crate::store::own_command;
use crate::store::{ROOT, WRONG_PASSWORD};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::HashParts;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use std::net::IpAddr;
use std::sync::Arc;
use tonic::{Request, Response, Status};

const TOKEN: HeaderName = HeaderName::from_static("token");
const NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
const NO_PASSWORD: &str = "auth: authentication failed, password was given for no password user";
/// The bcrypt cost for new passwords, which is etcd's default.
const COST: u32 = 10;
/// The highest cost that we accept in a hash supplied by a client. Each step doubles the work, and
/// beyond this a single login attempt would take seconds.
const MAX_COST: u32 = 14;
/// The ASCII characters that we percent-encode in a user name, so that the token is a valid header
/// value. Anything outside ASCII is always encoded.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b' ');

/// Returns the SHA-256 of `token` as 64 hexadecimal digits.
pub fn sha256(token: &str) -> String {
    digest(&SHA256, token.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Derives the token for `password`, without checking that the password is correct.
///
/// We run bcrypt again so that guessing the password from `token_sha256` is as slow as guessing it
/// from `password_hash`. The salt must differ from the stored one, or the result would be the
/// stored hash, and anyone with a backup could compute the token.
fn derive_token(user: &UserRecord, password: &str) -> Option<String> {
    let salt = *digest(&SHA256, user.password_hash.as_bytes()).as_ref().first_chunk()?;
    let cost = user.password_hash.parse().map_or(COST, |hash: HashParts| hash.get_cost());
    let secret = bcrypt::hash_with_salt(password, cost, salt).ok()?;
    let name = utf8_percent_encode(&user.name, ESCAPED);
    Some(format!("{name}.{}", sha256(&secret.to_string())))
}

/// Returns the user's token if `password` is correct. For an unknown name, the caller passes an
/// empty record, and the check takes as long as it does for a wrong password.
fn check_password(user: &UserRecord, password: &str) -> Option<String> {
    let token = derive_token(user, password)?;
    if user.password_hash.is_empty() {
        // Take as long as for a real user, or a timing attack could tell which names exist.
        derive_token(user, password);
        return None;
    }
    let is_right = sha256(&token) == user.token_sha256
        || bcrypt::verify(password, &user.password_hash).unwrap_or(false);
    is_right.then_some(token)
}

/// Decodes and validates the `hashedPassword` field of a request.
fn decode_hash(encoded: &str) -> Result<String, Status> {
    let decoded = BASE64_STANDARD.decode(encoded).unwrap_or_default();
    let hash = String::from_utf8(decoded).unwrap_or_default();
    match hash.parse::<HashParts>() {
        Ok(parts) if (4..=MAX_COST).contains(&parts.get_cost()) => Ok(hash),
        _ => Err(Status::invalid_argument(format!(
            "hashedPassword must be a base64-encoded bcrypt hash with a cost from 4 to {MAX_COST}"
        ))),
    }
}

impl Server {
    fn is_root_token(&self, token: &str) -> bool {
        self.database.config().root_token_sha256.as_ref().is_some_and(|root| sha256(token) == *root)
    }

    /// Whether only `auth enable` could protect this node from a client at `address` that has no
    /// certificate. If so, we refuse the client until authentication is enabled. Loopback clients
    /// are exempt, and so is everybody if there is a root token or anonymous clients are allowed.
    pub(crate) fn is_unprotected_from(&self, address: IpAddr) -> bool {
        let config = self.database.config();
        !address.is_loopback()
            && config.root_token_sha256.is_none()
            && !config.allows_anonymous_clients
    }

    /// Identifies the caller from the request's headers and the common name of its client
    /// certificate. As in etcd, a token takes precedence. The store checks later whether the user
    /// exists.
    pub(crate) fn caller(&self, headers: &HeaderMap, common_name: Option<&str>) -> Caller {
        let requires_user = self.database.config().root_token_sha256.is_some();
        let header = headers.get(TOKEN).or(headers.get(AUTHORIZATION));
        let token = header.map(|header| header.to_str().unwrap_or_default());
        let token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token));
        let credential = match (token, common_name) {
            (Some(token), _) if self.is_root_token(token) => Some(Credential::Root(true)),
            (Some(token), _) => {
                let (name, _) = token.rsplit_once('.').unwrap_or_default();
                let user = percent_decode_str(name).decode_utf8_lossy().into_owned();
                Some(Credential::Token(Token { user, sha256: sha256(token) }))
            }
            // When a root token is configured, `root` exists even if nobody has added that user.
            (None, Some(ROOT)) if requires_user => Some(Credential::Root(true)),
            (None, Some(name)) => Some(Credential::CommonName(name.to_string())),
            (None, None) => None,
        };
        Caller { credential, requires_user }
    }

    /// Checks that the caller is root, and returns the hash to store. The request carries either a
    /// plain `password` or one that is already `hashed`.
    async fn hash_password(
        &self, client: &Client, password: String, hashed: &str,
    ) -> Result<String, Status> {
        self.store_for_root(&client.caller).await?;
        // An empty password most likely comes from a script with an unset variable.
        if password.is_empty() && hashed.is_empty() {
            return Err(Status::invalid_argument(
                "the password is empty: choose another one, or add the user with --no-password",
            ));
        }
        if password.is_empty() {
            return decode_hash(hashed);
        }
        let hash = || bcrypt::non_truncating_hash(password, COST);
        let hash = run_blocking(&self.hashing, hash).await?;
        hash.map_err(|error| Status::invalid_argument(format!("cannot use this password: {error}")))
    }

    /// Turns a request into an action on users or roles, and proposes it.
    async fn manage<T>(
        &self, request: Request<T>, action: impl FnOnce(T) -> Action,
    ) -> RpcResult<Done> {
        let client = client_of(&request)?;
        self.change_only(&client, action(request.into_inner())).await
    }
}

#[tonic::async_trait]
impl Auth for Arc<Server> {
    async fn auth_enable(&self, request: Request<Empty>) -> RpcResult<Done> {
        self.manage(request, |_| Action::EnableAccess(true)).await
    }

    async fn auth_disable(&self, request: Request<Empty>) -> RpcResult<Done> {
        self.manage(request, |_| Action::EnableAccess(false)).await
    }

    async fn auth_status(&self, request: Request<Empty>) -> RpcResult<AuthStatusResponse> {
        let caller = &client_of(&request)?.caller;
        // Anyone may ask, because this is how a client finds out whether it has to log in.
        let store = self.database.read().await?;
        Ok(Response::new(AuthStatusResponse {
            header: self.header(store.revision()),
            enabled: store.access().is_enabled || caller.requires_user,
            // etcd counts from 1, and we count from 0.
            auth_revision: store.access().revision + 1,
        }))
    }

    async fn authenticate(&self, request: Request<User>) -> RpcResult<AuthenticateResponse> {
        let client = client_of(&request)?;
        let User { name, password, .. } = request.into_inner();
        let store = self.database.read().await?;
        let header = self.header(store.revision());
        if name == ROOT && self.is_root_token(&password) {
            return Ok(Response::new(AuthenticateResponse { header, token: password }));
        }
        if !store.access().is_enabled && self.database.config().root_token_sha256.is_none() {
            return Err(Status::failed_precondition(NOT_ENABLED));
        }
        let user = store.access().users.get(&name).cloned();
        drop(store);
        if user.as_ref().is_some_and(|user| user.password_hash.is_empty()) {
            return Err(Status::unknown(NO_PASSWORD));
        }
        let user = user.unwrap_or_default();
        // A snapshot imported from etcd may have users with an empty password. Anybody could log in
        // as such a user, so we refuse an empty password.
        if password.is_empty() {
            return Err(Status::invalid_argument(WRONG_PASSWORD));
        }
        let checked = user.clone();
        let check = run_blocking(&self.hashing, move || check_password(&checked, &password));
        let token = self.logins.attempt(client.address, &name, check).await?;
        let token = token.ok_or_else(|| Status::invalid_argument(WRONG_PASSWORD))?;
        let token_sha256 = sha256(&token);
        if token_sha256 != user.token_sha256 {
            let login = Action::LogIn(UserRecord { token_sha256, ..user });
            self.propose(&client, &own_command(login)).await?;
        }
        Ok(Response::new(AuthenticateResponse { header, token }))
    }

    async fn user_add(&self, request: Request<User>) -> RpcResult<Done> {
        let client = client_of(&request)?;
        let User { name, password, options, hashed_password } = request.into_inner();
        let password_hash = match options.is_some_and(|options| options.no_password) {
            true => String::new(),
            false => self.hash_password(&client, password, &hashed_password).await?,
        };
        let user = UserRecord { name, password_hash, ..UserRecord::default() };
        self.change_only(&client, Action::AddUser(user)).await
    }

    async fn user_get(&self, request: Request<User>) -> RpcResult<RolesResponse> {
        let client = client_of(&request)?;
        let name = &request.get_ref().name;
        let store = self.database.read().await?;
        // Users may see their own roles.
        store.access().check_root_or(&client.caller, |user| user.name == *name)?;
        let Some(user) = store.access().users.get(name) else {
            return Err(Status::failed_precondition("etcdserver: user name not found"));
        };
        let header = self.header(store.revision());
        Ok(Response::new(RolesResponse { header, roles: user.roles.clone() }))
    }

    async fn user_list(&self, request: Request<Empty>) -> RpcResult<UsersResponse> {
        let store = self.store_for_root(&client_of(&request)?.caller).await?;
        let users = store.access().users.keys().cloned().collect();
        Ok(Response::new(UsersResponse { header: self.header(store.revision()), users }))
    }

    async fn user_delete(&self, request: Request<User>) -> RpcResult<Done> {
        self.manage(request, |user| Action::DeleteUser(user.name)).await
    }

    async fn user_change_password(
        &self, request: Request<ChangePasswordRequest>,
    ) -> RpcResult<Done> {
        let client = client_of(&request)?;
        let ChangePasswordRequest { name, password, hashed_password } = request.into_inner();
        let password_hash = self.hash_password(&client, password, &hashed_password).await?;
        let user = UserRecord { name, password_hash, ..UserRecord::default() };
        self.change_only(&client, Action::ChangePassword(user)).await
    }

    async fn user_grant_role(&self, request: Request<UserRole>) -> RpcResult<Done> {
        self.manage(request, Action::GrantRole).await
    }

    async fn user_revoke_role(&self, request: Request<UserRevokeRoleRequest>) -> RpcResult<Done> {
        let action = |UserRevokeRoleRequest { name, role }| {
            Action::RevokeRole(UserRole { user: name, role })
        };
        self.manage(request, action).await
    }

    async fn role_add(&self, request: Request<Role>) -> RpcResult<Done> {
        self.manage(request, |role| Action::AddRole(role.name)).await
    }

    async fn role_get(&self, request: Request<RoleName>) -> RpcResult<RoleGetResponse> {
        let client = client_of(&request)?;
        let role = &request.get_ref().role;
        let store = self.database.read().await?;
        // Users may see what their own roles permit.
        store.access().check_root_or(&client.caller, |user| user.has_role(role))?;
        let perm = store.access().permissions(role)?;
        Ok(Response::new(RoleGetResponse { header: self.header(store.revision()), perm }))
    }

    async fn role_list(&self, request: Request<Empty>) -> RpcResult<RolesResponse> {
        let store = self.store_for_root(&client_of(&request)?.caller).await?;
        let roles = store.access().roles.keys().cloned().collect();
        Ok(Response::new(RolesResponse { header: self.header(store.revision()), roles }))
    }

    async fn role_delete(&self, request: Request<RoleName>) -> RpcResult<Done> {
        self.manage(request, |role| Action::DeleteRole(role.role)).await
    }

    async fn role_grant_permission(
        &self, request: Request<GrantPermissionRequest>,
    ) -> RpcResult<Done> {
        self.manage(request, Action::GrantPermission).await
    }

    async fn role_revoke_permission(
        &self, request: Request<RevokePermissionRequest>,
    ) -> RpcResult<Done> {
        self.manage(request, Action::RevokePermission).await
    }
}
