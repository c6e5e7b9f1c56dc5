type Users = BTreeSet<String>;

/// Calls `show` with the owner's users after each change, until the node stops.
async fn follow_users(node: Node, mut events: Events, owner: &str, show: impl Fn(&Users)) {
    loop {
        // Meanwhile, the receiver holds the events. They can be older or newer than the response.
        let Some((mut version, mut users)) = fetch_users(&node, owner).await else {
            match tokio::time::timeout(Duration::from_secs(1), node.stopped()).await {
                Ok(_) => return,
                Err(_) => continue,
            }
        };
        show(&users);
        loop {
            let event = match events.next().await {
                Some(Event::User(event)) if event.sender() == Some(owner) => event,
                Some(Event::Lost(_)) => break,
                Some(_) => continue,
                None => return,
            };
            let Some((number, user)) = split_version(event.payload()) else { continue };
            match (event.name(), number.saturating_sub(version)) {
                ("login", 1) => _ = users.insert(user.to_owned()),
                ("logout", 1) => _ = users.remove(user),
                ("login" | "logout", 2..) => break, // A change is missing.
                _ => continue, // Another event, or a change that the response has included.
            }
            version = number;
            show(&users);
        }
    }
}

async fn fetch_users(node: &Node, owner: &str) -> Option<(u64, Users)> {
    let response = node.request(owner, "users", "").await.ok()?;
    let (version, users) = split_version(response.payload())?;
    Some((version, users.split_whitespace().map(str::to_owned).collect()))
}

fn split_version(payload: &[u8]) -> Option<(u64, &str)> {
    let (version, rest) = str::from_utf8(payload).ok()?.split_once(' ')?;
    Some((version.parse().ok()?, rest))
}
