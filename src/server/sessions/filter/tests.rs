//! Tests that member filters match whole values, never substrings.

use std::net::Ipv4Addr;

use super::*;
use crate::cluster::serf::Serf;
use crate::cluster::serf::testing::default_node;
use crate::util::go_regex::COMPILED_BYTES_MAX;
use crate::wire::rpc::{Text, TextMap};

/// Whether `request` selects a member named `web-1` with the tag `role=webserver`.
fn matches_web_member(request: &MembersFilteredRequest<'_>) -> bool {
    let member = Member::alive("web-1", (Ipv4Addr::LOCALHOST, 7946))
        .with_tags([("role", "webserver")].into_iter().collect());
    let filter = MemberFilter::compile(request, &default_node("n1"), COMPILED_BYTES_MAX).unwrap();
    filter.matches(&default_node("n1"), &member)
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
fn largest_member_limits_size_of_patterns() {
    let mut cluster = default_node("n1");
    let by_name = name_filter_request(r"\w{1000}");
    let by_role = role_filter_request(r"\w{1000}");
    let accepted = |cluster: &Serf| {
        [&by_name, &by_role]
            .map(|request| MemberFilter::compile(request, cluster, COMPILED_BYTES_MAX).is_ok())
    };
    assert_eq!(accepted(&cluster), [true, true]);
    let member = |name: &str| Member::alive(name, (Ipv4Addr::LOCALHOST, 7946));
    cluster.put(member("a").with_tags([("role", "a".repeat(500))].into()));
    assert_eq!(accepted(&cluster), [true, false]);
    cluster.put(member(&"a".repeat(1400)));
    assert_eq!(accepted(&cluster), [false, false]);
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
    // This differs from Serf, which builds `^web|api$` without a group, so that `^web` alone
    // matches `webserver`.
    assert!(!matches_web_member(&role_filter_request("web|api")));
    assert!(matches_web_member(&role_filter_request("api|webserver")));
}
