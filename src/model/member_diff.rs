//! Derives member events by comparing successive copies of a member list.

use std::collections::BTreeMap;

use super::event::MemberEventKind;
use super::member::{Member, MemberStatus, NodeName};

/// Remembers a member list and reports what has changed in the next list.
///
/// This is for applications that poll the member list periodically or have missed events. Applications that consume
/// every event do not need it. The members can come from a cluster, a `Handle` or a client.
///
/// ```
/// use serfling::model::{MemberDiffer, Member, MemberEventKind};
///
/// let web = Member::alive("web", [10, 0, 0, 1].into(), 7946);
/// let mut differ = MemberDiffer::default();
/// assert_eq!(differ.compare(vec![web.clone()]), [(MemberEventKind::Join, web.clone())]);
/// assert_eq!(differ.compare(vec![web.clone()]), []);
/// assert_eq!(differ.compare(vec![]), [(MemberEventKind::Reap, web)]);
/// ```
#[derive(Debug, Clone, Default)]
pub struct MemberDiffer(BTreeMap<NodeName, Member>);

impl MemberDiffer {
    /// Compares `members` with the previous list and stores them for the next call. Returns an event for each member
    /// that has changed, which is `Reap` if the member is no longer listed. On the first call, every member counts as
    /// changed.
    pub fn compare(&mut self, members: Vec<Member>) -> Vec<(MemberEventKind, Member)> {
        let mut old_members = std::mem::take(&mut self.0);
        let mut changes = Vec::new();
        for member in members {
            let old_member = old_members.remove(&*member.name);
            if old_member.as_ref() != Some(&member) {
                let old_status = old_member.map(|old_member| old_member.status);
                changes.push((
                    MemberEventKind::from_transition(old_status, member.status),
                    member.clone(),
                ));
            }
            self.0.insert(member.name.clone(), member);
        }
        // Members that are still in `old_members` are missing from the new list.
        let removed = old_members.into_iter();
        changes.extend(removed.map(|(_, member)| (MemberEventKind::Reap, member)));
        changes
    }
}

impl MemberEventKind {
    /// Classifies a member's change of status. `old_status` is `None` for a new member.
    pub(crate) fn from_transition(
        old_status: Option<MemberStatus>,
        new_status: MemberStatus,
    ) -> Self {
        // A leaving member is still part of the cluster, so it does not join again if it aborts the leave.
        let was_present = matches!(
            old_status,
            Some(MemberStatus::Alive | MemberStatus::Leaving)
        );
        match new_status {
            _ if old_status == Some(new_status) => Self::Update,
            MemberStatus::Failed => Self::Failed,
            MemberStatus::Left => Self::Leave,
            _ if was_present => Self::Update,
            MemberStatus::None | MemberStatus::Alive | MemberStatus::Leaving => Self::Join,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compare_reports_and_classifies_each_change_once() {
        use MemberEventKind::{Failed, Join, Leave, Reap, Update};
        let member = |status| Member::alive("a", [10, 0, 0, 1].into(), 1).with_status(status);
        let [alive, leaving, left, failed] = [
            MemberStatus::Alive,
            MemberStatus::Leaving,
            MemberStatus::Left,
            MemberStatus::Failed,
        ]
        .map(member);
        let tagged = alive.clone().with_tags([("role", "web")].into());
        let mut differ = MemberDiffer::default();
        for (listed_member, expected_kind) in [
            (Some(&alive), Some(Join)),
            (Some(&alive), None),
            (Some(&tagged), Some(Update)),
            (Some(&failed), Some(Failed)),
            (Some(&alive), Some(Join)),
            (Some(&leaving), Some(Update)),
            (Some(&alive), Some(Update)),
            (Some(&left), Some(Leave)),
            (None, Some(Reap)),
            (None, None),
            (Some(&failed), Some(Failed)),
        ] {
            let changes = differ.compare(listed_member.cloned().into_iter().collect());
            let kinds: Vec<_> = changes.iter().map(|(kind, _)| *kind).collect();
            assert_eq!(kinds, Vec::from_iter(expected_kind), "{listed_member:?}");
        }
    }
}
