//! A fake node that responds to mDNS questions on the loopback interface. Unlike a real agent, it
//! lets the test choose when the response is sent.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use simple_dns::rdata::{A, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, ResourceRecord};
use socket2::{Domain, Socket, Type};

use crate::common::TEST_TIMEOUT;

const MDNS_GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const MDNS_PORT: u16 = 5353;
const RECORD_TTL_SECS: u32 = 120;
/// The largest mDNS packet that RFC 6762 allows.
const PACKET_BYTES_MAX: usize = 9000;

/// Listens for the mDNS discovery questions of one cluster.
pub(super) struct MdnsResponder {
    socket: UdpSocket,
    /// The DNS-SD service name under which Serf advertises the cluster.
    service_name: String,
}

impl MdnsResponder {
    /// Joins the mDNS group on loopback, sharing the port with the agent under test.
    pub(super) fn new(cluster_name: &str) -> Self {
        let socket =
            Socket::new(Domain::IPV4, Type::DGRAM, None).expect("failed to create a socket");
        socket
            .set_reuse_address(true)
            .expect("failed to set SO_REUSEADDR");
        socket
            .set_reuse_port(true)
            .expect("failed to set SO_REUSEPORT");
        socket
            .bind(&SocketAddr::from((MDNS_GROUP, MDNS_PORT)).into())
            .expect("failed to bind the mDNS port");
        socket
            .join_multicast_v4(&MDNS_GROUP, &Ipv4Addr::LOCALHOST)
            .expect("failed to join the mDNS group");
        socket
            .set_read_timeout(Some(TEST_TIMEOUT))
            .expect("failed to set the read timeout");
        Self {
            socket: socket.into(),
            service_name: format!("_serf_{cluster_name}._tcp.local"),
        }
    }

    /// Waits for a discovery question. Returns the address to respond to.
    pub(super) fn wait_for_question(&self) -> SocketAddr {
        let service_name = Name::new_unchecked(&self.service_name);
        let mut buffer = [0; PACKET_BYTES_MAX];
        loop {
            let (len, sender_addr) = self
                .socket
                .recv_from(&mut buffer)
                .expect("no mDNS question arrived");
            let Ok(packet) = Packet::parse(&buffer[..len]) else {
                continue;
            };
            let is_for_service = packet
                .questions
                .iter()
                .any(|question| question.qname == service_name);
            if is_for_service && !packet.has_flags(PacketFlag::RESPONSE) {
                return sender_addr;
            }
        }
    }

    /// Sends SRV and A records that advertise a node at `gossip_port` of the loopback address.
    pub(super) fn respond(&self, requester: SocketAddr, gossip_port: u16) {
        let instance_name = format!("other.{}", self.service_name);
        let instance_name = Name::new_unchecked(&instance_name);
        let hostname = Name::new_unchecked("other.local");
        let mut response = Packet::new_reply(0);
        response.set_flags(PacketFlag::RESPONSE);
        let srv_record = SRV {
            priority: 0,
            weight: 0,
            port: gossip_port,
            target: hostname.clone(),
        };
        let a_record = A::from(Ipv4Addr::LOCALHOST);
        response.answers = [
            (instance_name, RData::SRV(srv_record)),
            (hostname, RData::A(a_record)),
        ]
        .map(|(name, rdata)| ResourceRecord::new(name, CLASS::IN, RECORD_TTL_SECS, rdata))
        .into();
        self.socket
            .send_to(
                &response
                    .build_bytes_vec()
                    .expect("failed to encode the response"),
                requester,
            )
            .expect("failed to send the response");
    }
}
