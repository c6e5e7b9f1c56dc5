//! The lifecycle of the agent process: startup, the main loop, shutdown and signal handling.
//!
//! Go's runtime catches most signals whose default action is to terminate the process, so the Serf agent survives them, and this
//! agent must survive the same set. In measurements, Serf exits on SIGQUIT, SIGILL, SIGTRAP, SIGABRT, SIGBUS, SIGFPE, SIGSEGV,
//! SIGSTKFLT, SIGSYS and the first real-time signal. This agent keeps the default action for those signals.

use std::fmt;
use std::hash::RandomState;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use log::{info, warn};
use signal_hook::consts::{
    SIGALRM, SIGCHLD, SIGHUP, SIGINT, SIGIO, SIGPIPE, SIGPROF, SIGTERM, SIGUSR1, SIGUSR2,
    SIGVTALRM, SIGXCPU, SIGXFSZ,
};

use super::StartError;
use super::config::{CLIENT_AUTH_VARIABLE, Config, Pipes, RPC_AUTH_VARIABLE, Settings};
#[cfg(feature = "mdns")]
use super::discovery::Discovery;
use super::heap::Heap;
use super::log::{LogControl, install};
use super::metrics::{self, Reporter};
use super::moves::AddressWatcher;
use super::program::{Command, Exit, Program};
use super::serf_config;
use super::systemd::notify_service_manager;
use crate::node::files::{Access, replace};
use crate::node::{NodeEvent, RunError, Server};
use crate::reactor::helpers::Helpers;
use crate::reactor::{descriptor_limit, raise_descriptor_limit};
use crate::rpc::{self, Overflow, Service};
use crate::serf::{AfterLeave, Serf};
use crate::util::address::{AddrParts, RpcAddr};
use crate::util::secret::Secret;

/// Signals that are delivered to the event loop.
const WATCHED: [i32; 5] = [SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGCHLD];
/// Signals that are caught and discarded.
const DISCARDED_SIGNALS: [i32; 8] = [
    SIGALRM, SIGIO, SIGPIPE, SIGPROF, SIGUSR2, SIGVTALRM, SIGXCPU, SIGXFSZ,
];
/// Linux's power failure signal, for which `signal-hook` has no constant.
#[cfg(target_os = "linux")]
const SIGPWR: i32 = rustix::process::Signal::POWER.as_raw();
/// All real-time signals except the first, which terminates the Serf agent.
#[cfg(target_os = "linux")]
const REAL_TIME: std::ops::RangeInclusive<i32> = 35..=64;

/// Minimum file descriptor limit. With fewer descriptors, the agent could not open its sockets and files and still serve
/// clients.
pub(super) const DESCRIPTORS_MIN: u64 = 32;

