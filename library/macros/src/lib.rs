//! The `#[replicated]` attribute, which `little_raft_methods` re-exports and documents.
//!
//! The attribute generates two things from an `impl` block. One is an implementation of `Service`,
//! which finds a method by its name, decodes its arguments and calls it. The other is a
//! client with the same methods. Much of the code here is about errors, because a mistake in a
//! signature would otherwise surface as a confusing error somewhere in generated code.

mod sqlite;

use proc_macro::TokenStream;
use proc_macro2::{Ident, Span, TokenStream as Tokens, TokenTree};
use quote::{ToTokens, format_ident, quote, quote_spanned};
use syn::parse::Parser;
use syn::punctuated::Punctuated;
use syn::spanned::Spanned;
use syn::{
    Attribute, Error, Expr, FnArg, GenericArgument, ImplItem, ImplItemFn, ItemImpl, LitInt, Pat,
    PathArguments, ReceiverKind, Result, ReturnType, Token, Type, Visibility,
};

/// Makes the public methods of an `impl` block callable on a replicated state.
///
/// For a type `Queue`, this generates a `QueueClient` with the same methods, each of which returns
/// a `Call` for its result. Methods that take `&mut self` are writes, and methods that take `&self`
/// are reads.
///
/// Arguments and results must implement serde's `Serialize` and `Deserialize`. An argument can be a
/// reference, such as `&str`, but cannot contain one, and neither can a result. Private methods and
/// functions without `self` are left alone. A type can only have one such block, but its methods
/// can call methods from ordinary `impl` blocks.
///
/// Use `#[replicated(version = 2)]` when a method behaves differently than in an earlier version of
/// your program, and have that method check `little_raft_methods::version()`. The cluster version
/// is raised once every node supports it. If the data has to change at that point too, write
/// `#[replicated(version = 2, migrate = Self::migrate)]` and add a private method `fn migrate(&mut
/// self, version: u32) -> StoreResult<()>`.
///
/// `unchecked_fields = ["users.nickname"]` lists the fields that you have removed on purpose, like
/// `State::UNCHECKED_FIELDS`. `clones_are_independent` shortens the pauses of a large state, like
/// `State::CLONES_ARE_INDEPENDENT`.
///
/// Use `#[replicated(sqlite = MIGRATIONS)]` for a struct whose only field is
/// `db: little_raft_sqlite::Database`. This makes each call a transaction, and uses the number of
/// migrations as the version. `extensions = extend` adds functions of your own to SQLite. See that
/// package for details.
///
/// A `&self` method that returns a `Poll` is a blocking query. It is called again whenever the
/// state changes, and once a second, until it returns `Ready`. The client then gets the value
/// inside.
///
/// A method marked `#[call_at(next_end)]` is a timer. The cluster calls it by itself, at the time
/// that the method `next_end` returns as an `Option<SystemTime>`. Both may return a `Result`, whose
/// error `status` shows. To delete a timer, mark it `#[call_at(next_end, retired)]` in one release,
/// and remove it in the next. It stops firing once the first of those releases is enabled.
#[proc_macro_attribute]
pub fn replicated(arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut block = syn::parse_macro_input!(item as ItemImpl);
    let timers = take_timers(&mut block);
    let options = read_options(arguments.into());
    let generated = options.and_then(|options| {
        let timers = timers?;
        let is_sqlite = options.sqlite.is_some();
        let generated = generate(&block, &timers, options)?;
        if is_sqlite {
            wrap_in_transactions(&mut block, &timers)?;
        }
        Ok(generated)
    });
    let generated = generated.unwrap_or_else(|error| error.into_compile_error());
    quote!(#block #generated).into()
}

/// The options in the parentheses, as in `#[replicated(version = 2)]`.
#[derive(Default)]
struct Options {
    version: u32,
    migrate: Option<Expr>,
    is_durable: bool,
    /// The list of migrations.
    sqlite: Option<Expr>,
    extensions: Option<Expr>,
    unchecked_fields: Option<Expr>,
    clones_are_independent: bool,
}

fn read_options(arguments: Tokens) -> Result<Options> {
    let mut options = Options { version: 1, ..Options::default() };
    let parser = syn::meta::parser(|option| {
        // Only our own tests implement `Durable` by hand.
        if option.path.is_ident("durable") {
            options.is_durable = true;
        } else if option.path.is_ident("version") {
            options.version = option.value()?.parse::<LitInt>()?.base10_parse()?;
        } else if option.path.is_ident("migrate") {
            options.migrate = Some(option.value()?.parse()?);
        } else if option.path.is_ident("sqlite") {
            options.sqlite = Some(option.value()?.parse()?);
        } else if option.path.is_ident("extensions") {
            options.extensions = Some(option.value()?.parse()?);
        } else if option.path.is_ident("unchecked_fields") {
            options.unchecked_fields = Some(option.value()?.parse()?);
        } else if option.path.is_ident("clones_are_independent") {
            options.clones_are_independent = true;
        } else {
            let known = "the options are `version = 2`, `migrate = Self::migrate`, \
                         `sqlite = MIGRATIONS`, `extensions = extend`, `unchecked_fields = […]` and \
                         `clones_are_independent`";
            return Err(option.error(known));
        }
        if options.version == 0 {
            return Err(option.error("the version must count up from 1"));
        }
        Ok(())
    });
    parser.parse2(arguments)?;
    if let Some(migrate) = &options.migrate
        && options.version == 1
    {
        return Err(Error::new(
            migrate.span(),
            "a migration needs a new version to migrate to: add `version = 2`",
        ));
    }
    if let Some(migrations) = &options.sqlite {
        if options.version > 1 {
            let message = "the version is the number of migrations: to raise it without changing \
                           the data, add an empty migration";
            return Err(Error::new(migrations.span(), message));
        }
        options.is_durable = true;
        options.migrate = Some(sqlite::migrate());
    } else if let Some(extensions) = &options.extensions {
        return Err(Error::new(
            extensions.span(),
            "extensions are for SQLite: add `sqlite = MIGRATIONS`",
        ));
    }
    Ok(options)
}

fn wrap_in_transactions(block: &mut ItemImpl, timers: &[Timer]) -> Result<()> {
    for item in &mut block.items {
        let ImplItem::Fn(item) = item else { continue };
        if let Some(method) = replicated_method(item, timers)? {
            item.block = sqlite::wrap(item, method.changes_state);
        }
    }
    Ok(())
}

/// A method with `#[call_at(next_end)]` or `#[call_at(next_end, retired)]`.
#[derive(Debug)]
struct Timer {
    method: Ident,
    /// The method that says when the timer is due.
    due_time: Ident,
    is_retired: bool,
}

fn read_timer(method: &Ident, attribute: &Attribute) -> Result<Timer> {
    let words = attribute.parse_args_with(Punctuated::<Ident, Token![,]>::parse_terminated)?;
    match Vec::from_iter(&words)[..] {
        [due_time, ref rest @ ..] if rest.iter().all(|word| *word == "retired") => Ok(Timer {
            method: method.clone(),
            due_time: due_time.clone(),
            is_retired: !rest.is_empty(),
        }),
        _ => {
            let message = "write `#[call_at(next_end)]`, or `#[call_at(next_end, retired)]`";
            Err(Error::new(attribute.span(), message))
        }
    }
}

/// Strips the `#[call_at(…)]` attributes, which the compiler would not recognize.
fn take_timers(block: &mut ItemImpl) -> Result<Vec<Timer>> {
    let mut timers: Vec<Timer> = Vec::new();
    for item in &mut block.items {
        let ImplItem::Fn(item) = item else { continue };
        let is_timer = |attribute: &mut Attribute| attribute.path().is_ident("call_at");
        for attribute in item.attrs.extract_if(.., is_timer) {
            if timers.iter().any(|timer| timer.method == item.sig.ident) {
                let message = "a timer can only have one `call_at`: name a method that returns the \
                               earlier of the two times";
                return Err(Error::new(attribute.span(), message));
            }
            timers.push(read_timer(&item.sig.ident, &attribute)?);
            if item.sig.inputs.len() > 1 {
                let message =
                    "the cluster calls this method by itself, so it cannot take arguments";
                return Err(Error::new(item.sig.inputs.span(), message));
            }
        }
    }
    Ok(timers)
}

/// A public method with a receiver, or a timer method.
struct Method<'a> {
    item: &'a ImplItemFn,
    name: &'a Ident,
    changes_state: bool,
    /// For a timer, the method that says when it is due. Timers don't appear on the client.
    called_at: Option<&'a Ident>,
    arguments: Vec<Argument<'a>>,
    /// True for a blocking query, which returns a `Poll` of `reply`.
    waits: bool,
    reply: Tokens,
}

