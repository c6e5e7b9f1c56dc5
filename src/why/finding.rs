//! The result of a diagnosis: observed symptoms, each with its candidate causes. The *subject* is the member being
//! diagnosed, and a *reporter* is a member that sent evidence about the subject.

use std::net::SocketAddr;

use super::cause::Cause;
use super::connectivity::ProbeStats;
use super::evidence::Span;
use super::report::LastRun;

/// A symptom, when it was observed, and what may have caused it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    pub symptom: Symptom,
    /// The causes that fit the evidence, most likely first. Empty if the symptom needs no further explanation.
    pub candidates: Vec<Cause>,
    /// The period in which the symptom was observed.
    pub span: Span,
    /// Whether there is too little evidence to tell the symptom from ordinary noise, such as a single lost packet.
    pub is_tentative: bool,
}

impl Finding {
    pub(crate) fn new(symptom: Symptom, span: Span, candidates: impl Into<Vec<Cause>>) -> Self {
        Self {
            symptom,
            candidates: candidates.into(),
            span,
            is_tentative: false,
        }
    }
}

/// Something that members observed directly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Symptom {
    /// The subject left gracefully.
    Left,
    /// The subject was removed with `force-leave`, on the given member if known.
    Removed(Option<String>),
    /// The subject moved from the first address to the second.
    AddressChanged(SocketAddr, SocketAddr),
    /// Agents at both addresses use the subject's name.
    NameConflict(SocketAddr, SocketAddr),
    /// The given member receives the pings that are addressed to the subject.
    AddressInUse(String),
    /// The subject's agent restarted. `rebooted` is set if its host restarted too.
    Restarted { last_run: LastRun, rebooted: bool },
    /// The event loops of `peers` stalled, or that of the subject if `peers` is empty. `millis` is the length of the
    /// longest stall.
    Stalled { peers: Vec<String>, millis: u32 },
    /// The subject knows no other members.
    NoPeers,
    /// No member responds to any of the reporters.
    Isolated {
        reporters: Vec<String>,
        receives_pings: bool,
    },
    /// These members had trouble reaching most of their peers, and no other member had trouble reaching the subject.
    PeersFailing(Vec<String>),
    /// Traffic exchanged with the subject could not be decrypted, or had another label.
    KeyMismatch,
    /// The subject's agent responded with an error.
    Rejected,
    /// The subject is heard from at `source`, but acks no pings. Members list it at `advertised`.
    OneWay {
        source: SocketAddr,
        advertised: SocketAddr,
    },
    /// The subject's host refused TCP connections.
    ConnectionRefused,
    /// A process accepts connections at the subject's address, but does not identify itself as the subject.
    ForeignListener,
    /// The subject's host accepted TCP connections, but no data arrived.
    Unresponsive,
    /// Neither UDP nor TCP reached the subject's host.
    Unreachable,
    /// Some probes or push/pulls failed, but the subject responded in between.
    Degraded(ProbeStats),
    /// The subject was suspected or declared failed, by the given member if known, and no report shows why.
    Unconfirmed(Option<String>),
}
