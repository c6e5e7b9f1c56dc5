//! Runs the examples and test applications as separate processes, as users do, so that they can receive signals.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};

use rustix::process::Signal;

use super::examples::{
    embed_leader, embed_mio, embed_node, embed_sensors, embed_tokio, watch_members,
};
use super::programs;
use crate::common::{Killed, PATIENCE, agent, ports, wait_for};

/// Tells a child process of this test binary which example to run: its name and arguments.
const VARIABLE: &str = "SERFLING_TEST_EXAMPLE";

/// A running example. Killed when dropped.
pub(crate) struct Apart {
    child: Killed,
    lines: Receiver<String>,
}

impl Apart {
    /// Starts an example, given its name and arguments.
    pub(crate) fn start(words: &[&str]) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", "apart::example"])
            .env(VARIABLE, words.join(" "))
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut child = Killed(command.spawn().unwrap());
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            let mut lines = output.lines().map_while(Result::ok);
            lines.try_for_each(|line| sender.send(line))
        });
        Self { child, lines }
    }

    /// Starts an example that listens for RPC clients. Returns it with its address.
    pub(crate) fn serve(name: &str) -> (Self, String) {
        let address = format!("127.0.0.1:{}", ports::free_port());
        let mut example = Self::start(&[name, &address]);
        wait_for("the example to listen", || {
            assert_eq!(example.child.try_wait().unwrap(), None);
            TcpStream::connect(&address).is_ok()
        });
        (example, address)
    }

    /// Waits until the example prints this line.
    pub(crate) fn await_line(&self, wanted: &str) {
        self.lines_until(wanted);
    }

    /// Waits for `wanted` and returns the lines printed before it.
    pub(crate) fn lines_until(&self, wanted: &str) -> Vec<String> {
        let next = || self.lines.recv_timeout(PATIENCE).expect(wanted);
        std::iter::from_fn(|| Some(next()).filter(|line| line != wanted)).collect()
    }

    /// The remaining output until the example exits.
    pub(crate) fn rest(&self) -> Vec<String> {
        self.lines.iter().collect()
    }

    /// Sends a signal to the example.
    pub(crate) fn signal(&self, signal: Signal) {
        agent::signal(self.child.id(), signal);
    }

    /// Waits for the example to exit.
    pub(crate) fn wait(&mut self) -> ExitStatus {
        let mut status = None;
        wait_for("the example ends", || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        });
        status.unwrap()
    }
}

/// The entry point of an example's child process. In a normal test run, it does nothing.
#[test]
fn example() {
    let Ok(words) = std::env::var(VARIABLE) else {
        return;
    };
    serfling::reactor::raise_descriptor_limit().unwrap();
    // The test harness may have printed a partial line.
    println!();
    let (words, out): (Vec<&str>, &mut dyn Write) =
        (words.split(' ').collect(), &mut std::io::stdout());
    let ended = match words[..] {
        ["embed_mio", address] => embed_mio::serve(&address.parse().unwrap()),
        ["embed_tokio", address] => embed_tokio::serve(&address.parse().unwrap()),
        ["embed_sensors", address] => embed_sensors::serve(&address.parse().unwrap()),
        ["embed_node", name, address, ref member @ ..] => {
            let member = member.first().map(|member| (*member).to_owned());
            embed_node::run(name, address, member, out)
        }
        ["embed_leader", name, address, ref seeds @ ..] => {
            let seeds = seeds.iter().map(|seed| (*seed).to_owned());
            embed_leader::run(name, address, seeds.collect(), out)
        }
        ["watch_members", agent] => {
            let agent = serfling::client::Options::new(agent.parse().unwrap());
            watch_members::watch(&agent, out)
        }
        ["meter", address, seed] => programs::meter(address, seed, out),
        _ => panic!("{words:?}"),
    };
    ended.unwrap();
}
