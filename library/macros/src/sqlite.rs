//! `#[replicated(sqlite = MIGRATIONS)]`, which makes each method a transaction on `self.db`.
//!
//! We wrap the bodies of the methods instead of the place where the node calls them. That way a
//! call is a transaction in the user's unit tests too, and when one method calls another.

use proc_macro2::TokenStream as Tokens;
use quote::{quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Block, Expr, ImplItemFn, ReturnType, Type, parse_quote};

/// Implements `Durable`.
pub(crate) fn durable(state: &Type, migrations: &Expr, extend: Option<&Expr>) -> Tokens {
    let nothing = parse_quote!(|_| ::std::result::Result::Ok(()));
    let extend = extend.unwrap_or(&nothing);
    quote!(::little_raft_sqlite::durable!(#state, #migrations, #extend);)
}

/// Each migration is a cluster version.
pub(crate) fn version(migrations: &Expr) -> Tokens {
    quote!(#migrations.len() as u32)
}

pub(crate) fn checksums(migrations: &Expr) -> Tokens {
    quote! {
        fn migration_checksums() -> ::std::vec::Vec<u32> {
            ::little_raft_sqlite::macros::checksums(&#migrations)
        }
    }
}

pub(crate) fn migrate() -> Expr {
    parse_quote!(|state, version| ::little_raft_sqlite::macros::migrate(&mut state.db, version))
}

/// Wraps the body of a method in a transaction if it is a write, and in a read guard otherwise.
pub(crate) fn wrap(method: &ImplItemFn, changes_state: bool) -> Block {
    let body = &method.block;
    // Reuse the method's own `self` token. If `macro_rules!` wrote the method, a `self` token of
    // ours would not resolve.
    let receiver = method.sig.receiver().map(|receiver| receiver.self_token);
    if !changes_state {
        let statements = &body.stmts;
        return parse_quote!({
            let __reading = #receiver.db.begin_read();
            #(#statements)*
        });
    }
    let reply = match &method.sig.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, reply) => quote!(#reply),
    };
    // If the return type is not a `Result`, make the error point at it.
    let end_write = quote_spanned!(method.sig.output.span()=> end_write::<#reply>);
    parse_quote!({
        let __savepoint = #receiver.db.begin_write();
        let __method = ::std::panic::AssertUnwindSafe(|| -> #reply #body);
        let __outcome = ::std::panic::catch_unwind(__method);
        #receiver.db.#end_write(__savepoint, __outcome)
    })
}

/// Tells the database that the reads which follow decide when a timer is due.
pub(crate) fn begin_timer_check() -> Tokens {
    quote!(let __checking = self.db.begin_timer_check();)
}
