//! Looks up DNS SRV records (RFC 2782) for `dnssrv+` seeds. The lookup blocks, so it runs on a
//! helper thread.
//!
//! The standard library resolves only addresses, musl's `res_search` ignores the search list, and
//! the resolvers of the `domain` and `hickory` crates need an async runtime. This module is
//! therefore a minimal stub resolver on `domain`'s messages. It reads `/etc/resolv.conf` for each
//! lookup, caches nothing, asks for large datagrams with EDNS (RFC 6891), and repeats a truncated
//! query over TCP.
//!
//! Against off-path spoofing (RFC 5452), each query has a random ID and a new connected socket,
//! whose port the kernel chooses. A datagram with another ID or question is ignored, and does not
//! end the wait.

#[cfg(test)]
mod tests;

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use domain::base::HeaderSection;
use domain::base::iana::{Rcode, Rtype};
use mio::Waker;
use rand::RngExt;

use super::helper_pool::{CONCURRENT_LOOKUPS_MAX, HelperPool};
use super::{system_hostname, system_random};
use crate::model::ResolveError;
use crate::util::address::{HostPort, is_dns_label};
use crate::util::os_error::os_error_message;
use crate::wire::dns::{
    MessageReader, Question, Rdata, Record, begin_message, labels, name_from_text,
};

const RESOLV_CONF_PATH: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
/// Maximum number of name servers, as in the C library.
const SERVERS_MAX: usize = 3;
/// How long each server may take in the first and the second round. The first is short, so that a
/// dead server costs little. The second is the C library's default.
const ROUND_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(5)];
/// The C library's limit for the option `timeout`, in seconds.
const TIMEOUT_SECS_MAX: u64 = 30;
/// Maximum size of a datagram, which a query with EDNS advertises.
const DATAGRAM_BYTES_MAX: u16 = 4096;
/// Maximum number of addresses from one response, in which many targets can share a name with many
/// addresses.
const ADDRESSES_MAX: usize = 4096;

/// Looks up SRV records. Each result is tagged with its request ID.
pub(super) type SrvResolver = HelperPool<(u64, Result<Vec<HostPort>, ResolveError>)>;

impl SrvResolver {
    pub(super) fn for_srv_records(waker: Arc<Waker>) -> Self {
        Self::new("srv", CONCURRENT_LOOKUPS_MAX, Some(waker))
    }

    /// Starts a lookup. The result lists each target by its IP addresses if the response includes
    /// them, and otherwise by its hostname. Priorities and weights are ignored, because a join
    /// contacts all targets.
    pub(super) fn resolve_srv(&mut self, request_id: u64, name: String) {
        self.start(move |spawn_result| {
            let result = match spawn_result.and_then(|()| read_resolv_conf()) {
                Ok(text) => StubResolver::new(&String::from_utf8_lossy(&text), &system_hostname())
                    .lookup(&name),
                Err(error) => Err(ResolveError::System {
                    host: name,
                    message: os_error_message(&error),
                }),
            };
            (request_id, result)
        });
    }
}

fn read_resolv_conf() -> io::Result<Vec<u8>> {
    std::fs::read(RESOLV_CONF_PATH).or_else(|error| match error.kind() {
        // On Unix, a missing file means a name server on this host.
        io::ErrorKind::NotFound if cfg!(unix) => Ok(Vec::new()),
        kind => {
            let message = format!("{RESOLV_CONF_PATH}: {}", os_error_message(&error));
            Err(io::Error::new(kind, message))
        }
    })
}

/// Why a name server gave no usable response.
#[derive(Debug, thiserror::Error)]
enum QueryError {
    #[error("i/o timeout")]
    TimedOut,
    #[error("{}", os_error_message(.0))]
    Io(io::Error),
    #[error("the server responded with {0}")]
    Rcode(Rcode),
    #[error("the server is not authoritative for the name, and offers no recursion")]
    Referral,
    #[error("the response is malformed")]
    Malformed,
}

impl QueryError {
    /// Whether the server works, but does not resolve this name.
    const fn is_rejection(&self) -> bool {
        matches!(self, Self::Rcode(_) | Self::Referral)
    }
}

impl From<io::Error> for QueryError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::TimedOut,
            _ => Self::Io(error),
        }
    }
}

/// The targets in a response; `None` if the name has no SRV records.
type Targets = Option<Vec<HostPort>>;

/// How a query is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transport {
    UdpWithEdns,
    Udp,
    Tcp,
}

