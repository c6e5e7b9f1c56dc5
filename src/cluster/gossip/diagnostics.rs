//! Records that help operators diagnose failures. The protocol does not depend on them.

pub(crate) mod observations;
pub(crate) mod rejections;
