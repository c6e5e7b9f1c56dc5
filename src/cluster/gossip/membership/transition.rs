//! The life cycle of a member, as one pure function: [`step`] maps a member's state and an input to
//! its next state.
//!
//! Membership updates follow SWIM's precedence rules (section 4.2): a higher incarnation overrides
//! a lower one, and at the same incarnation, dead overrides suspect and suspect overrides alive.
//! Intents are ordered by Lamport time. `docs/contributing/mechanisms.md` shows the result for
//! every phase and input, and a test keeps that table equal to this function. Sources:
//! hashicorp/memberlist, `state.go` (`aliveNode`, `suspectNode`, `deadNode`); hashicorp/serf,
//! `serf/serf.go` (`handleNodeJoinIntent`, `handleNodeLeaveIntent`, `reap`).

use std::time::{Duration, Instant};

use super::record::{
    Contact, Departure, DownState, DownStatus, MemberState, Phase, Provenance, Standing,
};
use crate::model::MemberStatus;

/// Maximum accepted distance from the known incarnation.
///
/// A node raises its incarnation by one for each refutation or metadata change, and honest nodes
/// only relay what they received. A larger distance therefore means that either the update or the
/// known value is forged, and a push/pull with the node itself settles which. As a result, a forged
/// update cannot push an incarnation to its maximum, and a node that accepted a forgery recovers.
pub const INCARNATION_DISTANCE_MAX: u32 = 1024;
/// A member that still acks this long after a leave intent has missed the intent, and could not
/// refute it. A real leave completes well within this time. Time alone proves nothing, because a
/// slow profile takes longer to detect that a member which was forced to leave has crashed.
const LEAVING_DURATION_MAX: Duration = Duration::from_secs(60);
/// A Serf agent refutes its own prune with a join intent, which does not readmit it for this long.
/// The window must outlast the six seconds for which other Serf agents block in `handlePrune`
/// before they forward the refutation.
const PRUNE_REFUTATION_WINDOW: Duration = Duration::from_secs(10);

/// How far an alive update can be trusted, given where it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateTrust {
    /// The update came from an arbitrary node.
    ThirdParty,
    /// The update describes the sender of the push/pull or ping that it came with. It is therefore
    /// current, but does not show that the node is reachable.
    Sender,
    /// The update came from the node itself, over an outbound stream to the known address. Such an
    /// update overrides any incarnation and address.
    Authoritative,
    /// The update came from an arbitrary node and has been validated by a challenge.
    Validated,
}

/// A statement in Serf's protocol about whether a node is meant to be a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// The node has joined the cluster. Only serfling nodes mark a join explicitly.
    Join,
    /// The node has either joined or refuted a leave. Serf agents do not distinguish the two.
    JoinOrRefute,
    /// The node is leaving, or an operator has forced it to leave.
    Leave,
    /// An operator has removed the node with `force-leave -prune`.
    Prune,
    /// A peer's push/pull state lists the node as a member that has not left.
    Listed,
    /// A peer's push/pull state lists the node as left.
    ListedAsLeft,
}

/// How far a node has come in checking the members from its snapshot against the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejoinStage {
    /// The node is looking for the members that were alive.
    Searching,
    /// The search has timed out without reaching a peer.
    Unanswered,
    /// No peer has more recent knowledge, so the snapshot stands.
    Upheld,
    /// A peer has more recent knowledge, so the cluster has reaped the saved members that no peer
    /// has listed.
    Superseded,
}

/// The timeouts that apply to one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Timeouts {
    /// How long a departed member takes part in gossip.
    pub(crate) gossip: Duration,
    /// How long a member that is down keeps its record.
    pub(crate) reap: Duration,
    /// What becomes of a member from the snapshot.
    pub(crate) rejoin: RejoinStage,
}

/// Something that this node has learned about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    /// An alive update. `has_moved` is set if its address differs from the known one.
    Alive {
        incarnation: u32,
        has_moved: bool,
        trust: UpdateTrust,
    },
    /// A suspect update with this incarnation.
    Suspect(u32),
    /// A dead update with this incarnation, or the timeout of a suspicion.
    Down(Departure, u32),
    /// The member has responded to this node.
    Ack,
    /// An intent with this Lamport time.
    Intent(Intent, u64),
    /// A peer's push/pull state lists the member among the departed ones.
    ListedAsDown(DownState),
    /// Time has passed.
    Tick(Timeouts),
}

