//! Sends concurrent requests from tokio tasks that share one RPC client, and fails over to another
//! member if that is safe: `cargo run --example tokio_caller 127.0.0.1:7373 hello
//! world`. The example `worker_pool` answers them.

use std::error::Error;
use std::time::Duration;

use serfling::client::Client;
use serfling::{Members, Ran};
use tokio::task::JoinSet;

fn main() -> Result<(), Box<dyn Error>> {
    run(&Vec::from_iter(std::env::args().skip(1)))
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let (address, words) = args
        .split_first()
        .ok_or("usage: tokio_caller ADDRESS WORD...")?;
    let client = Client::connect(address).await?;
    let members = client.members().await?;
    let mut tasks = JoinSet::new();
    for word in words {
        tasks.spawn(shout(client.clone(), members.clone(), word.clone()));
    }
    let mut failure_count = 0;
    while let Some(result) = tasks.join_next().await {
        match result? {
            Ok(response) => println!("{response}"),
            Err(reason) => {
                eprintln!("{reason}");
                failure_count += 1;
            }
        }
    }
    if failure_count > 0 {
        return Err(format!("{failure_count} of {} calls have failed", words.len()).into());
    }
    Ok(())
}

/// Tries one member after the other, so that the request runs at most once.
async fn shout(client: Client, members: Members, word: String) -> Result<String, String> {
    for member in members.alive() {
        match client
            .request(member.name(), "shout", &word)
            .timeout(Duration::from_secs(30))
            .await
        {
            Ok(response) => return Ok(String::from_utf8_lossy(response.payload()).into_owned()),
            Err(error) if error.ran() == Ran::No => eprintln!("{error}"),
            Err(error) => return Err(error.to_string()),
        }
    }
    Err(format!("no member has accepted {word:?}"))
}
