//! Every request gets a response, even if the request arrives in fragments or the client reads late.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::channel;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serfling::client::{Client, ClientError, Options};
use serfling::model::Member;
use serfling::node::{Exit, Handle};

use super::fleet::Fleet;
use super::{HANDSHAKE, PATIENCE, listen, turn_until};

/// The handshake response: `{"Seq": 0, "Error": ""}`.
const GREETED: &[u8] = b"\x82\xa5Error\xa0\xa3Seq\x00";

/// A server on its own thread.
fn serve() -> (String, Handle<Fleet>, JoinHandle<Exit>) {
    let (mut server, address) = listen();
    let handle = server.handle();
    let thread = thread::spawn(move || server.run().unwrap());
    (address, handle, thread)
}

fn connect(address: &str) -> Client {
    Client::connect(&Options::new(address.parse().unwrap())).unwrap()
}

#[test]
fn each_request_of_a_connection_is_answered() {
    let (address, server, thread) = serve();
    let mut clients = [connect(&address), connect(&address)];
    for _ in 0..100 {
        for client in &mut clients {
            assert_eq!(client.members().unwrap().len(), 1);
        }
    }
    server.stop();
    thread.join().unwrap();
}

#[test]
fn a_request_may_arrive_in_parts_before_the_end_of_input() {
    let (address, server, thread) = serve();
    let mut client = TcpStream::connect(&address).unwrap();
    client.set_nodelay(true).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    for byte in HANDSHAKE {
        client.write_all(&[*byte]).unwrap();
        thread::yield_now();
    }
    client.shutdown(Shutdown::Write).unwrap();
    let mut answer = Vec::new();
    client.read_to_end(&mut answer).unwrap();
    assert_eq!(answer, GREETED);
    server.stop();
    thread.join().unwrap();
}

/// The responses exceed the socket buffers, so the server must wait for the socket to become writable.
#[test]
#[ignore = "slow"]
fn a_client_that_reads_late_gets_every_answer() {
    const MEMBERS: usize = 2000;
    const REQUESTS: usize = 100;
    let (mut server, address) = listen();
    server.with_cluster(|fleet, _| {
        for number in 1..MEMBERS {
            let name = format!("truck-{number}");
            fleet.put(Member::alive(name, [10, 0, 0, 1].into(), 7946));
        }
    });
    let (sender, receiver) = channel();
    let client = thread::spawn(move || {
        let mut client = connect(&address);
        let ask = |_| client.begin_members().unwrap();
        let answers: Vec<_> = (0..REQUESTS).map(ask).collect();
        receiver.recv().unwrap();
        for answer in answers {
            let members = client.next(&answer, Some(PATIENCE)).unwrap().unwrap();
            assert_eq!(members.len(), MEMBERS);
        }
    });
    turn_until(&mut server, "no more answers fit", |server| {
        let waiting = server.node().sessions().figures().response_bytes;
        waiting > 0 && server.poll_timeout() != Some(Duration::ZERO)
    });
    sender.send(()).unwrap();
    turn_until(&mut server, "all are read", |_| client.is_finished());
    client.join().unwrap();
}

#[test]
fn client_distinguishes_timeout_from_close() {
    let (address, server, thread) = serve();
    let mut client = connect(&address);
    let events = client.stream("user").unwrap();
    let moment = Some(Duration::from_millis(10));
    assert_eq!(client.next(&events, moment).unwrap(), None);
    assert!(!client.wait(moment).unwrap());
    server.user_event("tick", "", false).unwrap();
    assert!(client.next(&events, Some(PATIENCE)).unwrap().is_some());
    server.stop();
    thread.join().unwrap();
    let ended = client.next(&events, Some(PATIENCE)).unwrap_err();
    assert!(matches!(ended, ClientError::Closed), "{ended:?}");
    let refused = Client::connect(&Options::new(address.parse().unwrap())).unwrap_err();
    assert!(
        matches!(refused, ClientError::Connect { .. }),
        "{refused:?}"
    );
}
