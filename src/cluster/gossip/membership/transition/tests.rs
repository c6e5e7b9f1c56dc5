//! Tests of the transition function over every phase, standing, contact and input.

use std::fmt::Write as _;

use super::*;

const INCARNATION: u32 = 5000;
const LTIME: u64 = 50;
const SECOND: Duration = Duration::from_secs(1);
const TIMEOUTS: Timeouts = Timeouts {
    gossip: Duration::from_secs(30),
    reap: Duration::from_secs(3600),
    rejoin: RejoinStage::Upheld,
};
const PHASES: [Phase; 7] = [
    Phase::Remembered,
    Phase::Alive,
    Phase::Suspect,
    Phase::Departed(Departure::Failed),
    Phase::Departed(Departure::Left),
    Phase::Archived(Departure::Failed),
    Phase::Archived(Departure::Left),
];
const INTENTS: [Intent; 6] = [
    Intent::Join,
    Intent::JoinOrRefute,
    Intent::Leave,
    Intent::Prune,
    Intent::Listed,
    Intent::ListedAsLeft,
];
const DOWN_STATUSES: [DownStatus; 3] = [DownStatus::Failed, DownStatus::Left, DownStatus::Pruned];

fn listed_as_down(status: DownStatus, ltime: u64) -> Input {
    let age = SECOND;
    Input::ListedAsDown(DownState { status, ltime, age })
}

fn state(since: Instant, phase: Phase, standing: Standing) -> MemberState {
    MemberState {
        standing,
        ltime: LTIME,
        contact: Contact::Confirmed,
        ..MemberState::new(since, phase, INCARNATION)
    }
}

fn alive(incarnation: u32, has_moved: bool) -> Input {
    let trust = UpdateTrust::ThirdParty;
    Input::Alive {
        incarnation,
        has_moved,
        trust,
    }
}

/// Whether a record can have this combination of phase and standing.
fn is_consistent(state: &MemberState) -> bool {
    match state.standing {
        Standing::Joined => true,
        Standing::Leaving | Standing::Pruned => state.phase != Phase::Remembered,
        Standing::Rejoining => state.status() == Some(MemberStatus::Left),
        Standing::PrunedRunning(_) => state.phase.is_live(),
        Standing::Reaped => matches!(state.phase, Phase::Departed(_)),
    }
}

fn all_states(since: Instant) -> Vec<MemberState> {
    use Standing::{Joined, Leaving, Pruned, PrunedRunning, Reaped, Rejoining};
    let mut states = Vec::new();
    for phase in PHASES {
        for standing in [
            Joined,
            Leaving,
            Rejoining,
            Pruned,
            PrunedRunning(LTIME),
            Reaped,
        ] {
            for contact in [Contact::Never, Contact::Lapsed, Contact::Confirmed] {
                states.push(MemberState {
                    contact,
                    ..state(since, phase, standing)
                });
            }
        }
    }
    states.retain(is_consistent);
    for state in states.clone() {
        let provenances = [
            Provenance::Saved,
            Provenance::Corroborated,
            Provenance::Hearsay,
        ];
        if !state.phase.is_gossiped() {
            states.extend(provenances.map(|provenance| MemberState {
                provenance,
                ..state
            }));
        }
    }
    states
}

/// Every kind of input, with incarnations and Lamport times below, at and above the known ones.
fn all_inputs() -> Vec<Input> {
    use RejoinStage::{Searching, Superseded, Unanswered, Upheld};
    use UpdateTrust::{Authoritative, Sender, ThirdParty, Validated};
    let mut inputs = vec![Input::Ack];
    for reap in [SECOND, TIMEOUTS.reap] {
        inputs.extend([Searching, Unanswered, Upheld, Superseded].map(|rejoin| {
            Input::Tick(Timeouts {
                reap,
                rejoin,
                ..TIMEOUTS
            })
        }));
    }
    for incarnation in [0, INCARNATION - 1, INCARNATION, INCARNATION + 1, u32::MAX] {
        inputs.push(Input::Suspect(incarnation));
        inputs.extend(
            [Departure::Failed, Departure::Left]
                .map(|departure| Input::Down(departure, incarnation)),
        );
        for trust in [ThirdParty, Sender, Validated, Authoritative] {
            inputs.extend([false, true].map(|has_moved| Input::Alive {
                incarnation,
                has_moved,
                trust,
            }));
        }
    }
    for ltime in LTIME - 1..=LTIME + 1 {
        inputs.extend(INTENTS.map(|intent| Input::Intent(intent, ltime)));
        inputs.extend(DOWN_STATUSES.map(|status| listed_as_down(status, ltime)));
    }
    inputs
}

/// Calls `check` with every state, every input at several ages of the state, the time, and the
/// transition.
fn for_every_transition(check: impl Fn(MemberState, Input, Instant, Transition)) {
    let since = Instant::now();
    for state in all_states(since) {
        for input in all_inputs() {
            for now in [0, 10, 100, 10_000].map(|age_secs| since + age_secs * SECOND) {
                check(state, input, now, step(state, input, now));
            }
        }
    }
}

