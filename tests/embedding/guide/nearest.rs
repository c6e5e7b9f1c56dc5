fn nearest(node: &Node) -> Option<Member> {
    let members = node.members();
    let replicas = members.alive().filter(|member| member.tag("role") == Some("replica"));
    // An unknown time counts as the longest. The time to the node itself is zero.
    let rtt = |name: &str| node.rtt(name).unwrap_or(Duration::MAX);
    replicas.min_by_key(|member| rtt(member.name())).cloned()
}
