//! Readmits a member that has restarted or joined since it was pruned.
//!
//! Lamport times cannot order a prune and a join that have not heard of each other, so the prune
//! wins. Real time can, without a shared clock: a node that omits a running member sends it a
//! *reminder* with the age of the prune after each probe. If the member's run or its latest join is
//! younger than that, it announces a join with a later Lamport time, which every node accepts.
//!
//! Invariant: a member that merely keeps running stays out. Time in transit only makes a prune look
//! younger, and the comparison allows for clock drift.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use super::context::SerfContext;
use super::member_manager::MemberManager;
use super::message::LeaveMessage;
use crate::util::duration::to_millis;

/// Two clocks differ in their rates by less than one part in this many.
const DRIFT_DIVISOR: u32 = 1000;

/// Reminds a member that has acked a probe, if this node omits it because of a prune. A member that
/// names no version would take the reminder for a new prune, and pass it on.
pub(super) fn remind_if_pruned(cx: &mut SerfContext, name: &str) {
    let members = cx.gossip.members();
    if let Some((ltime, age)) = members.running_prune(cx.now, name)
        && members.release(name).is_some()
        && let Some(member) = members.live_member(name)
    {
        let reminder = LeaveMessage {
            ltime,
            node: Cow::Borrowed(name),
            prune: true,
            prune_age_millis: Some(to_millis(age)),
        };
        let mut message = Vec::new();
        reminder.encode(&mut message);
        cx.gossip
            .send_user_message(cx.now, member.socket_addr(), &member.name, &message);
    }
}

/// Handles a reminder. `joined_at` is when this node began its run, or its latest successful join.
pub(super) fn handle_reminder(
    cx: &mut SerfContext,
    members: &mut MemberManager,
    reminder: &LeaveMessage<'_>,
    joined_at: Instant,
) {
    let prune_age = Duration::from_millis(reminder.prune_age_millis.unwrap_or_default());
    let join_age = cx.now - joined_at;
    let has_joined_since = join_age + join_age / DRIFT_DIVISOR < prune_age;
    if has_joined_since
        && *reminder.node == *cx.config.name
        && !members.is_leaving
        && members.clock.is_plausible(reminder.ltime)
    {
        members.clock.witness(reminder.ltime);
        members.broadcast_join_intent(cx, true);
    }
}
