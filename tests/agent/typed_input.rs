//! Files and values as people type and save them. Each gives the result of its clean form, or a
//! message that names the cause.

mod files;
mod values;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::common::agent::{Agent, AgentKind};
use crate::common::process::new_command;
use crate::common::wait_for;

/// Writes a file that only its owner can read and run, and returns its path.
fn write_file(dir: &Path, name: &str, content: impl AsRef<[u8]>) -> String {
    let path = dir.join(name);
    std::fs::write(&path, content).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
    path.display().to_string()
}

/// Runs `agent -check`, and returns whether it passes, and all its output.
fn check(args: &[&str]) -> (bool, String) {
    let output = new_command(AgentKind::Serfling.binary())
        .args(["agent", "-check", "-bind=127.0.0.1:0", "-rpc-addr=off"])
        .args(args)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.success(), text)
}

fn start_agent(args: &[&str]) -> Agent {
    Agent::start(AgentKind::Serfling, args)
}

fn wait_for_log(agent: &Agent, expected: &str) {
    wait_for(expected, || agent.log().contains(expected));
}

/// The agent's own tags, as `members` prints them.
fn own_tags(agent: &Agent) -> String {
    let members = agent.connect().members().wait().unwrap();
    let tags = members[0].tags().iter();
    Vec::from_iter(tags.map(|(name, value)| format!("{name}={value}"))).join(",")
}

/// Sends an HTTP request, whose `head` may have further headers, and returns the whole response.
fn http(port: u16, head: &str, body: &[u8]) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let head = format!("{head}\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}
