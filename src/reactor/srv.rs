//! Looks up DNS SRV records (RFC 2782) for `dnssrv+` seeds. The lookup blocks, so it runs on a helper thread.
//!
//! The standard library resolves only addresses, and the resolver of the `domain` crate needs an async runtime. This module
//! is therefore a minimal stub resolver on `domain`'s messages. It reads the name servers, the search list and `ndots` from
//! `/etc/resolv.conf` for each lookup, caches nothing, and repeats a truncated query over TCP.
//!
//! Against off-path spoofing (RFC 5452), each query has a random ID and a new connected socket, whose port the kernel
//! chooses. A datagram with another ID or question is ignored, and does not end the wait.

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
use super::system_random;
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
/// How long each server may take in the first and the second round. The usual five seconds would leave too little of the
/// join's timeout for the next server.
const ROUND_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(4)];
/// Maximum size of a datagram. Without EDNS, servers should send at most 512 bytes, but some send more.
const DATAGRAM_BYTES_MAX: usize = 4096;
/// Maximum number of addresses from one response, in which many targets can share a name with many addresses.
const ADDRESSES_MAX: usize = 4096;

/// Looks up SRV records. Each result is tagged with its request ID.
pub(super) type SrvResolver = HelperPool<(u64, Result<Vec<HostPort>, ResolveError>)>;

impl SrvResolver {
    pub(super) fn for_srv_records(waker: Arc<Waker>) -> Self {
        Self::new("srv", CONCURRENT_LOOKUPS_MAX, Some(waker))
    }

    /// Starts a lookup. The result lists each target by its IP addresses if the response includes them, and otherwise by
    /// its hostname. Priorities and weights are ignored, because a join contacts all targets.
    pub(super) fn resolve_srv(&mut self, request_id: u64, name: String) {
        self.start(move |spawn_result| {
            let result = match spawn_result.and_then(|()| read_resolv_conf()) {
                Ok(text) => StubResolver::new(&String::from_utf8_lossy(&text)).lookup(&name),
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
    #[error("the response is malformed")]
    Malformed,
}

impl From<io::Error> for QueryError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::TimedOut,
            _ => Self::Io(error),
        }
    }
}

/// The settings from `resolv.conf`, for the duration of one lookup.
#[derive(Debug)]
struct StubResolver {
    /// Never empty. The server that responded last comes first, so a dead server costs one timeout per lookup.
    servers: Vec<SocketAddr>,
    search_domains: Vec<String>,
    /// A name with fewer dots is tried with the search domains first.
    ndots: usize,
    round_timeouts: [Duration; 2],
}

impl StubResolver {
    /// Reads the text of a `resolv.conf`. As in the C library, unknown and invalid lines are ignored.
    fn new(resolv_conf: &str) -> Self {
        let (mut servers, mut search_domains, mut ndots) = (Vec::new(), Vec::new(), 1);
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
                    let value = words.find_map(|word| word.strip_prefix("ndots:")?.parse().ok());
                    ndots = value.unwrap_or(ndots);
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
            round_timeouts: ROUND_TIMEOUTS,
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
        names.insert(if is_tried_last { names.len() } else { 0 }, name.to_owned());
        names
    }

    /// Tries the candidate names until one has SRV records, or no server responds.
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
                    // A server that refuses one search domain may serve the next.
                    if !matches!(error, QueryError::Rcode(_)) {
                        break;
                    }
                }
            }
        }
        let host = name.to_owned();
        Err(ResolveError::System { host, message })
    }

    /// Asks one server after the other. Returns `None` if the name has no SRV records.
    fn ask_servers(
        &mut self,
        question: &Question,
    ) -> Result<Option<Vec<HostPort>>, (SocketAddr, QueryError)> {
        let mut failure = None;
        for timeout in self.round_timeouts {
            for (index, server) in self.servers.clone().into_iter().enumerate() {
                let error = match ask_server(server, question, timeout) {
                    Ok(targets) => {
                        self.servers.swap(0, index);
                        return Ok(targets);
                    }
                    Err(error) => error,
                };
                // A server's own error says more than the silence of another.
                if !matches!(failure, Some((_, QueryError::Rcode(_)))) {
                    failure = Some((server, error));
                }
            }
            // Only silence is worth a second round.
            if matches!(failure, Some((_, QueryError::Rcode(_)))) {
                break;
            }
        }
        failure.map_or(Ok(None), Err)
    }
}

