//! The commands of the `serfling` binary, and the load generator.

#[cfg(feature = "tools")]
#[doc(hidden)]
pub(crate) mod bench;
pub(crate) mod cli;