/// The settings from `resolv.conf`, for the duration of one lookup.
#[derive(Debug)]
struct StubResolver {
    /// Never empty. The server that responded last comes first, so a dead server costs one timeout
    /// per lookup.
    servers: Vec<SocketAddr>,
    search_domains: Vec<String>,
    /// A name with fewer dots is tried with the search domains first.
    ndots: usize,
    round_timeouts: [Duration; 2],
    /// The second round does without EDNS, because some firewalls drop such queries, or the
    /// fragments of the response.
    round_transports: [Transport; 2],
}

impl StubResolver {
    /// Reads the text of a `resolv.conf`. As in the C library, unknown and invalid lines are
    /// ignored, and the default search list is the domain of `host_name`.
    fn new(resolv_conf: &str, host_name: &str) -> Self {
        let mut servers = Vec::new();
        let own_domain = host_name.trim_end_matches('.').split_once('.');
        let mut search_domains = Vec::from_iter(own_domain.map(|(_, domain)| domain.to_owned()));
        let mut ndots = 1;
        let mut round_timeouts = ROUND_TIMEOUTS;
        let mut round_transports = [Transport::UdpWithEdns, Transport::Udp];
        for line in resolv_conf.lines() {
            let words = line.split_whitespace();
            let mut words = words.take_while(|word| !word.starts_with(['#', ';']));
            match words.next() {
                Some("nameserver") => {
                    let host = words.next().unwrap_or_default().to_owned();
                    let server = HostPort {
                        host,
                        port: DNS_PORT,
                    };
                    if !server.is_hostname() && !server.host.is_empty() {
                        servers.extend(server.resolve());
                    }
                }
                Some("search" | "domain") => {
                    let domains = words.map(|domain| domain.trim_end_matches('.'));
                    search_domains = domains.map(str::to_owned).collect();
                }
                Some("options") => {
                    for option in words {
                        let (name, value) = option.split_once(':').unwrap_or((option, ""));
                        match (name, value.parse::<u8>()) {
                            ("ndots", Ok(count)) => ndots = count.into(),
                            ("timeout", Ok(secs)) => {
                                let secs = u64::from(secs).clamp(1, TIMEOUT_SECS_MAX);
                                round_timeouts[1] = Duration::from_secs(secs);
                            }
                            // The names in glibc, FreeBSD and OpenBSD.
                            ("use-vc" | "usevc" | "tcp", _) => {
                                round_transports = [Transport::Tcp; 2]
                            }
                            _ => {}
                        }
                    }
                }
                _ => {}
            }
        }
        servers.truncate(SERVERS_MAX);
        if servers.is_empty() {
            servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        Self {
            servers,
            search_domains,
            ndots,
            round_timeouts,
            round_transports,
        }
    }

    /// The names to try for `name`, in order and without the final dot.
    fn candidate_names(&self, name: &str) -> Vec<String> {
        if let Some(absolute_name) = name.strip_suffix('.') {
            return vec![absolute_name.to_owned()];
        }
        let domains = self.search_domains.iter();
        let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let is_tried_last = name.matches('.').count() < self.ndots;
        if is_tried_last {
            names.push(name.to_owned());
        } else {
            names.insert(0, name.to_owned());
        }
        names
    }

    /// Tries the candidate names until one has SRV records.
    fn lookup(mut self, name: &str) -> Result<Vec<HostPort>, ResolveError> {
        let mut message = "no SRV records".to_owned();
        let candidates = self.candidate_names(name);
        for candidate in candidates.iter().filter_map(|name| name_from_text(name)) {
            match self.ask_servers(&Question::new_in(candidate, Rtype::SRV)) {
                Ok(None) => {}
                Ok(Some(targets)) if targets.is_empty() => {
                    "the SRV records have no usable target".clone_into(&mut message);
                    break;
                }
                Ok(Some(targets)) => return Ok(targets),
                Err((server, error)) => {
                    message = format!("name server {server}: {error}");
                    // A server that refuses or cannot resolve one search domain may serve the next.
                    if !error.is_rejection() && !matches!(error, QueryError::TimedOut) {
                        break;
                    }
                }
            }
        }
        let host = name.to_owned();
        Err(ResolveError::System { host, message })
    }

    /// Asks one server after the other.
    fn ask_servers(&mut self, question: &Question) -> Result<Targets, (SocketAddr, QueryError)> {
        let mut failure = None;
        let mut is_rejected = false;
        for (timeout, transport) in self.round_timeouts.into_iter().zip(self.round_transports) {
            for (index, server) in self.servers.clone().into_iter().enumerate() {
                let error = match ask_server(server, question, transport, timeout) {
                    Ok(targets) => {
                        self.servers.swap(0, index);
                        return Ok(targets);
                    }
                    Err(error) => error,
                };
                // A server's own error says more than the silence of another.
                if !is_rejected {
                    is_rejected = error.is_rejection();
                    failure = Some((server, error));
                }
            }
            // Only silence is worth a second round.
            if is_rejected {
                break;
            }
        }
        failure.map_or(Ok(None), Err)
    }
}

/// Sends one query, and repeats it over TCP if the response is truncated. Each exchange gets
/// `timeout`.
fn ask_server(
    server: SocketAddr,
    question: &Question,
    transport: Transport,
    timeout: Duration,
) -> Result<Targets, QueryError> {
    let id: u16 = system_random().random();
    let mut query = begin_message(DATAGRAM_BYTES_MAX.into());
    query.header_mut().set_id(id);
    query.header_mut().set_rd(true);
    query.push(question).map_err(|_| QueryError::Malformed)?;
    let mut query = query.additional();
    if transport == Transport::UdpWithEdns {
        let opt_result = query.opt(|opt| {
            opt.set_udp_payload_size(DATAGRAM_BYTES_MAX);
            Ok(())
        });
        opt_result.map_err(|_| QueryError::Malformed)?;
    }
    let query = query.finish();
    let response = match transport {
        Transport::Tcp => exchange_over_tcp(server, &query, timeout)?,
        _ => exchange_over_udp(server, &query, timeout, |response| {
            rejection(response, id, question).is_some()
                || begin_response(response, id, question).is_some()
        })?,
    };
    match rejection(&response, id, question) {
        // The server does not know EDNS.
        Some(Rcode::FORMERR | Rcode::NOTIMP) if transport == Transport::UdpWithEdns => {
            return ask_server(server, question, Transport::Udp, timeout);
        }
        Some(rcode) => return Err(QueryError::Rcode(rcode)),
        None => {}
    }
    let (header, reader) = begin_response(&response, id, question).ok_or(QueryError::Malformed)?;
    let targets = read_targets(header, reader);
    let is_truncated = header.header().tc() || response.len() > DATAGRAM_BYTES_MAX.into();
    if transport == Transport::Tcp || !is_truncated {
        return targets;
    }
    // If TCP is blocked, the targets that did fit into the datagram are enough to find the cluster.
    ask_server(server, question, Transport::Tcp, timeout).or_else(|error| match targets {
        Ok(Some(targets)) if !targets.is_empty() => Ok(Some(targets)),
        _ => Err(error),
    })
}

/// Returns the first datagram that `is_response` accepts. An oversized one is cut to one byte more
/// than the maximum.
fn exchange_over_udp(
    server: SocketAddr,
    query: &[u8],
    timeout: Duration,
    is_response: impl Fn(&[u8]) -> bool,
) -> Result<Vec<u8>, QueryError> {
    let local_ip = match server {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind(SocketAddr::new(local_ip, 0))?;
    socket.connect(server)?;
    socket.send(query)?;
    let deadline = Instant::now() + timeout;
    let mut buffer = vec![0; usize::from(DATAGRAM_BYTES_MAX) + 1];
    loop {
        socket.set_read_timeout(Some(time_until(deadline)?))?;
        let len = received_len(socket.recv(&mut buffer))?.unwrap_or(0);
        if let Some(response) = buffer.get(..len).filter(|datagram| is_response(datagram)) {
            return Ok(response.to_vec());
        }
    }
}

fn exchange_over_tcp(
    server: SocketAddr,
    query: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, QueryError> {
    let deadline = Instant::now() + timeout;
    let mut stream = TcpStream::connect_timeout(&server, timeout)?;
    // The query has at most 271 bytes, so its length fits into the prefix, and the write does not
    // block.
    stream.write_all(&[&(query.len() as u16).to_be_bytes(), query].concat())?;
    let mut len_prefix = [0; 2];
    read_before(deadline, &mut stream, &mut len_prefix)?;
    let mut response = vec![0; u16::from_be_bytes(len_prefix).into()];
    read_before(deadline, &mut stream, &mut response)?;
    Ok(response)
}

fn time_until(deadline: Instant) -> Result<Duration, QueryError> {
    let remaining = deadline.checked_duration_since(Instant::now());
    let remaining = remaining.filter(|remaining| !remaining.is_zero());
    remaining.ok_or(QueryError::TimedOut)
}

/// Returns `None` if a signal interrupted the read. The kernel does not restart a read that has a
/// timeout.
fn received_len(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(None),
        result => result.map(Some),
    }
}

/// Fills `buffer`. Unlike a timeout for each read, the deadline also ends a response that trickles
/// in.
fn read_before(
    deadline: Instant,
    stream: &mut TcpStream,
    mut buffer: &mut [u8],
) -> Result<(), QueryError> {
    while !buffer.is_empty() {
        stream.set_read_timeout(Some(time_until(deadline)?))?;
        match received_len(stream.read(buffer))? {
            Some(0) => return Err(QueryError::Malformed),
            len => buffer = buffer.get_mut(len.unwrap_or(0)..).unwrap_or_default(),
        }
    }
    Ok(())
}

/// Returns the code with which `message` rejects this query. Such a response may omit the question,
/// as Unbound's does for a client that it refuses.
fn rejection(message: &[u8], id: u16, question: &Question) -> Option<Rcode> {
    const CODES: [Rcode; 4] = [
        Rcode::FORMERR,
        Rcode::SERVFAIL,
        Rcode::NOTIMP,
        Rcode::REFUSED,
    ];
    let (header, mut reader) = MessageReader::new(message)?;
    let rcode = header.header().rcode();
    let is_rejection = header.header().qr()
        && header.header().id() == id
        && CODES.contains(&rcode)
        && reader
            .read_question()
            .is_none_or(|asked| header.counts().qdcount() == 0 || asked == *question);
    is_rejection.then_some(rcode)
}

/// Returns the header and a reader for the records, if `message` is the response to this query.
fn begin_response<'a>(
    message: &'a [u8],
    id: u16,
    question: &Question,
) -> Option<(HeaderSection, MessageReader<'a>)> {
    let (header, mut reader) = MessageReader::new(message)?;
    let is_response = header.header().qr()
        && header.header().id() == id
        && header.counts().qdcount() == 1
        && reader.read_question()? == *question;
    is_response.then_some((header, reader))
}

/// Reads the targets from a response.
fn read_targets(
    header: HeaderSection,
    mut reader: MessageReader<'_>,
) -> Result<Targets, QueryError> {
    match header.header().rcode() {
        Rcode::NOERROR => {}
        Rcode::NXDOMAIN => return Ok(None),
        rcode => return Err(QueryError::Rcode(rcode)),
    }
    // An empty answer from such a server does not show that the name has no records.
    if header.counts().ancount() == 0 && !header.header().aa() && !header.header().ra() {
        return Err(QueryError::Referral);
    }
    // The owner of a record is not checked, because it differs from the question after a CNAME.
    let mut services = Vec::new();
    for _ in 0..header.counts().ancount() {
        let record = match reader.read_record() {
            Some(record) => record,
            None if header.header().tc() => break,
            None => return Err(QueryError::Malformed),
        };
        if let Rdata::Srv(service) = record.into_data() {
            services.push(service);
        }
    }
    if services.is_empty() {
        return Ok(None);
    }
    // The target "." says that the service is not available.
    services.retain(|service| {
        let target = service.target();
        service.port() != 0 && labels(target).next().is_some() && labels(target).all(is_dns_label)
    });
    let other_records: Vec<Record> = std::iter::from_fn(|| reader.read_record()).collect();
    let mut targets = Vec::new();
    for service in &services {
        let target = service.target();
        let port = service.port();
        let first_index = targets.len();
        for record in &other_records {
            if let Rdata::Address(ip) = record.data()
                && record.owner() == target
            {
                targets.push(SocketAddr::new(*ip, port).into());
            }
        }
        if targets.len() == first_index {
            // The final dot keeps the system resolver from trying the search domains.
            let bytes = labels(target).flat_map(|label| label.iter().chain(b"."));
            let mut host: String = bytes.map(|byte| char::from(*byte)).collect();
            // Some registries write an IPv4 address as the target, although RFC 2782 requires a
            // name.
            if host.trim_end_matches('.').parse::<Ipv4Addr>().is_ok() {
                host.pop();
            }
            targets.push(HostPort { host, port });
        }
        if targets.len() >= ADDRESSES_MAX {
            targets.truncate(ADDRESSES_MAX);
            break;
        }
    }
    Ok(Some(targets))
}
