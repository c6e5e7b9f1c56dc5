//! What is recent: the one rule for it.
//!
//! Anybody can record what nodes say, and say it again later, also where a member was before. Who can't read it can't change it, but
//! a recording decrypts as well as news. So what another node says counts as recent only after it has repeated a number that this
//! node chose at random and sent to it now. It does so in the ack of a ping on a stream, and a serfling node adds what its delegate
//! says of itself at this moment. Whoever forwards the ping to a member, and then plays a recording, can't change that.
//!
//! | what | until then |
//! |---|---|
//! | the state of the first member that tells this new node of its cluster | no user event and no query of others counts |
//! | the state of a node that this one joins | the join waits |
//! | a message or a state that the delegate doubts: a key operation, or one that names no **era** that it knows | it is not carried out |
//!
//! An era is a random number that a cluster has for as long as one of its nodes lives. Nodes tell it in their proofs, and name it in all
//! that may be taken for news. So other messages and states need no proof: if they name a known era, their Lamport times tell what is
//! old.
//!
//! A node that can open no stream to any member takes what the others say after some tries. Without an encryption key there is no proof
//! either, as anybody could give it.

use std::net::SocketAddr;

use crate::gossip::action::{Exchange, Proof, Purpose};
use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;

/// Has a node prove something before a stream is used for this purpose, if it must.
pub(crate) fn prove_first(cx: &mut Context, members: &Members, purpose: Purpose) -> Purpose {
    let name = match &purpose {
        Purpose::Exchange(Exchange::Periodic(name) | Exchange::First { name, .. }) => name.clone(),
        // Nobody knows who is there.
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

/// Has the node of this name and address prove that it sent a message.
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