/// Runs the agent until it exits. `odd` contains warnings about the flags, which are logged.
///
/// # Errors
/// Returns an error for the caller to print with [`say_last`](super::log::say_last).
pub fn run(files: &[PathBuf], flags: &Settings, odd: &[String]) -> Result<Exit, StartError> {
    catch_unused_signals()?;
    let (mut config, warnings) = Config::load(flags.clone(), files, Pipes::Read)?;
    let log = install(&config)?;
    log.say("==> Starting Serf agent...");
    info!("agent: Serf agent starting");
    raise_limit()?;
    for warning in odd.iter().chain(&warnings) {
        warn!("agent: {warning}");
    }
    let (port, serf, encrypted) = serf_config::open(&mut config)?;
    let hasher = RandomState::new();
    config.forget_key(&hasher);
    let bind_addr = port.local_addr();
    #[cfg(feature = "mdns")]
    let advertised = serf.advertise;
    let after_leave = if config.rejoin_after_leave {
        AfterLeave::Rejoin
    } else {
        AfterLeave::StayAway
    };
    let (rpc, ring) = (rpc_config(&config), Arc::clone(&log.ring));
    let server = Server::at_port(port, serf, after_leave, rpc, ring);
    let mut server = server?;
    server.node_mut().owner_stats().process = Some(metrics::process(log, &config));
    let mut program = Program::new(Instant::now(), config.clone(), server.node_mut());
    if !config.collectors.is_empty() {
        program.reporter = Some(Reporter::new(Instant::now(), &config.collectors)?);
    }
    #[cfg(feature = "http")]
    if config.http_addr.is_some() || config.metrics_addr.is_some() {
        server.serve_http(http_config(&config))?;
    }
    #[cfg(feature = "dns")]
    if config.dns_addr.is_some() {
        server.serve_dns(config.dns()?);
    }
    if let (true, Some((name, _))) = (config.rpc_auth.is_empty(), auth_token_from_environment()) {
        info!("agent: Using the RPC auth token from the environment variable {name}");
    }
    let (mut rpc_addr, mut http_addr) = (None, None);
    for (service, flag, address) in addresses(&config) {
        let listening = server.listen_for(service, &address);
        let local = listening.map_err(|source| StartError::Listen { flag, source })?;
        match service {
            Service::Rpc => {
                log.say("==> Starting Serf agent RPC...");
                rpc_addr = Some(local);
            }
            Service::Http => http_addr = Some(local),
            Service::Metrics => info!("agent: Serving metrics at http://{local}/metrics"),
            Service::Dns => {
                let domain = &config.dns_domain;
                info!("agent: Serving DNS at {local} for the domain {domain}");
            }
        }
    }
    server.watch_signals(&WATCHED)?;
    if let (Some(path), Some(rpc_addr)) = (&config.rpc_addr_file, &rpc_addr) {
        // Write atomically, because other processes wait for this file to appear.
        let written = replace(path, format!("{rpc_addr}\n").as_bytes(), Access::Public);
        written.map_err(|source| StartError::RpcAddressFile {
            path: path.clone(),
            source,
        })?;
    }
    #[cfg(feature = "mdns")]
    if let Some((discovery, port)) = Discovery::open(&config, &bind_addr.ip(), advertised)? {
        server.open_multicast(port)?;
        server.with_cluster(|serf, now| program.discover(now, serf, discovery));
    }
    let served = (rpc_addr.as_ref(), http_addr.as_ref());
    print_banner(log, &config, &bind_addr, served, encrypted);
    program.started(log);
    let daemon = Daemon {
        program,
        moves: AddressWatcher::new(&config, bind_addr, &mut server),
        heap: Heap::new(Instant::now()),
        loader: Helpers::new("config", 1, Some(server.waker())),
        sources: (flags.clone(), files.to_vec()),
        hasher,
    };
    Ok(daemon.serve(server, log)?)
}

/// Raises the file descriptor limit as far as the system allows.
///
/// # Errors
/// The resulting limit is too low.
pub(super) fn raise_limit() -> Result<(), StartError> {
    if let Err(error) = raise_descriptor_limit() {
        warn!("agent: Failed to raise the file descriptor limit: {error}");
    }
    match descriptor_limit() {
        Some(limit) if limit < DESCRIPTORS_MIN => Err(StartError::DescriptorLimit(limit)),
        _ => Ok(()),
    }
}

/// The name of the environment variable that sets the RPC auth token, and the token.
fn auth_token_from_environment() -> Option<(&'static str, Secret)> {
    let mut names = [RPC_AUTH_VARIABLE, CLIENT_AUTH_VARIABLE].into_iter();
    names.find_map(|name| {
        let key = std::env::var(name).ok().filter(|key| !key.is_empty());
        Some((name, key?.into()))
    })
}

