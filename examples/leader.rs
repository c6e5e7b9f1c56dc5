//! Simple leader election on top of cluster membership: `cargo run --example leader NAME ADDRESS
//! [SEED]...`.
//!
//! The live member with the lowest name is the leader. There is no quorum: during a network
//! partition, each side has its own leader. So does a restarted node without seeds, until the
//! others have found it.

use std::error::Error;

use serfling::{Config, Node};

fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().skip(1).collect::<Vec<_>>())
}

pub(crate) fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let [name, address, seeds @ ..] = args else {
        return Err("usage: leader NAME ADDRESS [SEED]...".into());
    };
    let config = Config::new(name).bind(address.parse()?).seeds(seeds);
    // With a label or an encryption key, nodes rejoin a seed that returns under another name.
    let (node, _) = Node::start(config.label("leader"))?;
    // Until it has joined, the node knows only itself, and another node may turn out to have its
    // name.
    println!("joining");
    node.joined().wait()?;
    let mut leader = None;
    for members in node.watch_members().iter() {
        // The list is sorted by name.
        let first = members
            .alive()
            .next()
            .map(|member| member.name().to_owned());
        if first != leader
            && let Some(name) = &first
        {
            println!("{name} leads");
        }
        leader = first;
    }
    Ok(node.stopped().wait()?)
}