/// The state after a series of inputs.
fn run(mut state: MemberState, inputs: &[Input], now: Instant) -> MemberState {
    for input in inputs {
        if let Transition::To(next) = step(state, *input, now) {
            state = next;
        }
    }
    state
}

#[test]
fn transitions_keep_state_consistent() {
    for_every_transition(|old, input, _, transition| {
        let Transition::To(new) = transition else {
            return;
        };
        let case = format!("{old:?} {input:?} {new:?}");
        assert!(is_consistent(&new) && new.ltime >= old.ltime, "{case}");
        // Only an alive update revives a member, and only an ack verifies one.
        let is_revived = new.phase.is_live() && !old.phase.is_live();
        assert!(
            !is_revived || matches!(input, Input::Alive { .. }),
            "{case}"
        );
        assert!(new.contact <= old.contact || input == Input::Ack, "{case}");
        // A member fails only once: it does not become failed after it has left or was removed,
        // unless it has rejoined without a member event.
        let has_failed = new.status() == Some(MemberStatus::Failed) && old.status() != new.status();
        assert!(
            !has_failed
                || old.status() == Some(MemberStatus::Alive)
                || old.phase == Phase::Remembered
                || new.provenance == Provenance::Hearsay,
            "{case}"
        );
    });
}

/// A change is rebroadcast, so an input that changed a member twice would circulate forever.
#[test]
fn repeated_input_changes_nothing() {
    for_every_transition(|old, mut input, now, transition| {
        let Transition::To(new) = transition else {
            return;
        };
        if let Input::Alive { has_moved, .. } = &mut input {
            *has_moved = false;
        }
        for now in [now, now + 2 * PRUNE_REFUTATION_WINDOW] {
            let is_changed_again = matches!(step(new, input, now), Transition::To(_));
            assert!(
                !is_changed_again || matches!(input, Input::Tick(_)),
                "{old:?} {input:?} {new:?}"
            );
        }
    });
}

#[test]
fn only_time_removes_record_and_never_of_live_member() {
    for_every_transition(|old, input, _, transition| {
        let may_be_removed = !old.phase.is_live() && matches!(input, Input::Tick(_));
        assert!(
            transition != Transition::Remove || may_be_removed,
            "{old:?} {input:?}"
        );
    });
}

#[test]
fn every_member_that_is_down_is_eventually_removed() {
    let since = Instant::now();
    let tick = Input::Tick(TIMEOUTS);
    for state in all_states(since)
        .into_iter()
        .filter(|state| !state.phase.is_live())
    {
        if step(state, tick, since + SECOND) == Transition::Remove {
            continue;
        }
        let state = run(state, &[tick], since + SECOND);
        assert_eq!(
            step(state, tick, since + 2 * TIMEOUTS.reap),
            Transition::Remove,
            "{state:?}"
        );
    }
}

#[test]
fn concurrent_intents_give_same_status_in_any_order() {
    let now = Instant::now();
    let intents = [
        Intent::Join,
        Intent::JoinOrRefute,
        Intent::Leave,
        Intent::Prune,
    ];
    let inputs = intents.map(|intent| Input::Intent(intent, LTIME + 1));
    for state in PHASES
        .map(|phase| state(now, phase, Standing::Joined))
        .into_iter()
        .filter(|state| state.phase.is_live())
    {
        for (first, second) in inputs
            .into_iter()
            .flat_map(|first| inputs.map(|second| (first, second)))
        {
            let [forward, backward] =
                [[first, second], [second, first]].map(|inputs| run(state, &inputs, now).status());
            assert_eq!(forward, backward, "{first:?} {second:?}");
        }
    }
}

#[test]
fn listed_departures_give_same_status_in_any_order() {
    let now = Instant::now();
    let inputs =
        [LTIME, LTIME + 1].map(|ltime| DOWN_STATUSES.map(|status| listed_as_down(status, ltime)));
    let inputs = inputs.as_flattened();
    for state in all_states(now) {
        for (first, second) in inputs
            .iter()
            .flat_map(|first| inputs.iter().map(move |second| (*first, *second)))
        {
            let [forward, backward] = [[first, second], [second, first]]
                .map(|inputs| run(state, &inputs, now).down_status());
            assert_eq!(forward, backward, "{state:?} {first:?} {second:?}");
        }
    }
}

#[test]
fn failed_member_without_confirmed_contact_has_to_ack_before_it_recovers() {
    let now = Instant::now();
    let mut member = state(now, Phase::Alive, Standing::Joined);
    let fail_and_recover = |member: MemberState| {
        let failed = run(
            member,
            &[Input::Down(Departure::Failed, member.incarnation)],
            now,
        );
        step(failed, alive(member.incarnation + 1, false), now)
    };
    let Transition::To(recovered) = fail_and_recover(member) else {
        panic!("the first recovery is believed");
    };
    assert_eq!(fail_and_recover(recovered), Transition::AwaitAck);
    member = run(recovered, &[Input::Ack], now);
    assert!(matches!(fail_and_recover(member), Transition::To(_)));
}

