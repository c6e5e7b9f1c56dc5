type Users = BTreeSet<String>;
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Calls `show` with the owner's users after each fetch and each change, until the node stops.
async fn follow_users(node: Node, mut events: Events, owner: &str, show: impl Fn(&Users)) {
    loop {
        // The response will include these changes. A full receiver would overflow again.
        while events.try_next().is_ok() {}
        // Meanwhile, the receiver holds new events. They can be older or newer than the response.
        let (mut version, mut users) = match fetch_users(&node, owner).await {
            Ok(state) => state,
            Err(error) => {
                eprintln!("cannot fetch the users: {error}");
                match timeout(Duration::from_secs(1), node.stopped()).await {
                    Ok(_) => return,
                    Err(_) => continue,
                }
            }
        };
        show(&users);
        // No event says that the owner has restarted, so fetch again after a while.
        let next_fetch = Instant::now() + Duration::from_secs(10);
        while let Ok(event) = timeout_at(next_fetch, events.next()).await {
            let event = match event {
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

async fn fetch_users(node: &Node, owner: &str) -> Result<(u64, Users), Failure> {
    let response = node.request(owner, "users", "").await?;
    let (version, users) = split_version(response.payload()).ok_or("the response has no version")?;
    Ok((version, users.split_whitespace().map(str::to_owned).collect()))
}

fn split_version(payload: &[u8]) -> Option<(u64, &str)> {
    let text = str::from_utf8(payload).ok()?;
    let (version, rest) = text.split_once(' ').unwrap_or((text, ""));
    Some((version.parse().ok()?, rest))
}