struct Argument<'a> {
    name: Ident,
    ty: &'a Type,
}

impl Argument<'_> {
    /// The `T` of a `&T`.
    fn referent(&self) -> Option<&Type> {
        match self.ty {
            Type::Reference(reference) if reference.mutability.is_none() => Some(&reference.elem),
            _ => None,
        }
    }

    /// Whether this is a `&[u8]` or a `Vec<u8>`. Serde would write those one number at a time.
    fn is_bytes(&self) -> bool {
        let text = self.ty.to_token_stream().to_string().replace(' ', "");
        ["&[u8]", "Vec<u8>"].contains(&text.as_str())
    }

    /// The type in which we store the argument.
    fn stored_type(&self) -> Tokens {
        match self.referent() {
            _ if self.is_bytes() => quote!(::little_raft_methods::macros::ByteBuf),
            Some(referent) => quote!(<#referent as ::std::borrow::ToOwned>::Owned),
            None => self.ty.to_token_stream(),
        }
    }

    /// Converts the client's parameter to the stored type.
    fn store(&self) -> Tokens {
        let name = &self.name;
        match self.referent() {
            _ if self.is_bytes() => quote!(::little_raft_methods::macros::ByteBuf::from(#name)),
            Some(referent) => quote!(<#referent as ::std::borrow::ToOwned>::to_owned(#name)),
            None => quote!(#name),
        }
    }

    /// Converts a variable of the stored type to what the method takes.
    fn load(&self, stored: &Ident) -> Tokens {
        match self.referent() {
            Some(_) if self.is_bytes() => quote!(&#stored),
            Some(referent) => quote!(::std::borrow::Borrow::<#referent>::borrow(&#stored)),
            None if self.is_bytes() => quote!(#stored.into_vec()),
            None => quote!(#stored),
        }
    }
}

fn generate(block: &ItemImpl, timers: &[Timer], options: Options) -> Result<Tokens> {
    if let Some((path, _)) = &block.trait_ {
        return Err(Error::new(
            path.span(),
            "`#[replicated]` belongs on an `impl` without a trait",
        ));
    }
    if !block.generics.params.is_empty() {
        return Err(Error::new(
            block.generics.span(),
            "a replicated type cannot be generic: name its types, as in `impl Queue<String>`",
        ));
    }
    let state = &block.self_ty;
    let Type::Path(path) = &**state else {
        return Err(Error::new(state.span(), "a replicated type must have a name"));
    };
    let Some(segment) = path.path.segments.last() else {
        return Err(Error::new(state.span(), "a replicated type must have a name"));
    };
    let mut methods = Vec::new();
    for item in &block.items {
        let ImplItem::Fn(item) = item else { continue };
        methods.extend(replicated_method(item, timers)?);
    }
    let client = format_ident!("{}Client", segment.ident);
    let retired = timers.iter().filter(|it| it.is_retired).map(|it| it.method.to_string());
    let service = service(state, &client, &methods, &Vec::from_iter(retired), &options);
    let durable = options
        .sqlite
        .as_ref()
        .map(|migrations| sqlite::durable(state, migrations, options.extensions.as_ref()));
    let calls = methods.iter().filter(|method| method.called_at.is_none()).map(call);
    let about = format!("Calls the methods of a replicated [`{}`].", segment.ident);
    // A macro cannot see other blocks. If there is a second one, this struct is defined twice, so
    // its name shows up in the first error and tells the user what to do.
    let only_one = format_ident!(
        "{}_can_have_only_one_replicated_impl_block__move_all_its_public_methods_there",
        segment.ident
    );
    Ok(quote! {
        #[allow(dead_code, non_camel_case_types)]
        struct #only_one {}

        #durable
        #service

        #[doc = #about]
        #[derive(Clone)]
        pub struct #client(::little_raft_methods::macros::Caller<#state>);

        impl ::std::convert::From<::little_raft_methods::macros::Caller<#state>> for #client {
            fn from(caller: ::little_raft_methods::macros::Caller<#state>) -> Self {
                #client(caller)
            }
        }

        impl #client {
            /// Returns a client whose writes have this idempotency key. Of all calls with the same
            /// key, at any node, only the first runs. For `lifetime` after that, the others get its
            /// result, or `KeyInUse` if they have another method or other arguments.
            pub fn with_key(&self, key: &str, lifetime: ::std::time::Duration) -> Self {
                #client(self.0.with_key(key, lifetime))
            }

            /// Returns a client whose reads have this consistency. By default, they are
            /// linearizable.
            pub fn with_consistency(&self, consistency: ::little_raft_methods::Consistency) -> Self {
                #client(self.0.with_consistency(consistency))
            }

            #(#calls)*
        }
    })
}

/// Returns `None` for a function that neither clients nor the cluster can call.
fn replicated_method<'a>(item: &'a ImplItemFn, timers: &'a [Timer]) -> Result<Option<Method<'a>>> {
    let called_at = timers.iter().find(|timer| timer.method == item.sig.ident);
    let called_at = called_at.map(|timer| &timer.due_time);
    let is_public = matches!(item.vis, Visibility::Public(_));
    if called_at.is_some() || (is_public && item.sig.receiver().is_some()) {
        return method(item, called_at).map(Some);
    }
    Ok(None)
}

fn method<'a>(item: &'a ImplItemFn, called_at: Option<&'a Ident>) -> Result<Method<'a>> {
    let signature = &item.sig;
    if let Some(token) = &signature.asyncness {
        return Err(Error::new(token.span(), "a replicated method cannot be async"));
    }
    if !signature.generics.params.is_empty() {
        return Err(Error::new(signature.generics.span(), "a replicated method cannot be generic"));
    }
    if signature.ident == "with_key" || signature.ident == "with_consistency" {
        let message = "the client already has a method with this name: give yours another";
        return Err(Error::new(signature.ident.span(), message));
    }
    if let Some(attribute) = item.attrs.iter().find(|attribute| attribute.path().is_ident("cfg")) {
        let message = "all nodes need the same methods, so a replicated method cannot have a \
                       `#[cfg]`: put that on the whole `impl` block";
        return Err(Error::new(attribute.span(), message));
    }
    let inputs = signature.inputs.iter().skip(1).map(ToTokens::to_token_stream);
    let types: Tokens = inputs.chain([signature.output.to_token_stream()]).collect();
    if let Some(word) = find_word(types.clone(), "impl") {
        let message = "arguments and results are serialized, so they need a concrete type: use \
                       a `&str` or a `String` instead of an `impl Into<String>`, for example";
        return Err(Error::new(word.span(), message));
    }
    if has_io_error(&signature.output) {
        let message = "an `io::Error` cannot be serialized, and is not deterministic. If the \
                       machine has failed, call `little_raft_methods::OrStop::or_stop` on the result. \
                       Otherwise return an error type of your own";
        return Err(Error::new(signature.output.span(), message));
    }
    if let Some(name) = find_word(types, "Self") {
        let message =
            "write the name of the type instead of `Self`, because the client has this method too";
        return Err(Error::new(name.span(), message));
    }
    if let ReturnType::Type(_, ty) = &signature.output
        && has_reference(ty.to_token_stream())
    {
        let message = "the result outlives the call, so it cannot be a reference: return a \
                       `String` instead of a `&str`, for example";
        return Err(Error::new(ty.span(), message));
    }
    let mut arguments = Vec::new();
    let mut changes_state = false;
    for (index, input) in signature.inputs.iter().enumerate() {
        match input {
            FnArg::Receiver(receiver) => match &receiver.kind {
                ReceiverKind::Reference(_, _, mutability) => changes_state = mutability.is_some(),
                _ => {
                    let message = "a replicated method must take `&self` or `&mut self`";
                    return Err(Error::new(receiver.span(), message));
                }
            },
            FnArg::Typed(typed) => {
                let name = match &*typed.pat {
                    Pat::Ident(name) => name.ident.clone(),
                    _ => format_ident!("argument{index}"),
                };
                let argument = Argument { name, ty: &typed.ty };
                if has_reference(argument.stored_type()) {
                    let message = "an argument is stored in the log, so it can only be a shared \
                                   reference as a whole: use `Option<String>` instead of \
                                   `Option<&str>`, for example";
                    return Err(Error::new(typed.ty.span(), message));
                }
                arguments.push(argument);
            }
        }
    }
    if called_at.is_some() && !changes_state {
        let message =
            "the cluster calls this method to change the state, so it must take `&mut self`";
        return Err(Error::new(signature.ident.span(), message));
    }
    let mut waits = false;
    let reply = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, ty) => match in_poll(ty) {
            Some(_) if changes_state => {
                let message = "only a `&self` method can wait by returning a `Poll`";
                return Err(Error::new(ty.span(), message));
            }
            Some(reply) => {
                waits = true;
                quote!(#reply)
            }
            None => quote!(#ty),
        },
    };
    Ok(Method { item, name: &signature.ident, changes_state, called_at, arguments, waits, reply })
}

fn find_word(types: Tokens, word: &str) -> Option<Ident> {
    types.into_iter().find_map(|token| match token {
        TokenTree::Ident(name) if name == word => Some(name),
        TokenTree::Group(group) => find_word(group.stream(), word),
        _ => None,
    })
}

/// Whether a type names `io::Result` or `io::Error`.
fn has_io_error(ty: &impl ToTokens) -> bool {
    let text = ty.to_token_stream().to_string();
    let words = text.split(|sign: char| !sign.is_alphanumeric() && sign != '_');
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    words.windows(2).any(|pair| matches!(pair, ["io", "Result" | "Error"]))
}

/// Whether a type contains a `&`.
fn has_reference(ty: Tokens) -> bool {
    ty.into_iter().any(|token| match token {
        TokenTree::Punct(sign) => sign.as_char() == '&',
        TokenTree::Group(group) => has_reference(group.stream()),
        _ => false,
    })
}

/// The `T` of a `Poll<T>`.
fn in_poll(ty: &Type) -> Option<&Type> {
    let Type::Path(path) = ty else { return None };
    let segment = path.path.segments.last().filter(|segment| segment.ident == "Poll")?;
    let PathArguments::AngleBracketed(arguments) = &segment.arguments else { return None };
    match arguments.args.first() {
        Some(GenericArgument::Type(reply)) => Some(reply),
        _ => None,
    }
}

/// Generates the implementation of `Service`, which dispatches calls by method name.
fn service(
    state: &Type, client: &Ident, methods: &[Method], retired: &[String], options: &Options,
) -> Tokens {
    let version =
        options.sqlite.as_ref().map_or_else(|| options.version.to_token_stream(), sqlite::version);
    let migrate = options.migrate.as_ref().map(|migrate| {
        quote! {
            const MIGRATE: ::std::option::Option<::little_raft_methods::macros::Migrate<Self>> =
                ::std::option::Option::Some(#migrate);
        }
    });
    let checksums = options.sqlite.as_ref().map(sqlite::checksums);
    let commands: Vec<_> = methods.iter().filter(|method| method.changes_state).collect();
    let queries: Vec<_> = methods.iter().filter(|method| !method.changes_state).collect();
    let names = commands.iter().map(|method| method.name.to_string());
    let query_names = queries.iter().map(|method| method.name.to_string());
    let timer_names =
        methods.iter().filter(|it| it.called_at.is_some()).map(|it| it.name.to_string());
    let apply = commands.iter().map(|method| arm(method));
    let query = queries.iter().map(|method| arm(method));
    let kind = if options.is_durable { quote!(OnDisk) } else { quote!(InMemory) };
    let unchecked_fields = options.unchecked_fields.iter();
    let clones_are_independent = options.clones_are_independent;
    let list = methods.iter().map(listed);
    let has_timers = methods.iter().any(|method| method.called_at.is_some());
    let timers = has_timers.then(|| timers(methods, options));
    let result = quote! {
        ::std::result::Result<
            ::std::boxed::Box<dyn ::little_raft_methods::macros::Reply>,
            ::little_raft_methods::macros::NoResult,
        >
    };
    quote! {
        impl ::little_raft_methods::Service for #state {
            const COMMANDS: &'static [&'static str] = &[#(#names),*];
            const QUERIES: &'static [&'static str] = &[#(#query_names),*];
            const TIMERS: &'static [&'static str] = &[#(#timer_names),*];
            const RETIRED_TIMERS: &'static [&'static str] = &[#(#retired),*];
            const VERSION: u32 = #version;
            #migrate
            #(const UNCHECKED_FIELDS: &'static [&'static str] = &#unchecked_fields;)*
            const CLONES_ARE_INDEPENDENT: bool = #clones_are_independent;
            type Client = #client;
            type Kind = ::little_raft_methods::macros::#kind;

            #checksums

            fn apply(&mut self, method: &str, arguments: &[u8]) -> #result {
                match method {
                    #(#apply)*
                    _ => ::std::result::Result::Err(::little_raft_methods::macros::NoResult::Method),
                }
            }

            fn query(&self, method: &str, arguments: &[u8]) -> #result {
                match method {
                    #(#query)*
                    _ => ::std::result::Result::Err(::little_raft_methods::macros::NoResult::Method),
                }
            }

            #timers

            #[allow(unused_variables)]
            fn list_methods(methods: &mut impl ::little_raft_methods::macros::Methods) {
                #(#list)*
            }
        }
    }
}

/// Generates `Service::due_time` and `Service::call_timer`.
fn timers(methods: &[Method], options: &Options) -> Tokens {
    let mut times = Vec::new();
    let mut calls = Vec::new();
    for Method { name, called_at, .. } in methods {
        let Some(time) = called_at else { continue };
        let text = name.to_string();
        // If a result has the wrong type, make the error point at the method that returns it.
        let due_time = quote_spanned!(time.span()=> ::little_raft_methods::macros::DueTime);
        let result = quote_spanned!(name.span()=> ::little_raft_methods::macros::TimerResult);
        times.push(quote!(#text => #due_time::into_result(self.#time()),));
        calls.push(quote!(#text => #result::into_result(self.#name()),));
    }
    let guard = options.sqlite.is_some().then(sqlite::begin_timer_check);
    let time = quote!(::std::option::Option<::std::time::SystemTime>);
    quote! {
        fn due_time(&self, timer: &str) -> ::std::result::Result<#time, ::std::string::String> {
            #guard
            match timer {
                #(#times)*
                _ => ::std::result::Result::Ok(::std::option::Option::None),
            }
        }

        #[allow(clippy::unit_arg)]
        fn call_timer(&mut self, timer: &str) -> ::std::result::Result<(), ::std::string::String> {
            match timer {
                #(#calls)*
                _ => ::std::result::Result::Ok(()),
            }
        }
    }
}

/// Generates a method's entry in `Service::list_methods`.
fn listed(method: &Method) -> Tokens {
    let Method { name, reply, .. } = method;
    let text = name.to_string();
    if method.called_at.is_some() {
        return quote!(methods.timer(#text););
    }
    let kind = kind(method);
    let types = method.arguments.iter().map(Argument::stored_type);
    quote_spanned!(name_span(method)=> methods.#kind::<(#(#types,)*), #reply>(#text);)
}

/// The span for errors about types that cannot be serialized, which is the name of the method.
fn name_span(method: &Method) -> Span {
    method.name.span().resolved_at(Span::call_site())
}

/// Whether a method is called as a `command` or as a `query`.
fn kind(method: &Method) -> Ident {
    let kind = if method.changes_state { "command" } else { "query" };
    Ident::new(kind, name_span(method))
}

/// Generates the match arm that decodes the arguments, and calls the method.
fn arm(method: &Method) -> Tokens {
    let Method { name, reply, .. } = method;
    let text = name.to_string();
    // Use our own names for the arguments, because the user's could shadow `arguments`.
    let indices = 0..method.arguments.len();
    let names: Vec<_> = indices.map(|index| format_ident!("argument{index}")).collect();
    let types = method.arguments.iter().map(Argument::stored_type);
    let decode = quote_spanned! {
        name_span(method)=> let (#(#names,)*): (#(#types,)*) = ::little_raft_methods::macros::decode(
            arguments,
            <Self as ::little_raft_methods::Service>::UNCHECKED_FIELDS,
        )?;
    };
    let values = method.arguments.iter().zip(&names).map(|(argument, name)| argument.load(name));
    let mut result = quote!(self.#name(#(#values),*));
    if method.waits {
        result = quote! {
            match #result {
                ::std::task::Poll::Ready(result) => result,
                ::std::task::Poll::Pending => {
                    return ::std::result::Result::Err(::little_raft_methods::macros::NoResult::NotYet);
                }
            }
        };
    }
    quote_spanned! {
        name_span(method)=> #text => {
            #decode
            ::std::result::Result::Ok(::std::boxed::Box::<#reply>::new(#result))
        }
    }
}

/// Generates the client's method of the same name.
fn call(method: &Method) -> Tokens {
    let Method { item, name, reply, .. } = method;
    let text = name.to_string();
    let documentation = item.attrs.iter().filter(|attribute| attribute.path().is_ident("doc"));
    let names: Vec<_> = method.arguments.iter().map(|argument| &argument.name).collect();
    let types = method.arguments.iter().map(|argument| argument.ty);
    let about = format!("Calls `{text}`.");
    let kind = kind(method);
    let values = method.arguments.iter().map(Argument::store);
    let call = quote_spanned!(name_span(method)=> self.0.#kind(#text, &(#(#values,)*)));
    quote! {
        #[doc = #about]
        #[doc = ""]
        #(#documentation)*
        pub fn #name(&self, #(#names: #types),*) -> ::little_raft_methods::Call<#reply> {
            #call
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use syn::parse_quote;

    fn errors(method: Tokens) -> Vec<String> {
        let result =
            generate(&parse_quote!(impl Queue { #method }), &[], read_options(quote!()).unwrap());
        result.err().into_iter().flatten().map(|error| error.to_string()).collect()
    }

    #[test]
    fn a_second_due_time_for_a_timer_is_an_error() {
        let mut block = parse_quote!(impl Queue {
            #[call_at(first)]
            #[call_at(second)]
            fn expire(&mut self) {}
        });
        assert!(take_timers(&mut block).unwrap_err().to_string().contains("one `call_at`"));
    }

    #[test]
    fn a_signature_that_cannot_work_gets_one_error_with_the_remedy() {
        for (method, remedy) in [
            (
                quote!(
                    pub fn save(&mut self) -> io::Result<()> {}
                ),
                "or_stop",
            ),
            (
                quote!(
                    pub fn save(&mut self) -> Result<u8, std::io::Error> {}
                ),
                "or_stop",
            ),
            (
                quote!(
                    pub fn push(&mut self, job: impl Into<String>) {}
                ),
                "use a `&str`",
            ),
            (
                quote!(
                    pub fn push(&mut self, job: Option<&str>) {}
                ),
                "`Option<String>`",
            ),
        ] {
            let errors = errors(method);
            assert!(errors.len() == 1 && errors[0].contains(remedy), "{errors:?}");
        }
        assert!(
            errors(quote!(
                pub fn play(&mut self) -> radio::Result<()> {}
            ))
            .is_empty()
        );
    }
}
