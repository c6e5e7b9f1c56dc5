use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::*;
use crate::cluster::testing::Fleet;
use crate::rpc::members::write;
use crate::sessions::{Peer, Service};
use crate::wire::rpc::{MembersFilteredRequest, MembersResponse, Text, push};

/// A cluster of `n1` and `others` other nodes.
pub(crate) fn cluster(others: usize) -> Fleet {
    let mut cluster = Fleet::new("n1");
    for at in 0..others {
        cluster.put(member(at));
    }
    cluster
}

pub(crate) fn member(at: usize) -> Member {
    Member::alive(format!("node-{at:06}"), Ipv4Addr::LOCALHOST.into(), 7946)
}

fn by_name(pattern: &str) -> MembersFilteredRequest<'_> {
    MembersFilteredRequest {
        name: Text::new(pattern),
        ..Default::default()
    }
}

struct Scene(Sessions);

impl Scene {
    fn new() -> Self {
        Self(Sessions::new(Instant::now(), Default::default(), Arc::default()).unwrap())
    }

    /// Connects a new client and starts its list.
    fn begin(&mut self, cluster: &Fleet, asked: &[u8], filter: Option<MemberFilter>) -> SessionId {
        let Self(sessions) = self;
        let (now, peer) = (sessions.now(), Peer::Unix(0));
        let session = sessions.connections.accept(now, peer, Service::Rpc);
        sessions.begin_list(cluster, RequestId { session, seq: 0 }, asked, filter);
        session
    }

    /// Returns the number of event loop iterations that a request took, and the parts of its response.
    fn ask(
        &mut self,
        cluster: &Fleet,
        request: &MembersFilteredRequest<'_>,
    ) -> (usize, Result<Vec<Part>, FilterError>) {
        let mut asked = Vec::new();
        push(&mut asked, request);
        let id = self.begin(cluster, &asked, MemberFilter::compile(request).ok());
        let Self(sessions) = self;
        let (mut turns, mut parts) = (0, Ok(Vec::new()));
        while sessions.lists.asker(id).is_some() {
            turns += 1;
            while let Some(part) = sessions.next_part(cluster, id, write) {
                match part {
                    Ok(part) => parts.as_mut().unwrap().push(part.bytes),
                    Err(error) => parts = Err(error),
                }
            }
        }
        (turns, parts)
    }
}

#[test]
fn cached_list_is_reused_until_a_member_changes() {
    for others in [1000, 5000] {
        let (mut scene, mut cluster) = (Scene::new(), cluster(others));
        let request = by_name(r"node-\d*7|node-00.*");
        let (turns, first) = scene.ask(&cluster, &request);
        let first = first.unwrap();
        let (turns_again, again) = scene.ask(&cluster, &request);
        for (first, again) in first.iter().zip(again.unwrap()) {
            assert!(Arc::ptr_eq(first, &again));
        }
        assert!(5 * turns_again < turns, "{turns_again}, {turns}");

        cluster.put(member(1_000_007));
        let (_, changed) = scene.ask(&cluster, &request);
        assert_eq!(shown(&changed.unwrap()).len(), shown(&first).len() + 1);
    }
}

/// Returns the member names in a response.
fn shown(parts: &[Part]) -> BTreeSet<String> {
    let bytes: Vec<u8> = parts.iter().flat_map(|part| part.to_vec()).collect();
    let MembersResponse { members } = crate::util::msgpack::decode(&bytes).unwrap();
    let names = members.iter().map(|member| member.name.to_string());
    let all: BTreeSet<_> = names.collect();
    assert_eq!(all.len(), members.len(), "duplicate members");
    all
}

#[test]
fn list_cache_is_bounded_for_distinct_filters() {
    let (mut scene, cluster) = (Scene::new(), cluster(3));
    for at in 0..1200 {
        let small = format!(r"\w{{{}}}-{at}", at % 100);
        scene.ask(&cluster, &by_name(&small)).1.unwrap();
    }
    assert!(scene.0.lists.answers.count() <= 256);
}

#[test]
fn cached_lists_expire() {
    let (mut scene, cluster) = (Scene::new(), cluster(3000));
    for pattern in ["node.*", "n1|node-.*", ""] {
        scene.ask(&cluster, &by_name(pattern)).1.unwrap();
    }
    let Scene(sessions) = scene;
    let mut answers = sessions.lists.answers;
    assert!(answers.count() == 3 && answers.kept_bytes() > 100_000);
    answers.handle_timeout(sessions.connections.now + std::time::Duration::from_secs(10));
    assert_eq!((answers.count(), answers.kept_bytes()), (0, 0));
}

#[test]
fn expensive_filter_on_large_cluster_is_rejected() {
    let (mut scene, cluster) = (Scene::new(), cluster(2000));
    let hard = "((a|b|[a-z0-9-]){0,20}){1,20}!";
    let error = scene.ask(&cluster, &by_name(hard)).1;
    let error = error.expect_err("should exceed the budget").to_string();
    assert!(error.starts_with("Failed to filter members: "), "{error}");
    // Typical patterns are far below the limit.
    for pattern in [r"\w+-\d+", ".{1,128}", "node-0.*|.*7", r"(?i)NODE-[\d]{6}"] {
        let answer = scene.ask(&cluster, &by_name(pattern)).1;
        assert!(shown(&answer.unwrap()).len() > 200, "{pattern}");
    }
}

#[test]
fn list_is_a_consistent_snapshot() {
    let (mut scene, mut cluster) = (Scene::new(), cluster(3000));
    let before = shown(&scene.ask(&cluster, &by_name("")).1.unwrap());
    let id = scene.begin(&cluster, b"", None);
    let mut parts = Vec::new();
    for at in 0.. {
        let part = scene.0.next_part(&cluster, id, write);
        let part = part.expect("time slice should not have expired").unwrap();
        parts.push(part.bytes);
        if part.is_last {
            break;
        }
        cluster.put(member(10_000 + at));
        cluster.put(member(at).with_status(crate::model::MemberStatus::Failed));
        // Meanwhile, another client requests the current members.
        assert!(scene.ask(&cluster, &by_name("")).1.is_ok());
    }
    assert!(parts.len() > 3);
    assert_eq!(shown(&parts), before);
}
