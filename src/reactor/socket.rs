//! Sockets: connected byte streams, TCP or Unix, and UDP. Packets that the system does not accept at once wait in a bounded
//! queue.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr};
#[cfg(unix)]
use std::os::fd::{AsFd, BorrowedFd};

use mio::event::Event;
#[cfg(unix)]
use mio::net::UnixStream;
use mio::net::{TcpStream, UdpSocket};
use mio::{Interest, Registry, Token};

use super::bind::{self, ListenError};
use crate::util::address::{AddrParts, RpcAddr};

/// Whether the poll reports a socket again after a read or write that transferred less than it could have. On Unix this saves
/// the call that would block. On Windows mio asks the system for news only after that call.
pub(crate) const PART_MEANS_BLOCKED: bool = cfg!(unix);

/// A connected byte stream.
#[derive(Debug)]
pub(crate) enum Socket {
    Tcp(TcpStream),
    #[cfg(unix)]
    Unix(UnixStream),
}

impl From<TcpStream> for Socket {
    fn from(stream: TcpStream) -> Self {
        Self::Tcp(stream)
    }
}

#[cfg(unix)]
impl From<UnixStream> for Socket {
    fn from(stream: UnixStream) -> Self {
        Self::Unix(stream)
    }
}

#[cfg(unix)]
impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Tcp(stream) => stream.as_fd(),
            Self::Unix(stream) => stream.as_fd(),
        }
    }
}

/// The result of a read or write.
#[derive(Debug)]
pub(crate) enum Progress {
    /// This many bytes were transferred.
    Bytes(usize),
    /// The peer has closed its side.
    Ended,
    /// It would block. The poll will report when to continue.
    Blocked,
    /// The connection is broken.
    Broken(io::Error),
}

impl Socket {
    /// Registers the socket with the poll as `token`.
    pub(crate) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        let interest = Interest::READABLE | Interest::WRITABLE;
        match self {
            Self::Tcp(stream) => registry.register(stream, token, interest),
            #[cfg(unix)]
            Self::Unix(stream) => registry.register(stream, token, interest),
        }
    }

    /// Fixes the size of the kernel's buffers of a TCP socket, which turns off their automatic growth.
    pub(crate) fn set_buffer_bytes(&self, bytes: usize) {
        if let Self::Tcp(stream) = self {
            let socket = socket2::SockRef::from(stream);
            // The connection works with any buffer size.
            let _ = socket.set_send_buffer_size(bytes);
            let _ = socket.set_recv_buffer_size(bytes);
        }
    }

    /// The error of a failed connection attempt, if there is one.
    pub(crate) fn take_error(&self) -> io::Result<()> {
        let error = match self {
            Self::Tcp(stream) => stream.take_error(),
            #[cfg(unix)]
            Self::Unix(stream) => stream.take_error(),
        };
        error?.map_or(Ok(()), Err)
    }

    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> Progress {
        let read = once(|| match self {
            Self::Tcp(stream) => stream.read(buffer),
            #[cfg(unix)]
            Self::Unix(stream) => stream.read(buffer),
        });
        match read {
            Progress::Bytes(0) => Progress::Ended,
            progress => progress,
        }
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Progress {
        once(|| match self {
            Self::Tcp(stream) => stream.write(bytes),
            #[cfg(unix)]
            Self::Unix(stream) => stream.write(bytes),
        })
    }

    /// Closes our side. The peer gets the end of the stream after all data.
    pub(crate) fn end(&self) {
        // This fails if the connection is already gone.
        let _ = match self {
            Self::Tcp(stream) => stream.shutdown(Shutdown::Write),
            #[cfg(unix)]
            Self::Unix(stream) => stream.shutdown(Shutdown::Write),
        };
    }
}

/// Reads or writes once, also if a signal interrupts it.
pub(super) fn once(mut operation: impl FnMut() -> io::Result<usize>) -> Progress {
    loop {
        match operation() {
            Ok(count) => return Progress::Bytes(count),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Progress::Blocked,
            Err(error) => return Progress::Broken(error),
        }
    }
}

/// Largest number of packets that wait to be sent. A direct send goes to as many members in a burst, and the system's
/// buffer has room again only when the network card has sent.
const UNSENT_MAX: usize = 1024;

/// A UDP socket.
#[derive(Debug)]
pub(crate) struct PacketSocket {
    socket: UdpSocket,
    token: Token,
    /// The address that it is bound to.
    local: IpAddr,
    /// Whether packets may wait to be received.
    ready: bool,
    /// Packets that wait for room in the system's buffer. Only then does the poll report room: otherwise every packet that has
    /// left would wake the loop.
    unsent: VecDeque<(SocketAddr, Vec<u8>)>,
}

impl PacketSocket {
    /// Binds a socket. A wildcard covers IPv4 and IPv6.
    pub(crate) fn bind(addr: SocketAddr) -> io::Result<Self> {
        Self::new(bind::udp_socket(addr)?)
    }

    /// Uses a bound socket.
    pub(super) fn new(socket: UdpSocket) -> io::Result<Self> {
        Ok(Self {
            local: socket.local_addr()?.ip(),
            socket,
            token: Token(0),
            ready: false,
            unsent: VecDeque::new(),
        })
    }

