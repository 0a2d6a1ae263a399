//! `kv token`: a user for a program, with one role of the same name and a random password.

use crate::cli::client::{Client, Repeat};
use crate::cli::failure::{Failure, Kind};
use crate::cli::keys::prefix_range;
use crate::cli::output::Output;
use clap::{Args, Subcommand};
use kv::proto::etcdserverpb::auth_client::AuthClient;
use kv::proto::etcdserverpb::permission::Type;
use kv::proto::etcdserverpb::{
    Empty, GrantPermissionRequest, Permission, Role, RoleName, User, UserRole,
};
use serde_json::json;

#[derive(Args)]
pub(crate) struct Token {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Create a user and its role, and print a token
    Add {
        /// Its name
        name: String,
        /// It may read keys that begin with this
        #[arg(long, value_name = "PREFIX")]
        read: Vec<String>,
        /// It may read and write keys that begin with this
        #[arg(long, value_name = "PREFIX")]
        write: Vec<String>,
    },
    /// Print the names of all users
    List,
    /// Remove a user and its role; its token is not accepted any more
    Remove {
        /// Its name
        name: String,
    },
}

pub(crate) async fn token(client: &Client, output: Output, token: Token) -> Result<(), Failure> {
    match token.command {
        TokenCommand::Add { name, read, write } => {
            let token = add(client, &name, &read, &write).await.map_err(|failure| {
                if failure.kind == Kind::Usage {
                    return failure;
                }
                failure.advise(&format!("to start over, run `kv token remove {name}`"))
            })?;
            Ok(output.print(&json!({ "name": name, "token": token }), || token.clone())?)
        }
        TokenCommand::List => {
            let listing =
                client.call(Repeat::Yes, Empty {}, AuthClient::new, AuthClient::user_list);
            let names = listing.await?.users;
            Ok(output.print(&json!({ "users": names }), || names.join("\n"))?)
        }
        TokenCommand::Remove { name } => {
            remove(client, &name).await?;
            Ok(output
                .print(&json!({ "name": name }), || format!("{name} is not accepted any more"))?)
        }
    }
}

/// Removes the user and its role. Either may be missing, because `add` and `remove` both take several
/// requests, and can be interrupted between them.
async fn remove(client: &Client, name: &str) -> Result<(), Failure> {
    let user = User { name: name.to_string(), ..User::default() };
    let user = client.call(Repeat::No, user, AuthClient::new, AuthClient::user_delete).await;
    let has_user = match &user {
        Ok(_) => true,
        Err(failure) if failure.kind == Kind::Negative => false,
        Err(failure) => return Err(failure.clone()),
    };
    let role = RoleName { role: name.to_string() };
    match client.call(Repeat::No, role, AuthClient::new, AuthClient::role_delete).await {
        Ok(_) => Ok(()),
        Err(failure) if failure.kind != Kind::Negative => Err(failure),
        Err(_) if has_user => Ok(()),
        Err(_) => user.map(drop),
    }
}

async fn add(
    client: &Client, name: &str, read: &[String], write: &[String],
) -> Result<String, Failure> {
    let role = Role { name: name.to_string() };
    client.call(Repeat::No, role, AuthClient::new, AuthClient::role_add).await?;
    let read = read.iter().map(|prefix| (prefix, Type::Read));
    let write = write.iter().map(|prefix| (prefix, Type::Readwrite));
    for (prefix, kind) in read.chain(write) {
        let (key, range_end) = prefix_range(prefix);
        let perm =
            Permission { perm_type: kind as i32, key: key.into(), range_end: range_end.into() };
        let grant = GrantPermissionRequest { name: name.to_string(), perm: Some(perm) };
        client.call(Repeat::No, grant, AuthClient::new, AuthClient::role_grant_permission).await?;
    }
    let user = User { name: name.to_string(), password: kv::api::new_token(), ..User::default() };
    client.call(Repeat::No, user.clone(), AuthClient::new, AuthClient::user_add).await?;
    let grant = UserRole { user: name.to_string(), role: name.to_string() };
    client.call(Repeat::No, grant, AuthClient::new, AuthClient::user_grant_role).await?;
    Ok(client.call(Repeat::Yes, user, AuthClient::new, AuthClient::authenticate).await?.token)
}
