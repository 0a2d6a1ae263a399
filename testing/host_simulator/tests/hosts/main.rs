//! Seeds and situations of the simulator, and its traces against the specification.

mod seeds;
mod specification;