#[test]
fn member_that_is_reaped_early_still_rejects_stale_alive_update() {
    let since = Instant::now();
    let tick = Input::Tick(Timeouts {
        reap: SECOND,
        ..TIMEOUTS
    });
    let failed = state(since, Phase::Departed(Departure::Failed), Standing::Joined);
    let reaped = run(
        failed,
        &[tick, alive(INCARNATION, false)],
        since + 2 * SECOND,
    );
    assert_eq!(reaped.status(), None);
    assert_eq!(
        step(reaped, tick, since + 2 * TIMEOUTS.gossip),
        Transition::Remove
    );
}

fn phase_name(state: &MemberState) -> &'static str {
    match state.phase {
        Phase::Remembered => "remembered",
        Phase::Alive => "alive",
        Phase::Suspect => "suspect",
        Phase::Departed(Departure::Failed) => "failed",
        Phase::Departed(Departure::Left) => "left",
        Phase::Archived(Departure::Failed) => "failed, archived",
        Phase::Archived(Departure::Left) => "left, archived",
    }
}

fn standing_name(state: &MemberState) -> &'static str {
    match state.standing {
        Standing::Joined => "joined",
        Standing::Leaving => "leaving",
        Standing::Rejoining => "rejoining",
        Standing::Pruned => "pruned",
        Standing::PrunedRunning(_) => "pruned while running",
        Standing::Reaped => "reaped",
    }
}

/// Renders the cells of a table row. `inputs` has the age of the state in seconds with each input,
/// and `describe` names the part of the state that the table is about.
fn render_cells(
    state: MemberState,
    inputs: &[(u32, Input)],
    describe: fn(&MemberState) -> &'static str,
) -> String {
    let cells = inputs.iter().map(|(age_secs, input)| {
        match step(state, *input, state.since + *age_secs * SECOND) {
            Transition::To(next) if describe(&next) != describe(&state) => describe(&next),
            Transition::To(_) | Transition::Ignore => "",
            Transition::Remove => "*remove*",
            Transition::ConfirmSuspicion => "*confirm*",
            Transition::AwaitAck | Transition::AddressConflict | Transition::Implausible => {
                "*validate*"
            }
        }
    });
    cells.fold(String::new(), |row, cell| format!("{row} {cell} |"))
}

#[test]
fn documented_tables_match_transition_function() {
    use Standing::{Joined, Leaving, Pruned, PrunedRunning, Rejoining};
    let since = Instant::now();
    let dead = Input::Down(Departure::Failed, INCARNATION);
    let tick = Input::Tick(TIMEOUTS);
    let intent = |intent| (0, Input::Intent(intent, LTIME + 1));

    let mut phase_rows = String::new();
    let inputs = [
        (0, alive(INCARNATION + 1, false)),
        (0, alive(INCARNATION + 1, true)),
        (0, Input::Suspect(INCARNATION)),
        (0, dead),
        (0, Input::Down(Departure::Left, INCARNATION)),
        intent(Intent::Leave),
        (100, tick),
        (10_000, tick),
    ];
    for state in PHASES.map(|phase| state(since, phase, Joined)) {
        let cells = render_cells(state, &inputs, phase_name);
        writeln!(phase_rows, "| **{}** |{cells}", phase_name(&state)).unwrap();
    }

    let mut standing_rows = String::new();
    let mut inputs = Vec::from(INTENTS.map(intent));
    inputs.extend([
        (0, alive(INCARNATION + 1, false)),
        (0, dead),
        (0, Input::Ack),
        (100, Input::Ack),
    ]);
    let live_states = [Joined, Leaving, PrunedRunning(LTIME), Pruned]
        .map(|standing| state(since, Phase::Alive, standing));
    let failed_states = [Joined, Leaving, Rejoining, Pruned]
        .map(|standing| state(since, Phase::Departed(Departure::Failed), standing));
    for state in live_states.into_iter().chain(failed_states) {
        let phase = phase_name(&state);
        let standing = standing_name(&state);
        let status = state
            .status()
            .map_or_else(|| "not listed".to_owned(), |status| format!("`{status}`"));
        let cells = render_cells(state, &inputs, standing_name);
        writeln!(
            standing_rows,
            "| **{standing}** ({phase}) | {status} |{cells}"
        )
        .unwrap();
    }

    let page = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/docs/contributing/mechanisms.md"
    ))
    .unwrap();
    assert!(
        page.contains(&phase_rows) && page.contains(&standing_rows),
        "docs/contributing/mechanisms.md should have these rows:\n{phase_rows}\n{standing_rows}"
    );
}