pub(super) fn rpc_config(config: &Config) -> rpc::Config {
    let configured = Some(config.rpc_auth.clone()).filter(|key| !key.is_empty());
    let (budget, ceilings) = (config.memory_budget(), rpc::Config::default());
    rpc::Config {
        auth_key: configured.or_else(|| auth_token_from_environment().map(|(_, key)| key)),
        clients_max: config.rpc_max_clients,
        handshake_timeout: config.rpc_handshake_timeout,
        outbox_bytes_max: config.rpc_queue_bytes,
        memory_bytes_max: config.rpc_memory_bytes,
        overflow: match &*config.rpc_overflow {
            "disconnect" => Overflow::Disconnect,
            _ => Overflow::Drop,
        },
        metrics_members_max: config.metrics_members_max,
        handshakes_max: config.rpc_max_handshakes,
        filters_max: config.rpc_filters_max,
        queries_max: ceilings.queries_max.min(budget.connections()),
        request_bytes_max: ceilings.request_bytes_max.min(budget.client_bytes() / 4),
        socket_buffer_bytes: budget.socket_buffer_bytes(),
    }
}

/// The configured listeners, each as its service, flag name and address.
pub(super) fn addresses(config: &Config) -> impl Iterator<Item = (Service, &'static str, RpcAddr)> {
    let tcp = |address: &Option<AddrParts>| address.clone().map(RpcAddr::Tcp);
    let all = [
        (Service::Rpc, "rpc-addr", config.rpc_addr.clone()),
        (Service::Http, "http-addr", config.http_addr.clone()),
        (Service::Metrics, "metrics-addr", tcp(&config.metrics_addr)),
        (Service::Dns, "dns-addr", tcp(&config.dns_addr)),
    ];
    all.into_iter()
        .filter_map(|(service, flag, address)| Some((service, flag, address?)))
}

#[cfg(feature = "http")]
fn http_config(config: &Config) -> crate::http::Config {
    use rand::RngExt;
    let mut host_names = vec![config.node_name.clone(), super::config::host_name()];
    let http_addr = match &config.http_addr {
        Some(RpcAddr::Tcp(address)) => Some(address),
        _ => None,
    };
    let addresses = http_addr.into_iter().chain(&config.metrics_addr);
    host_names.extend(addresses.map(|address| address.host.clone()));
    // An address that consists of only a port has no host name.
    host_names.retain(|name| !name.is_empty());
    let run = crate::reactor::system_random().random();
    let allowed_names = config.http_allowed_names.clone();
    crate::http::Config {
        host_names,
        allowed_names,
        run,
    }
}

fn print_banner(
    log: &LogControl,
    config: &Config,
    bind_addr: &dyn fmt::Display,
    (rpc_addr, http_addr): (Option<&RpcAddr>, Option<&RpcAddr>),
    encrypted: bool,
) {
    log.say("==> Serf agent running!");
    let line = |key: &str, value: &dyn fmt::Display| log.say(&format!("{key:>31}: {value}"));
    line("Node name", &format_args!("'{}'", config.node_name));
    line("Bind addr", &format_args!("'{bind_addr}'"));
    if let Some(advertise) = &config.advertise {
        line("Advertise addr", &format_args!("'{advertise}'"));
    }
    match rpc_addr {
        Some(rpc_addr) => line("RPC addr", &format_args!("'{rpc_addr}'")),
        None => line("RPC addr", &"off"),
    }
    match http_addr {
        Some(RpcAddr::Tcp(address)) => {
            line(
                "Status page",
                &format_args!("http://{}/ui/", reachable(address)),
            );
        }
        Some(path) => line("HTTP addr", &format_args!("'{path}'")),
        None => {}
    }
    line("Encrypted", &encrypted);
    line("Snapshot", &config.snapshot_path.is_some());
    line("Profile", &config.profile);
    line("Message Compression Enabled", &config.enable_compression);
    if let Some(cluster) = &config.discover {
        line("mDNS cluster", cluster);
    }
    // This comes last, so that Serf's lines keep their positions.
    line("Version", &concat!("serfling ", env!("CARGO_PKG_VERSION")));
}

/// Replaces a wildcard with an address that a local browser can open.
fn reachable(address: &AddrParts) -> AddrParts {
    let mut address = address.clone();
    if address.is_wildcard() {
        address.host = "127.0.0.1".to_owned();
    }
    address
}

