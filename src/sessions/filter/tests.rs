//! Tests that member filters match whole values, never substrings.

use std::net::Ipv4Addr;

use super::*;
use crate::cluster::testing::FakeCluster;
use crate::wire::rpc::{Text, TextMap};

/// Whether `request` selects a member named `web-1` with the tag `role=webserver`.
fn matches_web_member(request: &MembersFilteredRequest<'_>) -> bool {
    let member = Member::alive("web-1", Ipv4Addr::LOCALHOST.into(), 7946)
        .with_tags([("role", "webserver")].into_iter().collect());
    let mut filter = MemberFilter::compile(request).unwrap();
    filter.matches(&FakeCluster::new("n1"), &member).unwrap()
}

fn role_filter_request(pattern: &str) -> MembersFilteredRequest<'_> {
    let tags: TextMap<'_> = [(Text::from("role"), Text::from(pattern))]
        .into_iter()
        .collect();
    MembersFilteredRequest {
        tags,
        ..Default::default()
    }
}

fn name_filter_request(pattern: &str) -> MembersFilteredRequest<'_> {
    MembersFilteredRequest {
        name: Text::from(pattern),
        ..Default::default()
    }
}

#[test]
fn patterns_are_anchored_at_both_ends() {
    assert!(matches_web_member(&MembersFilteredRequest::default()));
    assert!(
        matches_web_member(&name_filter_request("web-."))
            && !matches_web_member(&name_filter_request("web"))
    );
    assert!(
        matches_web_member(&role_filter_request("web.*"))
            && !matches_web_member(&role_filter_request("web"))
    );
    // This differs from Serf, which builds `^web|api$` without a group, so that `^web` alone matches `webserver`.
    assert!(!matches_web_member(&role_filter_request("web|api")));
    assert!(matches_web_member(&role_filter_request("api|webserver")));
}
