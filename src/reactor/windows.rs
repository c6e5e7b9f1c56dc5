//! Signal emulation on Windows, covering Ctrl-C and the end of the console or session.
//!
//! Windows delivers these events on a dedicated thread. That thread wakes each event loop with a loopback datagram,
//! like the self-pipe trick on Unix.

use std::io;
use std::sync::{Mutex, PoisonError};

use mio::event::Source;
use mio::net::UdpSocket;
use mio::{Interest, Registry, Token};
use signal_hook::consts::SIGINT;

/// Sockets to notify on Ctrl-C, one per event loop. The handler is installed when the first socket is added.
static WAKEUP_SOCKETS: Mutex<Vec<std::net::UdpSocket>> = Mutex::new(Vec::new());

/// Reports Ctrl-C as `SIGINT`. Windows has no other external signals.
///
/// The methods mirror those of `signal_hook_mio`'s `Signals`, which takes this type's place on Unix.
#[derive(Debug)]
pub(crate) struct Signals(UdpSocket);

impl Signals {
    /// Subscribes to Ctrl-C if `signals` contains `SIGINT`. Other signals are ignored.
    pub(crate) fn new(signals: &[i32]) -> io::Result<Self> {
        let receiver = std::net::UdpSocket::bind("127.0.0.1:0")?;
        let sender = std::net::UdpSocket::bind("127.0.0.1:0")?;
        // Connect the two sockets to each other, so that packets from any other sender are filtered out.
        receiver.connect(sender.local_addr()?)?;
        sender.connect(receiver.local_addr()?)?;
        receiver.set_nonblocking(true)?;
        if signals.contains(&SIGINT) {
            let mut sockets = WAKEUP_SOCKETS
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            if sockets.is_empty() {
                ctrlc::set_handler(notify_event_loops).map_err(io::Error::other)?;
            }
            sockets.push(sender);
        }
        Ok(Self(UdpSocket::from_std(receiver)))
    }

    /// Drains the signals received since the last call. Each wakeup datagram stands for one `SIGINT`.
    pub(crate) fn pending(&mut self) -> impl Iterator<Item = i32> {
        std::iter::from_fn(|| self.0.recv(&mut [0]).ok().map(|_| SIGINT))
    }
}

/// Notifies all event loops. Runs on the Ctrl-C handler thread.
fn notify_event_loops() {
    for socket in &*WAKEUP_SOCKETS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
    {
        // This fails harmlessly if the event loop has shut down.
        let _ = socket.send(&[0]);
    }
}

impl Source for Signals {
    fn register(
        &mut self,
        registry: &Registry,
        token: Token,
        interests: Interest,
    ) -> io::Result<()> {
        self.0.register(registry, token, interests)
    }

    fn reregister(
        &mut self,
        registry: &Registry,
        token: Token,
        interests: Interest,
    ) -> io::Result<()> {
        self.0.reregister(registry, token, interests)
    }

    fn deregister(&mut self, registry: &Registry) -> io::Result<()> {
        self.0.deregister(registry)
    }
}
