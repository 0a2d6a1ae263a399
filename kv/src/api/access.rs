//! Users: their passwords and tokens, and the requests that manage them.
//!
//! The store has a bcrypt hash of each password. The token of a user is derived from the password
//! itself, and the store has only its SHA-256. So every node can check a token, it ends when the
//! password changes, and neither the log nor a backup lets its reader log in.

use crate::api::{Client, RpcResult, Server, client_of, run_blocking};
use crate::database::own_command;
use crate::proto::etcdserverpb::auth_server::Auth;
use crate::proto::etcdserverpb::{
    AuthStatusResponse, AuthenticateResponse, ChangePasswordRequest, Done, Empty,
    GrantPermissionRequest, RevokePermissionRequest, Role, RoleGetResponse, RoleName,
    RolesResponse, User, UserRevokeRoleRequest, UserRole, UsersResponse,
};
use crate::proto::kv::caller::Credential;
use crate::proto::kv::command::Action;
use crate::proto::kv::{Caller, Token, UserRecord};
use crate::store::{ROOT, WRONG_PASSWORD};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::HashParts;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use std::sync::Arc;
use tonic::{Request, Response, Status};

const TOKEN: HeaderName = HeaderName::from_static("token");
const NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
const NO_PASSWORD: &str = "auth: authentication failed, password was given for no password user";
/// The cost of bcrypt, as in etcd.
const COST: u32 = 10;
/// With a higher cost, each attempt to log in would take seconds.
const MAX_COST: u32 = 14;
/// What a header cannot hold of the name of a user, beside all that is not ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b' ');

/// The SHA-256 of a token, in hexadecimal.
pub fn sha256(token: &str) -> String {
    digest(&SHA256, token.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A new token, of 256 random bits.
pub fn new_token() -> String {
    let bits: [u128; 2] = rand::random();
    format!("kv_{:032x}{:032x}", bits[0], bits[1])
}

/// The token that belongs to a password, whether that is the right one or not. Its salt depends on
/// the stored hash, and differs from the salt of that.
fn derive_token(user: &UserRecord, password: &str) -> Option<String> {
    let salt = *digest(&SHA256, user.password_hash.as_bytes()).as_ref().first_chunk()?;
    let cost = user.password_hash.parse().map_or(COST, |hash: HashParts| hash.get_cost());
    let secret = bcrypt::hash_with_salt(password, cost, salt).ok()?;
    let name = utf8_percent_encode(&user.name, ESCAPED);
    Some(format!("{name}.{}", sha256(&secret.to_string())))
}

/// The token of a user, if the password is right. A wrong one takes the same time for any user.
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

/// Reads the field `hashedPassword`.
fn decode_hash(encoded: &str) -> Result<String, Status> {
    let decoded = BASE64_STANDARD.decode(encoded).unwrap_or_default();
    let hash = String::from_utf8(decoded).unwrap_or_default();
    match hash.parse::<HashParts>() {
        Ok(parts) if (4..=MAX_COST).contains(&parts.get_cost()) => Ok(hash),
        _ => Err(Status::invalid_argument(format!(
            "hashedPassword must be a bcrypt hash with a cost from 4 to {MAX_COST}, in base 64"
        ))),
    }
}

impl Server {
    fn is_root_token(&self, token: &str) -> bool {
        self.database.config().root_token_sha256.as_ref().is_some_and(|root| sha256(token) == *root)
    }

    /// Who has sent a request with these headers, through a connection with this certificate. A
    /// token comes first, as in etcd. Whether the user exists is not checked here.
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
            // With a root token, this user exists without having been added.
            (None, Some(ROOT)) if requires_user => Some(Credential::Root(true)),
            (None, Some(name)) => Some(Credential::CommonName(name.to_string())),
            (None, None) => None,
        };
        Caller { credential, requires_user }
    }

    /// The hash to store for a password that root has given in plain text, or hashed.
    async fn hash_password(
        &self, client: &Client, password: String, hashed: &str,
    ) -> Result<String, Status> {
        self.store_for_root(&client.caller).await?;
        if password.is_empty() && !hashed.is_empty() {
            return decode_hash(hashed);
        }
        let hash = || bcrypt::non_truncating_hash(password, COST);
        let hash = run_blocking(&self.hashing, hash).await?;
        hash.map_err(|error| Status::invalid_argument(format!("the password is refused: {error}")))
    }

    /// Makes a change of the users or roles.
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
        let store = self.store_for_root(caller).await?;
        Ok(Response::new(AuthStatusResponse {
            header: self.header(store.revision()),
            enabled: store.access().is_enabled || caller.requires_user,
            // etcd's begins with 1.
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
        let checked = user.clone();
        let check = move || check_password(&checked, &password);
        let token = run_blocking(&self.hashing, check).await?;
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
