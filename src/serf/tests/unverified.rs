//! Tests of unverified members, which may be spoofed.

use super::*;

fn reaped(scene: &mut Scene) -> usize {
    let members = |output| match output {
        Output::Event(Event::Member(event)) if event.kind == MemberEventKind::Reap => {
            event.members.len()
        }
        _ => 0,
    };
    scene.outputs().into_iter().map(members).sum()
}

#[test]
fn evicted_members_are_reported_and_can_return() {
    let mut scene = Scene::with(|config| config.gossip.unverified.count = 2);
    for last in 2..6 {
        scene.meet(&format!("n{last}"), last);
    }
    assert_eq!(reaped(&mut scene), 2);
    assert_eq!(figure(&scene, "members"), 3);
    let removed = (2..6).find(|last| scene.status(&format!("n{last}")).is_none());
    let removed = removed.expect("two are no members");
    scene.meet(&format!("n{removed}"), removed);
    assert_eq!(figure(&scene, "members"), 3);
    let mut shown = Vec::new();
    let mut show = |name: &'static str, figure: StatValue<'_>| {
        if name.starts_with("unverified") {
            shown.push((name, figure.to_string()));
        }
    };
    scene.serf.visit_counters(&mut show);
    let expected = [("unverified_evicted", "3"), ("unverified_nodes", "2")];
    assert_eq!(
        shown,
        expected.map(|(name, value)| (name, value.to_owned()))
    );
}
