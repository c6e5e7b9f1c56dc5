use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);
const INTERVAL: Duration = Duration::from_millis(200);

/// The pace of a node among so many others, with a simulated clock.
struct Scene {
    cx: Context,
    pace: Pace,
    nodes: usize,
    start: Instant,
    /// Own broadcasts that wait, and others'. These never end.
    own: usize,
    others: Option<Waiting>,
    /// When rounds began, in milliseconds, once for each round.
    rounds: Vec<u128>,
    /// When announcements began, and how many broadcasts they had.
    announcements: Vec<(u128, usize)>,
}

impl Scene {
    fn among(nodes: usize) -> Self {
        let cx = Context::for_tests();
        Self {
            pace: Pace::new(cx.now),
            start: cx.now,
            cx,
            nodes,
            own: 0,
            others: None,
            rounds: Vec::new(),
            announcements: Vec::new(),
        }
    }

    fn waiting(&self) -> Option<Waiting> {
        (self.own > 0).then_some(Waiting::Own).or(self.others)
    }

    fn plan(&mut self) {
        if let Some(waiting) = self.waiting() {
            self.pace.plan(&mut self.cx, waiting, self.nodes);
        }
    }

    fn send(&mut self) {
        self.own += 1;
        self.plan();
    }

    fn hear(&mut self) {
        self.others = Some(Waiting::Forwarded);
        self.pace.handle_news(self.nodes);
        self.plan();
    }

    fn hear_announced(&mut self) {
        self.others = Some(Waiting::Repairs);
        self.plan();
    }

    /// Does something so many times, and waits after each.
    fn repeat(mut self, count: u32, apart: Duration, act: fn(&mut Self)) -> Self {
        for _ in 0..count {
            act(&mut self);
            self.wait(apart);
        }
        self
    }

    fn wait(&mut self, time: Duration) {
        let end = self.cx.now + time;
        while let Some(next) = self.pace.poll_timeout().filter(|next| *next <= end) {
            self.cx.now = next;
            let millis = (next - self.start).as_millis();
            let waiting = self.waiting().unwrap();
            match self.pace.begin_round(&self.cx, waiting, self.nodes) {
                Some(Round::Usual(count)) => self.rounds.extend((0..count).map(|_| millis)),
                Some(Round::Announcement) => {
                    let own = std::mem::take(&mut self.own);
                    self.announcements.push((millis, own));
                    self.pace.note_announced(next, self.nodes, self.nodes);
                }
                None => {}
            }
            self.plan();
        }
        self.cx.now = end;
    }

    /// The milliseconds between rounds.
    fn apart(&self) -> Vec<u128> {
        let pairs = self.rounds.windows(2);
        pairs.map(|pair| pair[1] - pair[0]).collect()
    }
}

#[test]
fn rounds_follow_each_other_quickly_after_a_pause_and_then_once_per_interval() {
    let scene = Scene::among(19).repeat(1, 100 * INTERVAL, Scene::hear);
    assert_eq!(scene.rounds[..6], [1, 1, 1, 1, 51, 111]);
    assert!(scene.apart().iter().all(|apart| *apart <= 200));
    let ahead = scene.rounds.len() - 100;
    assert!((12..=16).contains(&ahead), "{ahead}");
}

#[test]
fn more_nodes_forward_more_together_until_nothing_is_announced_to_all() {
    let delays = [1, 10, 100, 1024, 1025].map(together);
    assert_eq!(
        delays.map(|delay| delay.as_micros()),
        [1000, 1000, 10_000, 102_400, 1000]
    );
}

#[test]
fn after_all_were_told_only_an_own_broadcast_does_not_wait_for_a_whole_interval() {
    let mut scene = Scene::among(19);
    scene.pace.note_complete(&scene.cx);
    scene.hear();
    assert_eq!(scene.pace.poll_timeout(), Some(scene.start + INTERVAL));
    scene.send();
    assert_eq!(scene.pace.poll_timeout(), Some(scene.start));
}

