//! Follows a cluster's members and events through an agent, and survives the agent's restarts:
//! `cargo run --example subscriber 127.0.0.1:7373`.

use std::error::Error;

use serfling::Event;
use serfling::client::{Client, ClientOptions};

fn main() -> Result<(), Box<dyn Error>> {
    run(&Vec::from_iter(std::env::args().skip(1)))
}

pub(crate) fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let address = args.first().map_or("127.0.0.1:7373", String::as_str);
    let client = ClientOptions::new(address.parse()?)
        .wait_for_agent(true)
        .connect()
        .wait()?;
    // Subscribe first, so that no change falls between the list and the events.
    let mut events = client.subscribe("*").wait()?;
    print_members(&client);
    for event in events.iter() {
        match event {
            Event::User(event) => println!("event {}", event.name()),
            Event::Member(event) => {
                for member in event.members {
                    println!("{} {}", event.kind, member.name());
                }
            }
            // The client replays what it can. Only a loss requires a fresh start.
            Event::Lost(lost) => {
                println!("{lost}");
                print_members(&client);
            }
            Event::Disconnected(error) => println!("waiting for the agent: {error}"),
            _ => {}
        }
    }
    Ok(())
}

fn print_members(client: &Client) {
    match client.members().wait() {
        Ok(members) => {
            for member in &members {
                println!("{} is {}", member.name(), member.status());
            }
        }
        Err(error) => println!("cannot list the members: {error}"),
    }
}
