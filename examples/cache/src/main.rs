//! An HTTP cache whose replicas invalidate each other's entries, with tokio and axum.
//!
//! ```text
//! cargo run -- one 127.0.0.1:7001 127.0.0.1:8001
//! cargo run -- two 127.0.0.1:7002 127.0.0.1:8002 127.0.0.1:7001
//! curl -X PUT -d blue 127.0.0.1:8001/keys/color    # Removes the key from the other replicas.
//! curl 127.0.0.1:8002/sizes                        # Asks every replica for its number of keys.
//! ```
//!
//! Entries expire after 30 seconds. That limits how long a value stays stale if its invalidation is
//! never sent, as when a replica accepts a write during a partition, and then restarts.

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use serfling::{Config, Event, Events, Node};
use tokio::signal;

type HttpResult<T> = Result<T, (StatusCode, String)>;

const TIME_TO_LIVE: Duration = Duration::from_secs(30);

struct Entry {
    value: String,
    expires_at: Instant,
}

impl Entry {
    fn is_fresh(&self) -> bool {
        Instant::now() < self.expires_at
    }
}

#[derive(Clone)]
struct Cache {
    node: Node,
    entries: Arc<Mutex<HashMap<Vec<u8>, Entry>>>,
}

impl Cache {
    fn new(node: Node, mut events: Events) -> Self {
        let entries = Arc::new(Mutex::new(HashMap::<_, Entry>::new()));
        let replica = Arc::clone(&entries);
        tokio::spawn(async move {
            while let Some(event) = events.next().await {
                let mut entries = replica.lock().unwrap();
                match event {
                    Event::User(event) if event.name() == "invalidate" && !event.is_local() => {
                        entries.remove(event.payload());
                    }
                    Event::Query(query) if query.name() == "size" => {
                        entries.retain(|_, entry| entry.is_fresh());
                        _ = query.respond(entries.len().to_string());
                    }
                    Event::Lost(_) => entries.clear(),
                    _ => {}
                }
            }
        });
        Self { node, entries }
    }
}

async fn read(State(cache): State<Cache>, Path(key): Path<String>) -> Result<String, StatusCode> {
    match cache.entries.lock().unwrap().get(key.as_bytes()) {
        Some(entry) if entry.is_fresh() => Ok(entry.value.clone()),
        _ => Err(StatusCode::NOT_FOUND),
    }
}

async fn write(
    State(cache): State<Cache>,
    Path(key): Path<String>,
    value: String,
) -> HttpResult<()> {
    let expires_at = Instant::now() + TIME_TO_LIVE;
    let entry = Entry { value, expires_at };
    // Insert first. Otherwise, two replicas that write concurrently could each handle the other's
    // invalidation before their own insert, and keep different values.
    let key = key.into_bytes();
    cache.entries.lock().unwrap().insert(key.clone(), entry);
    if let Err(error) = cache.node.broadcast("invalidate", &key).await {
        cache.entries.lock().unwrap().remove(&key);
        return Err(unavailable(error));
    }
    Ok(())
}

async fn sizes(State(cache): State<Cache>) -> HttpResult<String> {
    let mut responses = cache
        .node
        .query("size")
        .tag("role", "cache")
        .await
        .map_err(unavailable)?;
    let mut lines = String::new();
    while let Some(response) = responses.next().await {
        lines += &format!(
            "{} {}\n",
            response.sender(),
            String::from_utf8_lossy(response.payload())
        );
    }
    Ok(lines)
}

fn unavailable(error: serfling::Error) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, gossip_addr, http_addr, seeds @ ..] = &*args else {
        return Err("usage: cache NAME GOSSIP-ADDRESS HTTP-ADDRESS [SEED]...".into());
    };
    let (node, events) = Node::start(config(name).bind(gossip_addr.parse()?).seeds(seeds))?;
    serve(node, events, http_addr).await
}

fn config(name: &str) -> Config {
    // With a label or an encryption key, replicas rejoin a seed that returns under another name.
    Config::new(name).label("cache").tag("role", "cache")
}