/// The result of an input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transition {
    /// The input is stale, a duplicate, or irrelevant.
    Ignore,
    /// The member has this state now.
    To(MemberState),
    /// The record is no longer needed.
    Remove,
    /// The input confirms the suspicion, which shortens its timeout.
    ConfirmSuspicion,
    /// The update counts only once the member has acked a ping.
    AwaitAck,
    /// The update counts only once the member has acked at the new address, and not at the known
    /// one.
    AddressConflict,
    /// The incarnation is beyond [`INCARNATION_DISTANCE_MAX`].
    Implausible,
}

/// Computes what an input means for a member.
pub(crate) fn step(state: MemberState, input: Input, now: Instant) -> Transition {
    let transition = match input {
        Input::Alive {
            incarnation,
            has_moved,
            trust,
        } => return step_alive(state, incarnation, has_moved, trust, now),
        Input::Suspect(incarnation) => step_accused(state, None, incarnation, now),
        Input::Down(departure, incarnation) => {
            step_accused(state, Some(departure), incarnation, now)
        }
        Input::Ack => Transition::To(after_ack(state, now)),
        Input::Intent(intent @ (Intent::Listed | Intent::ListedAsLeft), ltime) => {
            match step_intent(corroborate(state), intent, ltime, now) {
                Transition::Ignore => Transition::To(corroborate(state)),
                transition => transition,
            }
        }
        Input::Intent(intent, ltime) => step_intent(state, intent, ltime, now),
        Input::ListedAsDown(down) => step_listed_as_down(state, down, now),
        Input::Tick(timeouts) => step_tick(state, timeouts, now),
    };
    if transition == Transition::To(state) {
        Transition::Ignore
    } else {
        transition
    }
}

fn step_alive(
    state: MemberState,
    incarnation: u32,
    has_moved: bool,
    trust: UpdateTrust,
    now: Instant,
) -> Transition {
    let MemberState { phase, .. } = state;
    let is_unconfirmed = matches!(trust, UpdateTrust::ThirdParty | UpdateTrust::Sender);
    if phase.is_gossiped() && has_moved {
        if is_unconfirmed && phase != Phase::Departed(Departure::Left) {
            return Transition::AddressConflict;
        }
    } else if phase.is_gossiped() {
        let is_newer = incarnation > state.incarnation;
        let is_plausible = incarnation.abs_diff(state.incarnation) <= INCARNATION_DISTANCE_MAX;
        if is_plausible && !is_newer {
            return Transition::Ignore;
        }

        // If a jump that revives a member is forged, the member's genuine updates are implausibly
        // low, which triggers a push/pull with the member and corrects the value.
        let revives_member = is_newer && !phase.is_live();
        if !is_plausible && !revives_member && trust != UpdateTrust::Authoritative {
            return Transition::Implausible;
        }
    }

    // Flap damping: a member that can send but not receive would otherwise fail and recover
    // indefinitely.
    let has_failed = state.status() == Some(MemberStatus::Failed);
    if is_unconfirmed && has_failed && !has_moved && state.contact != Contact::Confirmed {
        return Transition::AwaitAck;
    }

    // A node that was offline during a leave still reports the member as alive. The incarnation
    // tells such a report from a return only while this node holds the member's own leave message,
    // and only at the same address: a run at another one has counted on its own. A leave from the
    // snapshot, however, is more likely to be outdated than the report.
    let has_left =
        state.down_status() == Some(DownStatus::Left) && state.provenance != Provenance::Saved;
    let refutes_leave =
        phase == Phase::Departed(Departure::Left) && !has_moved && incarnation > state.incarnation;
    if trust == UpdateTrust::ThirdParty && has_left && !refutes_leave {
        return Transition::AwaitAck;
    }

    let contact = match phase {
        _ if has_moved || !phase.is_gossiped() => Contact::Never,
        Phase::Departed(Departure::Failed) if is_unconfirmed => state.contact.min(Contact::Lapsed),
        _ => state.contact,
    };
    let standing = match state.standing {
        Standing::PrunedRunning(_) if has_moved => Standing::Pruned,
        Standing::Leaving | Standing::Rejoining | Standing::Reaped if !phase.is_live() => {
            Standing::Joined
        }
        standing => standing,
    };
    Transition::To(MemberState {
        phase: Phase::Alive,
        incarnation,
        standing,
        contact,
        provenance: Provenance::Observed,
        since: if phase.is_live() { state.since } else { now },
        ..state
    })
}