/// Sends one query over UDP, and again over TCP if the response is truncated. Each transport gets `timeout`.
fn ask_server(
    server: SocketAddr,
    question: &Question,
    timeout: Duration,
) -> Result<Option<Vec<HostPort>>, QueryError> {
    let id: u16 = system_random().random();
    let mut query = begin_message(DATAGRAM_BYTES_MAX);
    query.header_mut().set_id(id);
    query.header_mut().set_rd(true);
    query.push(question).map_err(|_| QueryError::Malformed)?;
    let query = query.finish();

    let local_ip = match server {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind(SocketAddr::new(local_ip, 0))?;
    socket.connect(server)?;
    socket.send(&query)?;
    let deadline = Instant::now() + timeout;
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        socket.set_read_timeout(Some(time_until(deadline)?))?;
        let len = received_len(socket.recv(&mut buffer))?.unwrap_or(0);
        match begin_response(buffer.get(..len).unwrap_or_default(), id, question) {
            Some((header, _)) if header.header().tc() || len == DATAGRAM_BYTES_MAX => break,
            Some((header, reader)) => return read_targets(header, reader),
            None => {}
        }
    }

    let deadline = Instant::now() + timeout;
    let mut stream = TcpStream::connect_timeout(&server, timeout)?;
    // The query has at most 271 bytes, so its length fits into the prefix, and the write does not block.
    stream.write_all(&[&(query.len() as u16).to_be_bytes(), &query[..]].concat())?;
    let mut len_prefix = [0; 2];
    read_before(deadline, &mut stream, &mut len_prefix)?;
    buffer.resize(u16::from_be_bytes(len_prefix).into(), 0);
    read_before(deadline, &mut stream, &mut buffer)?;
    let (header, reader) = begin_response(&buffer, id, question).ok_or(QueryError::Malformed)?;
    read_targets(header, reader)
}

fn time_until(deadline: Instant) -> Result<Duration, QueryError> {
    let remaining = deadline.checked_duration_since(Instant::now());
    let remaining = remaining.filter(|remaining| !remaining.is_zero());
    remaining.ok_or(QueryError::TimedOut)
}

/// Returns `None` if a signal interrupted the read. The kernel does not restart a read that has a timeout.
fn received_len(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(None),
        result => result.map(Some),
    }
}

/// Fills `buffer`. Unlike a timeout for each read, the deadline also ends a response that trickles in.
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

/// Reads the targets from a response. Returns `None` if it has no SRV records.
fn read_targets(
    header: HeaderSection,
    mut reader: MessageReader<'_>,
) -> Result<Option<Vec<HostPort>>, QueryError> {
    match header.header().rcode() {
        Rcode::NOERROR => {}
        Rcode::NXDOMAIN => return Ok(None),
        rcode => return Err(QueryError::Rcode(rcode)),
    }
    // The owner of a record is not checked, because it differs from the question after a CNAME.
    let mut services = Vec::new();
    for _ in 0..header.counts().ancount() {
        let record = reader.read_record().ok_or(QueryError::Malformed)?;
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
        let (target, port, first_index) = (service.target(), service.port(), targets.len());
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
            let host = bytes.map(|byte| char::from(*byte)).collect();
            targets.push(HostPort { host, port });
        }
        if targets.len() >= ADDRESSES_MAX {
            targets.truncate(ADDRESSES_MAX);
            break;
        }
    }
    Ok(Some(targets))
}
