//! Replicates a few hundred keys per node: `cargo test --example node_state`.
//!
//! Each node owns its keys, and announces their version in a tag. A member that sees a new version
//! fetches the keys with a request. Tags converge after any restart or partition, and a failed
//! fetch is retried, so the copies converge too.

#![cfg(test)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use serfling::{Config, Error, Member, Node};

const VERSION_TAG: &str = "state-version";
const FETCH_REQUEST: &str = "fetch-state";
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// All keys of a node must fit in one response.
const RESPONSE_BYTES_MAX: usize = 60_000;

/// The keys of one node, with their values.
type Entries = BTreeMap<String, String>;

/// This node's keys, and a copy of the keys of every other member.
#[derive(Clone)]
struct Store {
    node: Node,
    /// Keeps the versions of this run apart from those before a restart.
    run_id: u128,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    own: Entries,
    update_count: u64,
    /// For each member, the version that it had announced before the fetch, and its keys.
    copies: BTreeMap<String, (Option<String>, Entries)>,
}

impl Store {
    /// Adds the settings that the store needs.
    fn configure(config: Config) -> Config {
        config.query_response_size_limit(RESPONSE_BYTES_MAX)
    }

    /// Starts the store's tasks, which end when the node stops.
    fn start(node: Node) -> Self {
        let run_id = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let store = Self {
            node,
            run_id: run_id.as_nanos(),
            state: Arc::default(),
        };
        tokio::spawn(store.clone().serve());
        tokio::spawn(store.clone().follow());
        store
    }

    /// Sets some of this node's keys.
    async fn update(&self, entries: Entries) -> Result<(), Error> {
        let version = {
            let mut state = self.state();
            state.own.extend(entries);
            state.update_count += 1;
            format!("{:x}.{}", self.run_id, state.update_count)
        };
        self.node.set_tag(VERSION_TAG, version).await
    }

    /// Returns the latest known keys of a member, which may be this node.
    fn entries(&self, member: &str) -> Option<Entries> {
        let state = self.state();
        if member == self.node.name() {
            return Some(state.own.clone());
        }
        state.copies.get(member).map(|(_, entries)| entries.clone())
    }

    async fn serve(self) -> Result<(), Error> {
        let mut requests = self.node.serve(FETCH_REQUEST).await?;
        while let Some(request) = requests.next().await {
            if let Ok(json) = serde_json::to_vec(&self.state().own)
                && let Err(error) = request.respond(json)
            {
                log::warn!("cannot send the state: {error}");
            }
        }
        Ok(())
    }

    async fn follow(self) {
        let mut watch = self.node.watch_members();
        // Look again after every change to the member list, and periodically to retry.
        while !matches!(
            tokio::time::timeout(RETRY_DELAY, watch.next()).await,
            Ok(None)
        ) {
            let members = self.node.members();
            self.state()
                .copies
                .retain(|name, _| members.get(name).is_some());
            for member in members.alive() {
                if let Err(error) = self.refresh(member).await {
                    log::debug!("cannot fetch the state of {}: {error}", member.name());
                }
            }
        }
    }

    /// Fetches a member's keys, unless the copy is current. The response is at least as new as the
    /// tag.
    async fn refresh(&self, member: &Member) -> Result<(), Box<dyn std::error::Error>> {
        let name = member.name();
        let version = member.tag(VERSION_TAG).map(str::to_owned);
        let is_current = self
            .state()
            .copies
            .get(name)
            .is_some_and(|copy| copy.0 == version);
        if !is_current && name != self.node.name() {
            let response = self.node.request(name, FETCH_REQUEST, "").await?;
            let entries = serde_json::from_slice(response.payload())?;
            self.state().copies.insert(name.into(), (version, entries));
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[tokio::test(start_paused = true)]
async fn copies_converge_after_partition_and_restart() -> Result<(), Box<dyn std::error::Error>> {
    use tokio::time::{Instant, sleep};

    let network = serfling::test::Network::new(3).with_clock(Instant::now, sleep);
    network.set_loss(0.05);
    let start = |name| {
        let started = network.start(Store::configure(Config::new(name).seeds(["a", "b"])));
        started.map(|(node, _)| Store::start(node))
    };
    let entries = |count, value: &str| {
        Entries::from_iter((0..count).map(|index| (format!("key-{index}"), value.to_owned())))
    };
    let assert_converges = async |stores: [&Store; 3]| {
        sleep(Duration::from_secs(90)).await;
        for (owner, reader) in stores
            .iter()
            .flat_map(|owner| stores.map(|reader| (owner, reader)))
        {
            let name = owner.node.name();
            assert_eq!(reader.entries(name), owner.entries(name));
        }
    };
    let scenario = async {
        let a = start("a")?;
        let b = start("b")?;
        let c = start("c")?;
        for store in [&a, &b, &c] {
            store.update(entries(300, store.node.name())).await?;
        }
        assert_converges([&a, &b, &c]).await;

        network.partition(["c"]);
        a.update(entries(400, "majority")).await?;
        c.update(entries(400, "minority")).await?;
        sleep(Duration::from_secs(60)).await;
        assert_eq!(a.entries("c"), Some(entries(300, "c")));
        network.heal();
        assert_converges([&a, &b, &c]).await;

        // No member sees this restart as a failure, and the new run has the same update count as
        // the old one.
        network.crash("b");
        let b = start("b")?;
        b.update(entries(200, "restarted")).await?;
        assert_converges([&a, &b, &c]).await;
        Ok(())
    };
    network.drive(scenario).await
}
