//! The errors of `serfling bench`.

use std::time::Duration;

use crate::bench::PlanError;

/// Invalid arguments.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum BenchUsageError {
    #[error("-plot needs -sweep")]
    PlotWithoutSweep,
    #[error("-{0} cannot be combined with -{1}")]
    ConflictingFlags(&'static str, &'static str),
    #[error("invalid value for flag -{0}: the number must not be negative")]
    Negative(String),
    #[error("Too many command line arguments. Write a mix as one argument: members:3,event:1")]
    SeveralMixes,
    /// serde's message lists the valid names.
    #[error("{}", .0.to_string().replace("variant", "workload"))]
    UnknownWorkload(serde::de::value::Error),
    #[error("invalid weight {0:?}: write NAME:NUMBER, as in members:3")]
    InvalidWeight(String),
    #[error(transparent)]
    Plan(PlanError),
}

/// A run whose figures are incomplete.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum BenchFailure {
    #[error("Error: the agent rejected {errors} of {sent} requests. The first error was: {first}")]
    Rejected {
        errors: u64,
        sent: u64,
        first: String,
    },
    #[error("Error: {count} requests had no response {timeout:?} after the load ended")]
    Unanswered { count: u64, timeout: Duration },
    #[error("Error: the run ended early: {0}")]
    EndedEarly(String),
}

impl BenchFailure {
    pub(in crate::cli) const fn hint(&self) -> Option<&'static str> {
        match self {
            Self::Rejected { .. } => None,
            Self::Unanswered { .. } => {
                Some("the agent is stalled or overloaded; lower -rate, or raise -timeout")
            }
            Self::EndedEarly(_) => Some("check the agent's log"),
        }
    }
}
