//! Users: their passwords and tokens, and the requests that manage them.

use crate::api::{Answer, Server};
use crate::proto::etcdserverpb::auth_server::Auth;
use crate::proto::etcdserverpb::{
    AuthStatusResponse, AuthenticateResponse, Done, Empty, GrantPermissionRequest,
    RevokePermissionRequest, Role, RoleGetResponse, RoleName, RolesResponse, User,
    UserRevokeRoleRequest, UserRole, UsersResponse,
};
use crate::proto::kv::UserRecord;
use crate::proto::kv::command::{Action, Caller};
use crate::store::{ROOT, Store};
use aws_lc_rs::{digest, hmac, pbkdf2};
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName};
use percent_encoding::{CONTROLS, percent_decode_str, utf8_percent_encode};
use std::num::NonZeroU32;
use std::sync::Arc;
use tonic::{Request, Response, Status};

const TOKEN: HeaderName = HeaderName::from_static("token");
const NO_USER: &str = "etcdserver: user name is empty";
const WRONG_PASSWORD: &str = "etcdserver: authentication failed, invalid user ID or password";
const NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
/// How often a password is hashed, so that guessing takes long.
const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).unwrap();
const SALT_BYTES: usize = 16;

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The SHA-256 of a token, in hexadecimal.
pub fn sha256(token: &str) -> String {
    hexadecimal(digest::digest(&digest::SHA256, token.as_bytes()).as_ref())
}

/// A new token, of 256 random bits.
pub fn new_token() -> String {
    let bits: [u128; 2] = rand::random();
    format!("kv_{:032x}{:032x}", bits[0], bits[1])
}

/// The hash of a password: the salt, and the result. A user without a password has none.
async fn hash(password: String, salt: [u8; SALT_BYTES]) -> Result<String, Status> {
    let hashing = tokio::task::spawn_blocking(move || {
        let mut hash = [0; 32];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ROUNDS, &salt, password.as_bytes(), &mut hash);
        format!("{}{}", hexadecimal(&salt), hexadecimal(&hash))
    });
    hashing.await.map_err(|error| Status::internal(error.to_string()))
}

/// The salt at the beginning of a hash.
fn salt_of(hash: &str) -> Option<[u8; SALT_BYTES]> {
    let digits = hash.get(..2 * SALT_BYTES)?;
    u128::from_str_radix(digits, 16).ok().map(u128::to_be_bytes)
}

async fn with_hash(mut user: User) -> Result<User, Status> {
    let has_none = user.options.as_ref().is_some_and(|options| options.no_password);
    user.password =
        if has_none { String::new() } else { hash(user.password, rand::random()).await? };
    Ok(user)
}

/// The token of a user: the name, signed with the hash of the password. So every node can check it, and it ends when
/// the password changes.
fn token_of(user: &UserRecord) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, user.password.as_bytes());
    // A header holds only ASCII.
    let name = utf8_percent_encode(&user.name, CONTROLS);
    format!("{name}.{}", hexadecimal(hmac::sign(&key, user.name.as_bytes()).as_ref()))
}

/// Whether two secrets are equal. The time does not tell how much of them is.
fn is_equal(one: &str, other: &str) -> bool {
    sha256(one) == sha256(other)
}

/// The user whose token this is.
fn user_of(store: &Store, token: &str) -> Option<Caller> {
    let (name, _) = token.rsplit_once('.')?;
    let users = &store.access().users;
    let user =
        users.get(name).or_else(|| users.get(&*percent_decode_str(name).decode_utf8_lossy()))?;
    let is_right = !user.password.is_empty() && is_equal(&token_of(user), token);
    is_right.then(|| Caller::User(user.name.clone()))
}

impl Server {
    fn is_root_token(&self, token: &str) -> bool {
        self.database.config().root_token_sha256.as_ref().is_some_and(|root| sha256(token) == *root)
    }

    /// Who has sent a request with these headers. None if nobody has to say.
    pub(crate) async fn caller(&self, headers: &HeaderMap) -> Result<Option<Caller>, Status> {
        let is_protected = self.database.config().root_token_sha256.is_some();
        let header = headers.get(TOKEN).or(headers.get(AUTHORIZATION));
        let Some(header) = header else {
            return if is_protected { Err(Status::invalid_argument(NO_USER)) } else { Ok(None) };
        };
        let token = header.to_str().unwrap_or_default();
        let token = token.strip_prefix("Bearer ").unwrap_or(token);
        if self.is_root_token(token) {
            return Ok(Some(Caller::Root(true)));
        }
        let store = self.database.wait_for_store().await?;
        let users_count = |store: &Store| is_protected || store.access().is_enabled;
        if users_count(&store)
            && let Some(caller) = user_of(&store, token)
        {
            return Ok(Some(caller));
        }
        // The user may be so new that this node does not know it yet.
        let store = self.database.read().await?;
        match user_of(&store, token) {
            _ if !users_count(&store) => Ok(None),
            None => Err(Status::unauthenticated("etcdserver: invalid auth token")),
            caller => Ok(caller),
        }
    }

    /// The latest store, for a caller that may do everything. An older one may not know yet that users are needed.
    pub(super) async fn store_for_root<T>(
        &self, request: &Request<T>,
    ) -> Result<Arc<Store>, Status> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let store = self.database.read().await?;
        store.access().check_root(caller.as_ref())?;
        Ok(store)
    }

    /// Makes a change of the users or roles.
    async fn manage<T>(
        &self, request: Request<T>, action: impl FnOnce(T) -> Action,
    ) -> Answer<Done> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        self.change_only(caller, action(request.into_inner())).await
    }
}