/// Handles a dead update or, if `departure` is `None`, a suspect update.
fn step_accused(
    state: MemberState,
    departure: Option<Departure>,
    incarnation: u32,
    now: Instant,
) -> Transition {
    if !state.phase.is_gossiped() || incarnation < state.incarnation {
        return Transition::Ignore;
    }
    if incarnation - state.incarnation > INCARNATION_DISTANCE_MAX {
        return Transition::Implausible;
    }
    let mut next = MemberState {
        incarnation,
        ..state
    };
    match (state.phase, departure) {
        (Phase::Alive, None) => next.phase = Phase::Suspect,
        (Phase::Suspect, None) => return Transition::ConfirmSuspicion,
        (_, None) => return Transition::Ignore,
        (Phase::Alive | Phase::Suspect, Some(departure)) => {
            next.phase = Phase::Departed(departure);
            next.since = now;
            if next.standing.is_pruned() {
                next.standing = Standing::Pruned;
            }
        }
        // Only the incarnation rises, so that the order of alive and dead updates does not matter.
        (_, Some(_)) => {}
    }
    Transition::To(next)
}

fn after_ack(state: MemberState, now: Instant) -> MemberState {
    let mut next = MemberState {
        contact: Contact::Confirmed,
        ..state
    };
    if state.standing == Standing::Pruned && state.phase.is_live() {
        // The member is back. The later Lamport time outranks the copies of the prune that are
        // still in flight.
        next.standing = Standing::Joined;
        next.ltime = state.ltime.saturating_add(1);
        next.since = now;
    }
    if state.status() == Some(MemberStatus::Leaving) && now >= state.since + LEAVING_DURATION_MAX {
        next.standing = Standing::Joined;
        next.since = now;
    }
    next
}

fn step_intent(state: MemberState, intent: Intent, ltime: u64, now: Instant) -> Transition {
    use Standing::{Joined, Leaving, Pruned, PrunedRunning, Rejoining};

    let is_live = state.phase.is_live();
    let has_left_earlier = state.status() == Some(MemberStatus::Left) && state.ltime < ltime;
    let may_be_refutation = now < state.since + PRUNE_REFUTATION_WINDOW;
    let standing = match (intent, state.standing) {
        // A join only has to be later than the prune. The member's refutation may have advanced
        // `state.ltime`.
        (Intent::Join, PrunedRunning(prune_ltime)) if ltime > prune_ltime => {
            return Transition::To(MemberState {
                standing: Joined,
                ltime: ltime.max(state.ltime),
                since: now,
                ..state
            });
        }
        (Intent::JoinOrRefute, PrunedRunning(_)) if may_be_refutation => state.standing,
        // The peer's Lamport time may stem from either a refutation or a join, so a later push/pull
        // has to decide.
        (Intent::Listed, PrunedRunning(_)) if may_be_refutation => return Transition::Ignore,
        (Intent::Listed, _) if ltime == state.ltime => return Transition::Ignore,
        (Intent::Join | Intent::JoinOrRefute | Intent::Listed, _) if is_live => Joined,
        (Intent::Join | Intent::JoinOrRefute | Intent::Listed, _) if has_left_earlier => Rejoining,
        // Push/pull states are not rebroadcast, so a live member would get no chance to refute.
        (Intent::ListedAsLeft, Joined) if is_live => return Transition::Ignore,
        (Intent::Leave | Intent::ListedAsLeft, Joined | Rejoining) => Leaving,
        (Intent::Prune, Pruned) => Pruned,
        (Intent::Prune, _) if is_live => PrunedRunning(ltime),
        (Intent::Prune, _) => Pruned,
        _ => state.standing,
    };

    // Intents with the same Lamport time are concurrent, and all nodes must pick the same winner. A
    // node's own leave is later than its join, so a concurrent leave comes from another node and
    // loses. A prune wins.
    let rank = |standing| match standing {
        Leaving if intent != Intent::ListedAsLeft || is_live => 0,
        Joined => 1,
        Leaving | Rejoining => 2,
        _ => 3,
    };
    if (ltime, rank(standing)) <= (state.ltime, rank(state.standing)) {
        return Transition::Ignore;
    }

    let mut next = MemberState {
        standing,
        ltime,
        ..state
    };
    if state.phase == Phase::Remembered && standing != Joined {
        next.phase = Phase::Archived(Departure::Left);
        next.since = now;
    }
    // A failed member that is forced to leave keeps the time of its failure. A running Serf agent
    // refutes each leave intent, so the refutation window starts again.
    let is_refutable = intent == Intent::Leave && matches!(standing, PrunedRunning(_));
    let has_changed_while_live = is_live && standing != state.standing;
    if intent == Intent::Prune || is_refutable || has_changed_while_live {
        next.since = now;
    }
    Transition::To(next)
}

