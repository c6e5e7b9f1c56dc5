use std::net::Ipv4Addr;

use super::*;
use crate::cluster::testing::Fleet;
use crate::wire::rpc::{Pairs, Text};

fn matches(request: &MembersFilteredRequest<'_>) -> bool {
    let member = Member::alive("web-1", Ipv4Addr::LOCALHOST.into(), 7946)
        .with_tags([("role", "webserver")].into_iter().collect());
    let mut filter = MemberFilter::compile(request).unwrap();
    filter.matches(&Fleet::new("n1"), &member).unwrap()
}

fn by_role(pattern: &str) -> MembersFilteredRequest<'_> {
    let tags: Pairs<'_> = [(Text::new("role"), Text::new(pattern))]
        .into_iter()
        .collect();
    MembersFilteredRequest {
        tags,
        ..Default::default()
    }
}

fn by_name(pattern: &str) -> MembersFilteredRequest<'_> {
    MembersFilteredRequest {
        name: Text::new(pattern),
        ..Default::default()
    }
}

#[test]
fn anchored_regex_matches_whole_texts_only() {
    assert!(matches(&MembersFilteredRequest::default()));
    assert!(matches(&by_name("web-.")) && !matches(&by_name("web")));
    assert!(matches(&by_role("web.*")) && !matches(&by_role("web")));
    // Serf anchors only the first and last alternative, and would match this.
    assert!(!matches(&by_role("web|api")));
    assert!(matches(&by_role("api|webserver")));
}
