//! Nonce challenges, which protect an encrypted cluster against replay attacks.
//!
//! A replayed message decrypts as well as a fresh message. To establish freshness, this node sends the peer a TCP ping with a
//! random sequence number. The ack echoes the number, and a serfling node adds its delegate's current state as the payload.
//!
//! | a challenge precedes | so that |
//! |---|---|
//! | the first push/pull of a node that has just started, and every join | the Lamport floors are current, and replayed events and queries fall below them |
//! | a key operation that another node requests | a replayed request changes no key |
//!
//! Without encryption there are no challenges, because anybody could answer them.

use std::net::SocketAddr;

use crate::gossip::action::{Exchange, Proof, Purpose};
use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;

/// Wraps a push/pull in a nonce challenge if the cluster is encrypted. Other purposes are returned unchanged.
pub(crate) fn prove_first(cx: &mut Context, members: &Members, purpose: Purpose) -> Purpose {
    let name = match &purpose {
        Purpose::Exchange(Exchange::Periodic(name) | Exchange::First { name, .. }) => name.clone(),
        // The peer's name is not known yet.
        Purpose::Exchange(Exchange::Join(_)) => "".into(),
        _ => return purpose,
    };
    match purpose {
        Purpose::Exchange(exchange) if cx.envelope.keyring().is_some() => {
            ask(cx, members, &name, Proof::State(exchange))
        }
        purpose => purpose,
    }
}

/// Challenges the node with this name and address to confirm that it sent a message.
pub(crate) fn prove_message(
    cx: &mut Context,
    members: &Members,
    (name, at): (&str, SocketAddr),
    number: u32,
) {
    let purpose = ask(cx, members, name, Proof::Message(number));
    cx.open(at, purpose);
}

fn ask(cx: &mut Context, members: &Members, name: &str, of: Proof) -> Purpose {
    let sequence = cx.unguessable();
    let ping = members.ping(sequence, name);
    Purpose::Proof { sequence, ping, of }
}