    /// Binds a socket for a server.
    pub(crate) fn open(address: &AddrParts) -> Result<Self, ListenError> {
        let bound = address.resolve().and_then(Self::bind);
        bound.map_err(|source| ListenError::new(RpcAddr::Tcp(address.clone()), source))
    }

    /// Asks for a buffer for received packets. The system may grant less, and then drops more packets in a burst.
    pub(crate) fn ask_for_buffer(&self, bytes: usize) {
        let _ = socket2::SockRef::from(&self.socket).set_recv_buffer_size(bytes);
    }

    pub(crate) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        self.token = token;
        registry.register(&mut self.socket, token, Interest::READABLE)
    }

    /// Handles an event of the poll. Sends waiting packets, as far as the system accepts them.
    pub(crate) fn note_ready(&mut self, registry: &Registry, event: &Event) {
        self.ready |= event.is_readable() || event.is_error();
        if event.is_writable() && !self.unsent.is_empty() {
            self.send_unsent(registry);
        }
    }

    /// Whether packets may wait to be received.
    pub(crate) const fn has_packets(&self) -> bool {
        self.ready
    }

    /// Whether packets from this address come from this machine. Of the machine's own addresses only the one is known that the
    /// socket is bound to.
    #[cfg(feature = "dns")]
    pub(crate) fn is_own(&self, from: IpAddr) -> bool {
        from.is_loopback() || from == self.local
    }

    /// The next packet: its length in `buffer`, and its sender.
    pub(crate) fn receive(&mut self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        // Errors here belong to packets that were sent before. Each is reported once.
        const ERRORS_MAX: usize = 64;
        for _ in 0..ERRORS_MAX {
            if !self.ready {
                break;
            }
            match self.socket.recv_from(buffer) {
                Ok((length, from)) => return Some((length, bind::unmapped(from))),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.ready = false;
                    return None;
                }
                Err(_) => {}
            }
        }
        None
    }

    /// Sends a packet, now or when the system accepts it.
    pub(crate) fn send(
        &mut self,
        registry: &Registry,
        to: SocketAddr,
        packet: &[u8],
    ) -> io::Result<()> {
        // An IPv6 socket needs mapped IPv4 addresses.
        let to = if self.local.is_ipv6() {
            bind::mapped(to)
        } else {
            to
        };
        if self.unsent.is_empty() {
            match self.socket.send_to(packet, to) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return sent.map(drop),
            }
        }
        self.send_later(registry, to, packet)
    }

    fn send_later(&mut self, registry: &Registry, to: SocketAddr, packet: &[u8]) -> io::Result<()> {
        if self.unsent.len() >= UNSENT_MAX {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if self.unsent.is_empty() {
            let interest = Interest::READABLE | Interest::WRITABLE;
            registry.reregister(&mut self.socket, self.token, interest)?;
        }
        self.unsent.push_back((to, packet.to_vec()));
        Ok(())
    }

    fn send_unsent(&mut self, registry: &Registry) {
        while let Some((to, packet)) = self.unsent.front() {
            match self.socket.send_to(packet, *to) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // If sending fails, the packet is lost, as it might be on the network.
                Ok(_) | Err(_) => drop(self.unsent.pop_front()),
            }
        }
        // If this fails, the loop only wakes up more often.
        let _ = registry.reregister(&mut self.socket, self.token, Interest::READABLE);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mio::{Events, Poll};

    use super::*;

    /// Waits for one event of the poll, and passes it to the socket.
    fn turn(poll: &mut Poll, socket: &mut PacketSocket, timeout: Duration) -> bool {
        let mut events = Events::with_capacity(1);
        poll.poll(&mut events, Some(timeout)).unwrap();
        let event = events.iter().next();
        event.inspect(|event| socket.note_ready(poll.registry(), event));
        event.is_some()
    }

    #[test]
    fn packets_that_the_system_does_not_take_are_sent_in_order_when_there_is_room() {
        let receiver = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        let to = receiver.local_addr().unwrap();
        let mut poll = Poll::new().unwrap();
        let mut socket = PacketSocket::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket.register(poll.registry(), Token(7)).unwrap();

        // The loopback interface always has room, so the first packet is put where a full buffer would put it.
        socket.send_later(poll.registry(), to, &[0]).unwrap();
        for number in 1..10 {
            socket.send(poll.registry(), to, &[number]).unwrap();
        }
        assert_eq!(socket.unsent.len(), 10);
        assert!(turn(&mut poll, &mut socket, Duration::from_secs(10)));
        assert!(socket.unsent.is_empty());
        socket.send(poll.registry(), to, &[10]).unwrap();
        for number in 0..=10 {
            let mut buffer = [0; 2];
            assert_eq!(receiver.recv(&mut buffer).unwrap(), 1);
            assert_eq!(buffer[0], number);
        }
        // Packets that have left do not wake the loop.
        let wait = Duration::from_millis(20);
        assert!(!turn(&mut poll, &mut socket, wait));
    }

    #[test]
    fn only_so_many_packets_wait() {
        let poll = Poll::new().unwrap();
        let mut socket = PacketSocket::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket.register(poll.registry(), Token(7)).unwrap();
        let to = socket.socket.local_addr().unwrap();
        for _ in 0..UNSENT_MAX {
            socket.send_later(poll.registry(), to, b"x").unwrap();
        }
        let refused = socket.send(poll.registry(), to, b"x").unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        assert_eq!(socket.unsent.len(), UNSENT_MAX);
    }
}