/// The process-level state around the agent's node.
struct Daemon {
    program: Program,
    moves: AddressWatcher,
    heap: Heap,
    /// Reloads the configuration on a helper thread.
    loader: Helpers<Result<Config, StartError>>,
    /// The command-line flags and the configuration file paths.
    sources: (Settings, Vec<PathBuf>),
    /// Hashes the configured [encryption key](Config::forget_key).
    hasher: RandomState,
}

impl Daemon {
    /// Runs the event loop until a client, a signal or the cluster stops the agent.
    fn serve(mut self, mut server: Server<Serf>, log: &LogControl) -> io::Result<Exit> {
        notify_service_manager("READY=1");
        log.attend();
        loop {
            self.react(&mut server);
            server.defer_stop(!self.program.is_drained());
            log.handle_timeout(Instant::now());
            if server.is_stopped() {
                break;
            }
            let due = self.program.poll_timeout().into_iter();
            let due = due.chain(self.moves.poll_timeout());
            let due = due.chain(log.poll_timeout()).min();
            match server.turn(due.map(|due| due.saturating_duration_since(Instant::now()))) {
                // `Program` has already received the eviction as an event and reacted to it.
                Ok(()) | Err(RunError::Evicted(_)) => {}
                Err(RunError::Poll(error)) => return Err(error),
            }
        }
        notify_service_manager("STOPPING=1");
        // Print the buffered log even if the agent exits before startup completes.
        log.release();
        self.program.report_unhandled();
        info!("agent: requesting serf shutdown");
        if self.program.exit == Exit::Abrupt {
            warn!("serf: Shutdown without a Leave");
        }
        info!("agent: shutdown complete");
        log.drain();
        Ok(self.program.exit)
    }

    /// Passes the node's events to `Program`, and executes the resulting commands.
    fn react(&mut self, server: &mut Server<Serf>) {
        let now = Instant::now();
        self.heap.handle_turn(now);
        let program = &mut self.program;
        if server.is_stopping() {
            program.start_draining(now);
        }
        // Handle events before timers, because a timer may be waiting for one of the events.
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::AddressesChanged => self.moves.handle_changed(now),
                event => program.handle_event(now, event, server.node_mut()),
            }
        }
        while let Some(loaded) = self.loader.poll() {
            program.handle_loaded(now, loaded, server.node_mut());
        }
        self.moves.handle_turn(now, server, program);
        program.handle_timeout(now, server.node_mut());
        loop {
            if let Some(event) = server.poll_event() {
                program.handle_event(now, event, server.node_mut());
                continue;
            }
            match program.poll_command(now, server.node_mut()) {
                Some(Command::StartChild(spec)) => server.start_child(spec),
                Some(Command::SignalChild(number, signal)) => server.signal_child(number, signal),
                #[cfg(feature = "mdns")]
                Some(Command::SendMulticast(transmit)) => server.send_multicast(&transmit),
                Some(Command::Load) => {
                    let (flags, files) = self.sources.clone();
                    let hasher = self.hasher.clone();
                    self.loader.start(move |thread| {
                        thread?;
                        let (mut config, warnings) = Config::load(flags, &files, Pipes::Refuse)?;
                        for warning in warnings {
                            warn!("agent: {warning}");
                        }
                        config.forget_key(&hasher);
                        Ok(config)
                    });
                }
                Some(Command::Stop) => {
                    program.start_draining(now);
                    server.stop();
                }
                None => break,
            }
        }
        program.save_unhandled(now, server.node_mut());
    }
}

/// Makes the process survive signals that it does not use. The signals are caught rather than ignored, because child processes
/// would inherit an ignored disposition.
pub(super) fn catch_unused_signals() -> io::Result<()> {
    let flag = Arc::new(AtomicBool::new(false));
    for signal in DISCARDED_SIGNALS {
        signal_hook::flag::register(signal, Arc::clone(&flag))?;
    }
    #[cfg(target_os = "linux")]
    for signal in [SIGPWR].into_iter().chain(REAL_TIME) {
        match signal_hook::flag::register(signal, Arc::clone(&flag)) {
            // Valgrind and QEMU reserve the last real-time signals.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            registered => drop(registered?),
        }
    }
    Ok(())
}