#[test]
fn own_broadcasts_are_announced_at_a_bounded_rate() {
    for (nodes, ahead) in [(19, 390), (1000, 10_200)] {
        let scene = Scene::among(nodes).repeat(30_000, MILLISECOND, Scene::send);
        let packets = scene.announcements.len() * nodes;
        let allowed = 30_000 + ahead;
        assert!(packets.abs_diff(allowed) <= nodes, "{packets}");
        // No broadcast waits for more than one announcement's allowance.
        let mut shares = scene.announcements.iter().map(|(_, own)| *own);
        assert!(shares.all(|own| own <= nodes));
    }
}

#[test]
fn an_own_broadcast_waits_for_its_announcement_although_a_round_is_due() {
    let mut scene = Scene::among(1000);
    scene.hear();
    scene.wait(90 * MILLISECOND);
    scene.pace.note_announced(scene.cx.now, 1000, 1000);
    scene.send();
    scene.wait(50 * MILLISECOND);
    assert_eq!(scene.announcements, [(140, 1)]);
    assert_eq!(scene.rounds, []);
}

#[test]
fn the_events_of_a_burst_share_announcements_or_each_is_as_quick_as_a_single_one() {
    let announced = |micros| {
        let apart = Duration::from_micros(micros);
        let mut scene = Scene::among(1000).repeat(10, apart, Scene::send);
        scene.wait(INTERVAL);
        scene.announcements
    };
    assert_eq!(announced(200), [(4, 10)]);
    assert_eq!(announced(3000), [(4, 2), (54, 8)]);
    let each: Vec<_> = (0..10).map(|event| (100 * event + 4, 1)).collect();
    assert_eq!(announced(100_000), each);
}

#[test]
fn an_announcement_to_few_after_a_burst_does_not_hold_up_the_next_one() {
    let mut scene = Scene::among(1000).repeat(10, 60 * MILLISECOND, Scene::send);
    scene.pace.note_announced(scene.cx.now, 40, 1000);
    scene.send();
    assert_eq!(scene.pace.poll_timeout(), Some(scene.cx.now + GATHERING));
}

#[test]
fn repairs_do_not_wait_for_a_round_that_was_planned_for_news_of_joins() {
    let mut scene = Scene::among(1000);
    scene.pace.plan(&mut scene.cx, Waiting::Sparing, 1000);
    let scene = scene.repeat(1, 1100 * MILLISECOND, Scene::hear_announced);
    assert_eq!(scene.rounds.len(), 1);
}

#[test]
fn repairs_are_slow_and_hold_up_no_other_news() {
    let mut scene = Scene::among(1000).repeat(35, 100 * MILLISECOND, Scene::hear_announced);
    assert!((100..1100).contains(&scene.rounds[0]), "{:?}", scene.rounds);
    assert_eq!(scene.apart()[..2], [1000, 1000]);
    scene.rounds.clear();
    scene.hear();
    scene.wait(100 * MILLISECOND);
    assert!(scene.rounds.len() >= 4, "{:?}", scene.rounds);
}

#[test]
fn where_no_announcement_reaches_all_each_event_of_a_burst_is_forwarded_at_once() {
    let scene = Scene::among(10_000).repeat(10, 100 * MILLISECOND, Scene::hear);
    for event in 0..10 {
        let at_once = scene.rounds.iter().filter(|at| **at == 100 * event + 1);
        assert_eq!(at_once.count(), 4, "{event}: {:?}", scene.rounds);
    }
}

#[test]
fn hurried_rounds_are_as_frequent_as_memberlist_s_on_average() {
    for millis in [1, 70, 190, 450] {
        let count = 100_000 / millis;
        let scene = Scene::among(10_000).repeat(count, millis * MILLISECOND, Scene::hear);
        let ahead = scene.rounds.len() - 500;
        assert!(ahead <= 42, "{millis}: {ahead}");
    }
}
