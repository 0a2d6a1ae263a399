//! The consistency check.

pub(crate) mod leader;
pub(crate) mod release;
pub(crate) mod replica;
