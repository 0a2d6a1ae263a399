//! The limit on open files, which determines how many clients a node can serve.

/// Raises this process's limit on open files as far as it is allowed to. [`serve`](super::serve)
/// does this before it starts a node, because the usual limit of 1,024 would only allow about that
/// many connections. If it fails, the limit simply stays as it is.
pub fn raise_file_limit() {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let maximum = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    }
}