const fn corroborate(mut state: MemberState) -> MemberState {
    if matches!(state.provenance, Provenance::Saved) {
        state.provenance = Provenance::Corroborated;
    }
    state
}

/// Merges two records of a departure, of which the one with the later intent wins.
fn step_listed_as_down(state: MemberState, down: DownState, now: Instant) -> Transition {
    // A live member would get no chance to refute, so only the failure detector takes it down.
    if state.phase.is_live() || state.standing == Standing::Reaped {
        return Transition::Ignore;
    }

    let mut next = corroborate(state);
    let listed = MemberState::down(now, down, next.provenance);
    let known_status = state.down_status();
    let listed_status = Some(down.status);
    if (down.ltime, listed_status) > (state.ltime, known_status) {
        next.standing = listed.standing;
        next.ltime = listed.ltime;
        next.since = listed.since;
        // A status can only fall if the member has rejoined unnoticed, which no member event has
        // reported.
        let has_rejoined = state.saved_status() > Some(listed_status);
        if has_rejoined {
            next.provenance = Provenance::Hearsay;
        }
        if has_rejoined || state.phase == Phase::Remembered {
            next.phase = listed.phase;
        }
    } else if state.provenance == Provenance::Saved && known_status == listed_status {
        // The saved age omits the time for which this node was down.
        next.since = state.since.min(listed.since);
    }
    Transition::To(next)
}

fn step_tick(state: MemberState, timeouts: Timeouts, now: Instant) -> Transition {
    let elapsed = now.saturating_duration_since(state.since);
    let is_expired = elapsed > timeouts.reap || state.standing == Standing::Reaped;
    let mut next = match (state.provenance, state.phase, timeouts.rejoin) {
        (Provenance::Saved, _, RejoinStage::Superseded)
        | (Provenance::Hearsay, Phase::Remembered, RejoinStage::Upheld | RejoinStage::Superseded) =>
        {
            return Transition::Remove;
        }
        (_, _, RejoinStage::Upheld) => corroborate(state),
        _ => state,
    };

    let is_overdue =
        timeouts.rejoin != RejoinStage::Searching && state.provenance != Provenance::Hearsay;
    match state.phase {
        Phase::Remembered if is_overdue => {
            next.phase = Phase::Archived(Departure::Failed);
            next.since = now;
        }
        Phase::Departed(_) if is_expired && elapsed <= timeouts.gossip => {
            next.standing = Standing::Reaped
        }
        Phase::Remembered | Phase::Departed(_) | Phase::Archived(_) if is_expired => {
            return Transition::Remove;
        }
        Phase::Departed(departure) if elapsed > timeouts.gossip => {
            next.phase = Phase::Archived(departure)
        }
        _ => {}
    }
    Transition::To(next)
}

#[cfg(test)]
mod tests;
