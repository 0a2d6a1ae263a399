//! The limit of open files, which decides how many clients a node can have.

/// Raises this process's limit of open files as far as it may. [`serve`](crate::serve) does this
/// before it starts a node, because the usual limit of 1,024 would allow only about that many
/// connections. If it fails, the limit simply stays as it is.
pub fn raise_file_limit() {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let maximum = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    }
}
