//! A fake node that responds to mDNS questions on the loopback interface.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use simple_dns::rdata::{A, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, ResourceRecord};
use socket2::{Domain, Socket, Type};

use crate::common::PATIENCE;

const GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const PORT: u16 = 5353;
const KEEP_SECONDS: u32 = 120;

/// Receives the questions of a cluster's nodes.
pub(super) struct Responder {
    socket: UdpSocket,
    service: String,
}

impl Responder {
    pub(super) fn new(cluster: &str) -> Self {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).expect("a socket");
        socket.set_reuse_address(true).expect("an option");
        socket.set_reuse_port(true).expect("an option");
        socket
            .bind(&SocketAddr::from((GROUP, PORT)).into())
            .expect("the port of multicast DNS");
        socket
            .join_multicast_v4(&GROUP, &Ipv4Addr::LOCALHOST)
            .expect("the group");
        socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        Self {
            socket: socket.into(),
            service: format!("_serf_{cluster}._tcp.local"),
        }
    }

    /// Waits for a discovery question. Returns the address to respond to.
    pub(super) fn wait_question(&self) -> SocketAddr {
        let service = Name::new_unchecked(&self.service);
        let mut buffer = [0; 9000];
        loop {
            let (length, from) = self.socket.recv_from(&mut buffer).expect("a question");
            let Ok(packet) = Packet::parse(&buffer[..length]) else {
                continue;
            };
            let asks = packet
                .questions
                .iter()
                .any(|question| question.qname == service);
            if asks && !packet.has_flags(PacketFlag::RESPONSE) {
                return from;
            }
        }
    }

    /// Responds with a node at this port of the loopback address.
    pub(super) fn answer(&self, to: SocketAddr, port: u16) {
        let instance = format!("other.{}", self.service);
        let instance = Name::new_unchecked(&instance);
        let host = Name::new_unchecked("other.local");
        let mut packet = Packet::new_reply(0);
        packet.set_flags(PacketFlag::RESPONSE);
        let srv = SRV {
            priority: 0,
            weight: 0,
            port,
            target: host.clone(),
        };
        let address = A::from(Ipv4Addr::LOCALHOST);
        packet.answers = [(instance, RData::SRV(srv)), (host, RData::A(address))]
            .map(|(name, data)| ResourceRecord::new(name, CLASS::IN, KEEP_SECONDS, data))
            .into();
        self.socket
            .send_to(&packet.build_bytes_vec().expect("a packet"), to)
            .expect("it is sent");
    }
}
