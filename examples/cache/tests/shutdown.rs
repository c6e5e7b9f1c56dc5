//! Stops the cache as a supervisor does.

#![cfg(unix)]

use std::error::Error;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use serfling::{Config, MemberStatus, Node};

#[test]
fn replica_leaves_on_sigterm() -> Result<(), Box<dyn Error>> {
    let config = Config::new("seed").label("cache");
    let (seed, _) = Node::start(config.bind("127.0.0.1:0".parse()?))?;
    let http_addr = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let mut replica = Command::new(env!("CARGO_BIN_EXE_cache"))
        .args(["one", "127.0.0.1:0", &http_addr, &seed.addr().to_string()])
        .spawn()?;
    while TcpStream::connect(&http_addr).is_err() {
        assert_eq!(replica.try_wait()?, None);
        std::thread::sleep(Duration::from_millis(10));
    }

    let kill = format!("kill -s TERM {}", replica.id());
    Command::new("sh").args(["-c", &kill]).status()?;
    assert!(replica.wait()?.success());
    let mut watch = seed.watch_members();
    while let Some(members) = watch.next().wait() {
        match members.get("one").map(|member| member.status()) {
            Some(MemberStatus::Left) => break,
            status => assert_ne!(status, Some(MemberStatus::Failed)),
        }
    }
    Ok(())
}