/// Returns a future that completes on Ctrl-C, or when a supervisor stops the service.
fn shutdown_signal() -> std::io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let mut terminate = signal::unix::signal(signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = signal::windows::ctrl_shutdown()?;
    Ok(async move {
        tokio::select! {
            _ = signal::ctrl_c() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Serves HTTP until Ctrl-C or SIGTERM, and then leaves. Also returns if the node stops.
async fn serve(node: Node, events: Events, http_addr: &str) -> Result<(), Box<dyn Error>> {
    let app = Router::new()
        .route("/keys/{key}", get(read).put(write))
        .route("/sizes", get(sizes))
        .with_state(Cache::new(node.clone(), events));
    node.joined().await?;
    let shutdown = shutdown_signal()?;
    let listener = tokio::net::TcpListener::bind(http_addr).await?;
    let server = axum::serve(listener, app).with_graceful_shutdown(shutdown);
    tokio::select! {
        result = server => result?,
        // A node that has stopped, as after a name conflict, gets no more invalidations.
        result = node.stopped() => return Ok(result?),
    }
    Ok(node.leave().await?)
}

#[tokio::test]
async fn write_during_partition_invalidates_other_replica_afterward() -> Result<(), Box<dyn Error>>
{
    let network = serfling::test::Network::new(1);
    let [one, two] = ["one", "two"].map(|name| {
        let (node, events) = network.start(config(name).seeds(["one"])).unwrap();
        Cache::new(node, events)
    });
    let key = || Path("color".to_owned());
    let scenario = async {
        two.node.joined().await?;
        write(State(two.clone()), key(), "red".into())
            .await
            .unwrap();
        assert_eq!(sizes(State(two.clone())).await.unwrap(), "two 1\none 0\n");

        network.partition(["two"]);
        write(State(one.clone()), key(), "blue".into())
            .await
            .unwrap();
        network.sleep(Duration::from_secs(60)).await;
        assert_eq!(read(State(two.clone()), key()).await, Ok("red".into()));

        network.heal();
        network
            .until(|| two.entries.lock().unwrap().is_empty())
            .await;
        Ok(())
    };
    network.drive(scenario).await
}

#[test]
fn write_inserts_before_it_invalidates() {
    let network = serfling::test::Network::new(1);
    let (node, _events) = network.start(Config::new("one")).unwrap();
    let entries = Arc::default();
    let cache = Cache { node, entries };
    let call = write(State(cache.clone()), Path("color".into()), "red".into());
    // The network is not running, so the invalidation has not left yet.
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(std::pin::pin!(call).poll(&mut context).is_pending());
    assert_eq!(cache.entries.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn entry_expires_without_an_invalidation() -> Result<(), Box<dyn Error>> {
    let network = serfling::test::Network::new(1);
    let (node, events) = network.start(config("one"))?;
    let cache = Cache::new(node, events);
    let key = || Path("color".to_owned());
    let call = write(State(cache.clone()), key(), "red".into());
    network.drive(call).await.unwrap();
    assert_eq!(read(State(cache.clone()), key()).await, Ok("red".into()));

    // The entries follow the real clock, not the network's.
    for entry in cache.entries.lock().unwrap().values_mut() {
        entry.expires_at -= TIME_TO_LIVE;
    }
    assert_eq!(read(State(cache), key()).await, Err(StatusCode::NOT_FOUND));
    Ok(())
}

#[test]
fn replicas_rejoin_seed_that_returns_under_another_name() -> Result<(), Box<dyn Error>> {
    let network = serfling::test::Network::new(1);
    let (seed, _) = network.start(config("one"))?;
    let (two, _) = network.start(config("two").seeds([seed.addr()]))?;
    let (three, _) = network.start(config("three").seeds([seed.addr()]))?;
    network.run_for(Duration::from_secs(60));

    network.crash("one");
    let (four, _) = network.start(config("four").bind(seed.addr()))?;
    network.run_for(Duration::from_secs(60));
    for node in [two, three, four] {
        assert_eq!(node.members().alive().count(), 3, "{}", node.name());
    }
    Ok(())
}

#[tokio::test]
async fn server_ends_when_its_node_stops() -> Result<(), Box<dyn Error>> {
    let (node, events) = Node::start(config("one").bind("127.0.0.1:0".parse()?))?;
    node.joined().await?;
    let server = serve(node.clone(), events, "127.0.0.1:0");
    let server = tokio::time::timeout(Duration::from_secs(60), server);
    let (served, stopped) = tokio::join!(server, node.stop());
    stopped?;
    served?
}
