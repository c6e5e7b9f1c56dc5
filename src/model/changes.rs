//! Diffing of member lists.

use std::collections::BTreeMap;

use super::event::MemberEventKind;
use super::member::{Member, MemberStatus, NodeName};

/// Remembers a member list and reports what has changed in the next list.
///
/// This is for applications that poll the member list periodically or have missed events. Applications that consume every event
/// do not need it. The members can come from a cluster, a `Handle` or a client.
///
/// ```
/// use serfling::model::{LastLook, Member, MemberEventKind};
///
/// let web = Member::alive("web", [10, 0, 0, 1].into(), 7946);
/// let mut last = LastLook::default();
/// assert_eq!(last.compare(vec![web.clone()]), [(MemberEventKind::Join, web.clone())]);
/// assert_eq!(last.compare(vec![web.clone()]), []);
/// assert_eq!(last.compare(vec![]), [(MemberEventKind::Reap, web)]);
/// ```
#[derive(Debug, Clone, Default)]
pub struct LastLook(BTreeMap<NodeName, Member>);

impl LastLook {
    /// Compares `members` with the previous list and stores them for the next call. Returns an event for each member that has
    /// changed. On the first call, every member counts as changed.
    pub fn compare(&mut self, members: Vec<Member>) -> Vec<(MemberEventKind, Member)> {
        let mut before = std::mem::take(&mut self.0);
        let mut changes = Vec::new();
        for member in members {
            let known = before.remove(&member.name);
            if known.as_ref() != Some(&member) {
                let status = known.map(|known| known.status);
                changes.push((
                    MemberEventKind::of_transition(status, member.status),
                    member.clone(),
                ));
            }
            self.0.insert(member.name.clone(), member);
        }
        let gone = before.into_values();
        changes.extend(gone.map(|member| (MemberEventKind::Reap, member)));
        changes
    }
}

impl MemberEventKind {
    /// Classifies a member's change from the status `before` (`None` for a new member) to the status `after`.
    pub(crate) fn of_transition(before: Option<MemberStatus>, after: MemberStatus) -> Self {
        // A leaving member is still part of the cluster, so it does not join again if it aborts the leave.
        let was_present = matches!(before, Some(MemberStatus::Alive | MemberStatus::Leaving));
        match after {
            _ if before == Some(after) => Self::Update,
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
    fn compare_reports_each_change_once_with_its_kind() {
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
        let mut last = LastLook::default();
        for (now, kind) in [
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
            let changes = last.compare(now.cloned().into_iter().collect());
            let kinds: Vec<_> = changes.iter().map(|(kind, _)| *kind).collect();
            assert_eq!(kinds, Vec::from_iter(kind), "{now:?}");
        }
    }
}