#[tonic::async_trait]
impl Auth for Arc<Server> {
    async fn auth_enable(&self, request: Request<Empty>) -> Answer<Done> {
        self.manage(request, |_| Action::EnableAccess(true)).await
    }

    async fn auth_disable(&self, request: Request<Empty>) -> Answer<Done> {
        self.manage(request, |_| Action::EnableAccess(false)).await
    }

    async fn auth_status(&self, _: Request<Empty>) -> Answer<AuthStatusResponse> {
        Err(Status::unimplemented(
            "etcd has AuthStatus since version 3.5, and this is the API of 3.4",
        ))
    }

    async fn authenticate(&self, request: Request<User>) -> Answer<AuthenticateResponse> {
        let User { name, password, .. } = request.into_inner();
        let store = self.database.read().await?;
        let header = self.header(store.revision());
        if name == ROOT && self.is_root_token(&password) {
            return Ok(Response::new(AuthenticateResponse { header, token: password }));
        }
        if !store.access().is_enabled && self.database.config().root_token_sha256.is_none() {
            return Err(Status::failed_precondition(NOT_ENABLED));
        }
        let user = store.access().users.get(&name);
        let known = user.and_then(|user| Some((user, salt_of(&user.password)?)));
        // An unknown user takes the same time.
        let hash = hash(password, known.map(|(_, salt)| salt).unwrap_or_default()).await?;
        match known {
            Some((user, _)) if is_equal(&hash, &user.password) => {
                Ok(Response::new(AuthenticateResponse { header, token: token_of(user) }))
            }
            _ => Err(Status::invalid_argument(WRONG_PASSWORD)),
        }
    }

    async fn user_add(&self, request: Request<User>) -> Answer<Done> {
        self.store_for_root(&request).await?;
        let (metadata, extensions, user) = request.into_parts();
        let user = with_hash(user).await?;
        self.manage(Request::from_parts(metadata, extensions, user), Action::AddUser).await
    }

    async fn user_get(&self, request: Request<User>) -> Answer<RolesResponse> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let name = &request.get_ref().name;
        let store = self.database.read().await?;
        // Users may see their own roles.
        if caller != Some(Caller::User(name.clone())) {
            store.access().check_root(caller.as_ref())?;
        }
        let Some(user) = store.access().users.get(name) else {
            return Err(Status::failed_precondition("etcdserver: user name not found"));
        };
        let header = self.header(store.revision());
        Ok(Response::new(RolesResponse { header, roles: user.roles.clone() }))
    }

    async fn user_list(&self, request: Request<Empty>) -> Answer<UsersResponse> {
        let store = self.store_for_root(&request).await?;
        let users = store.access().users.keys().cloned().collect();
        Ok(Response::new(UsersResponse { header: self.header(store.revision()), users }))
    }

    async fn user_delete(&self, request: Request<User>) -> Answer<Done> {
        self.manage(request, |user| Action::DeleteUser(user.name)).await
    }

    async fn user_change_password(&self, request: Request<User>) -> Answer<Done> {
        self.store_for_root(&request).await?;
        let (metadata, extensions, user) = request.into_parts();
        let user = with_hash(user).await?;
        self.manage(Request::from_parts(metadata, extensions, user), Action::ChangePassword).await
    }

    async fn user_grant_role(&self, request: Request<UserRole>) -> Answer<Done> {
        self.manage(request, Action::GrantRole).await
    }

    async fn user_revoke_role(&self, request: Request<UserRevokeRoleRequest>) -> Answer<Done> {
        let action = |UserRevokeRoleRequest { name, role }| {
            Action::RevokeRole(UserRole { user: name, role })
        };
        self.manage(request, action).await
    }

    async fn role_add(&self, request: Request<Role>) -> Answer<Done> {
        self.manage(request, |role| Action::AddRole(role.name)).await
    }

    async fn role_get(&self, request: Request<RoleName>) -> Answer<RoleGetResponse> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let role = &request.get_ref().role;
        let store = self.database.read().await?;
        // Users may see what their own roles permit.
        if !matches!(&caller, Some(Caller::User(name)) if store.access().has_role(name, role)) {
            store.access().check_root(caller.as_ref())?;
        }
        let Some(perm) = store.access().permissions(role) else {
            return Err(Status::failed_precondition("etcdserver: role name not found"));
        };
        Ok(Response::new(RoleGetResponse { header: self.header(store.revision()), perm }))
    }

    async fn role_list(&self, request: Request<Empty>) -> Answer<RolesResponse> {
        let store = self.store_for_root(&request).await?;
        let roles = store.access().roles.keys().cloned().collect();
        Ok(Response::new(RolesResponse { header: self.header(store.revision()), roles }))
    }

    async fn role_delete(&self, request: Request<RoleName>) -> Answer<Done> {
        self.manage(request, |role| Action::DeleteRole(role.role)).await
    }

    async fn role_grant_permission(
        &self, request: Request<GrantPermissionRequest>,
    ) -> Answer<Done> {
        self.manage(request, Action::GrantPermission).await
    }

    async fn role_revoke_permission(
        &self, request: Request<RevokePermissionRequest>,
    ) -> Answer<Done> {
        self.manage(request, Action::RevokePermission).await
    }
}
