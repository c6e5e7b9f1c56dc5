//! The only code that touches sockets, processes, signals and the clock.
//!
//! Its parts share one mio `Poll`, which [`node::Server`](crate::node::Server) owns: the sockets of RPC clients and
//! their listeners, the gossip port and the streams to other nodes, look-ups of names, child processes and multicast DNS.
//! They do not interpret data: received bytes go to the caller or to a function that it passes, and commands come from
//! outside.
//!
//! Readiness is edge-triggered. Each part remembers it until a read or write would block, and reports when it has more
//! work than one turn's share. A transfer of less than possible also shows (`socket::PART_MEANS_BLOCKED`) that the next one would
//! block, but only on Unix.

#[cfg(all(feature = "agent", not(unix)))]
compile_error!(
    "the agent requires Unix; on other platforms, set default-features = false and enable client, rpc, gossip, serf and reactor"
);

pub(crate) mod bind;
#[cfg(unix)]
pub(crate) mod children;
pub(crate) mod clients;
pub(crate) mod helpers;
pub(crate) mod listener;
#[cfg(feature = "mdns")]
pub(crate) mod multicast;
pub(crate) mod network;
pub(crate) mod process;
pub(crate) mod socket;
#[cfg(target_os = "linux")]
pub(crate) mod watch;
#[cfg(not(unix))]
mod windows;

pub use bind::ListenError;
#[cfg(unix)]
pub use children::{ChildError, ChildEvent, ChildSpec};
pub(crate) use listener::Listener;
#[cfg(feature = "mdns")]
pub use multicast::{MulticastInterface, MulticastPort};
pub use network::GossipPort;
pub use process::descriptor_limit;
#[cfg(all(unix, feature = "serf"))]
pub(crate) use process::suspended_time;
#[cfg(unix)]
pub use process::{machine_time, processor_time, raise_descriptor_limit, resident_bytes};
#[cfg(unix)]
pub(crate) use signal_hook_mio::v1_0::Signals;
#[cfg(not(unix))]
pub(crate) use windows::Signals;

/// Random data for `Serf::new`. They come from the system each time, so that nothing repeats if
/// a virtual machine is cloned or set back.
///
/// # Panics
/// The generator panics if the system has no random data, since nothing would be safe then.
#[cfg(feature = "gossip")]
pub fn system_random() -> impl rand::CryptoRng + Copy + Send + Sync + 'static {
    rand::rand_core::UnwrapErr(rand::rngs::SysRng)
}
