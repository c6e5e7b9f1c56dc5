//! Derives the member events from the difference between a record before and after a change.

use std::net::SocketAddr;
use std::sync::Arc;

use super::MemberTable;
use crate::cluster::gossip::event::{MemberChange, MemberChangeCause};
use crate::cluster::gossip::membership::record::{MemberState, Phase, Provenance};
use crate::model::{Member, MemberEventKind, MemberStatus, NodeInfo};
use crate::util::queue;

impl MemberTable {
    /// Returns the next member event.
    pub(crate) fn poll_change(&mut self) -> Option<MemberChange> {
        queue::pop_and_shrink(&mut self.changes)
    }

    pub(super) fn report(
        &mut self,
        kind: MemberEventKind,
        member: Member,
        cause: MemberChangeCause,
    ) {
        self.changes.push_back(MemberChange {
            kind,
            member,
            cause,
        });
    }

    /// Whether the departure of the member at `addr` is a member event. If the member was last
    /// alive in an earlier run, its address may have a new owner, which handlers that track
    /// addresses would remove instead.
    pub(super) fn reports_departure(&self, state: &MemberState, addr: SocketAddr) -> bool {
        match state.provenance {
            Provenance::Observed => true,
            Provenance::Hearsay => false,
            Provenance::Saved | Provenance::Corroborated => !self
                .iter()
                .any(|record| record.is_live() && record.info.socket_addr() == addr),
        }
    }

    /// Reports that a member, whose state was `old`, is no longer in the list.
    pub(super) fn report_removal(
        &mut self,
        info: Arc<NodeInfo>,
        old: &MemberState,
        cause: MemberChangeCause,
    ) {
        use MemberStatus::{Failed, Leaving, Left};

        let is_forced = cause == MemberChangeCause::Forced;
        let status = match (old.phase, old.status()) {
            // Handlers know a remembered member as alive from the previous run.
            (Phase::Remembered, _) => None,
            (_, None) => return,
            (_, Some(Leaving | Failed)) if is_forced => None,
            (_, status) => status,
        };
        let member = Member::new(info, status.unwrap_or(Left));
        if status.is_none() {
            self.report(MemberEventKind::Leave, member.clone(), cause);
        }
        self.report(MemberEventKind::Reap, member, cause);
    }

    /// Reports the events that lead from one version of a record to the next.
    pub(super) fn report_difference(
        &mut self,
        (old_info, old): (Arc<NodeInfo>, MemberState),
        (info, new): (Arc<NodeInfo>, MemberState),
    ) {
        use MemberChangeCause::{AddressChange, Forced, LeaveCanceled, Observed};
        use MemberEventKind as Kind;
        use MemberStatus::{Alive, Failed, Leaving, Left};

        let is_redescribed = !Arc::ptr_eq(&old_info, &info);
        if is_redescribed || old.status() != new.status() {
            self.version += 1;
        }

        let status_in_events = |state: &MemberState| match state.phase {
            Phase::Remembered => Some(Alive),
            _ => state.status(),
        };
        let is_unchanged = !new.phase.is_live() && status_in_events(&old) == status_in_events(&new);
        if is_unchanged || !self.reports_departure(&new, info.socket_addr()) {
            return;
        }
        let Some(status) = new.status() else {
            let cause = if new.standing.is_pruned() {
                Forced
            } else {
                Observed
            };
            self.report_removal(info, &old, cause);
            return;
        };

        let member = Member::new(info, status);
        match (old.status(), status) {
            // A new address is reported as a failure followed by a join, because handlers add and
            // remove addresses on those events and usually ignore updates.
            (Some(Alive | Leaving), Alive | Leaving) if old_info.socket_addr() != member.addr() => {
                self.report(Kind::Failed, Member::new(old_info, Failed), AddressChange);
                self.report(Kind::Join, member, AddressChange);
            }
            (Some(Alive | Leaving), Alive | Leaving) => {
                if old.status() == Some(Leaving) && status == Alive {
                    self.report(Kind::Update, member.clone(), LeaveCanceled);
                }
                if old_info.meta() != member.info.meta() {
                    self.report(Kind::Update, member, Observed);
                }
            }
            (_, Alive | Leaving) => self.report(Kind::Join, member, Observed),
            (Some(Failed), _) => self.report(Kind::Leave, member, Forced),
            (_, Left) => self.report(Kind::Leave, member, Observed),
            _ => self.report(Kind::Failed, member, Observed),
        }
    }
}
