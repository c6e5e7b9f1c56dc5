//! `agent -check`: a dry run of startup that collects all errors instead of stopping at the first.
//!
//! The check binds all ports at the same time, as the agent does, and then releases them. It opens the files that the agent
//! writes, or creates and removes a temporary file next to them. It is stricter than startup in two ways, because Serf
//! tolerates both: it rejects [options that can never work](Report::tolerated) and event handlers that cannot be run.
//!
//! Many errors depend on the current state of the host and may be gone by the next start; see [`StartError::may_change`].

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::fs::{Access, access};

use super::config::{Config, Pipes, Report, Settings};
#[cfg(feature = "mdns")]
use super::discovery::Discovery;
use super::syslog::Syslog;
use super::{StartError, daemon};
use super::{keys, serf_config};
use crate::client::{Client, Options};
use crate::model::JoinAddress;
use crate::node::files::{at, is_refusal, try_locking, try_replacing};
use crate::node::{ServerError, exposure};
use crate::reactor::socket::PacketSocket;
use crate::reactor::{GossipPort, Listener, bind, system_random};
use crate::rpc::Service;
use crate::serf::Serf;
use crate::util::address::{AddrParts, DEFAULT_GOSSIP_PORT, RpcAddr};
use crate::util::keepalive::connect_to_first;
use crate::util::secret::Secret;

/// Timeout for connecting to another agent and for its response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks whether an agent would start with these files and flags.
pub fn check(files: &[PathBuf], flags: &Settings) -> Report {
    let (config, mut report) = Config::examine(flags.clone(), files, Pipes::Read);
    // After an error, a default address may be standing in for the intended one, so do not bind it.
    let (has_mistakes, defaults) = (!report.problems.is_empty(), Settings::defaults());
    let is_meant = |key: &str| !has_mistakes || config.settings.text(key) != defaults.text(key);
    report.problems.append(&mut report.tolerated);
    report.try_everything(&config, &is_meant);
    report
}

impl Report {
    /// Warns if a file cannot be replaced.
    fn try_replacing(&mut self, what: &str, path: Option<&PathBuf>) {
        if let Some(path) = path
            && let Err(error) = try_replacing(path)
        {
            let (path, words) = (path.display(), bind::words(&error));
            let warning = format!("{what} cannot be saved to {path}: {words}");
            self.warnings.push(warning);
        }
    }

    fn try_everything(&mut self, config: &Config, is_meant: &dyn Fn(&str) -> bool) {
        // Exceeding the file size limit raises SIGXFSZ, which must not kill the check.
        self.take(daemon::catch_unused_signals());
        self.take(daemon::raise_limit());
        if let Some(facility) = config.syslog {
            let connected = Syslog::connect(facility);
            self.take(connected);
        }
        // An invalid key has already been reported.
        let is_wrong =
            config.encrypt_key.is_none() && config.settings.text("encrypt_key").is_some();
        let keyring = (!is_wrong).then(|| keys::keyring(config, &mut self.warnings));
        let keyring = keyring.and_then(|keyring| self.take(keyring));
        let tags = self.take(serf_config::tags(config));
        self.try_files(config);
        self.try_handlers(config);
        let has_address = config.bind != AddrParts::default() && is_meant("bind");
        let addr = has_address
            .then(|| serf_config::bind_address(config))
            .and_then(|addr| self.take(addr));
        // Keep each port bound until all are, to detect conflicts between them.
        let port = addr.and_then(|addr| self.take(serf_config::bind(addr)));
        let local = port.as_ref().map(GossipPort::local_addr).or(addr);
        // The name, tags and limits can be validated with any address.
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_GOSSIP_PORT));
        let local = local.or_else(|| (!has_address).then_some(any));
        if let Some(local) = local {
            let tags = tags.unwrap_or_default();
            let serf = serf_config::serf_config(config, keyring.flatten(), tags, local);
            if let Some(serf) = self.take(serf) {
                let made = Serf::new(Instant::now(), serf, system_random());
                self.take(made);
            }
        }
        let listeners = self.try_addresses(config, is_meant);
        #[cfg(feature = "mdns")]
        if let Some(local) = local
            && let Ok(advertised) = serf_config::advertised(config, local)
        {
            self.take(Discovery::open(config, &local.ip(), advertised));
        }
        // Close the listeners so that the following connections reach the intended agent instead of this process.
        drop(listeners);
        self.try_joining(config);
        self.excuse_running_agent(config, port.is_some());
    }

    /// Checks the files and directories that the agent writes to.
    fn try_files(&mut self, config: &Config) {
        let keyring = config.settings.keyring_path();
        self.try_replacing("changed keys", keyring.as_ref());
        self.try_replacing("tags_file: changed tags", config.tags_file.as_ref());
        match config
            .snapshot_path
            .as_ref()
            .map(|path| (path, try_replacing(path).and_then(|()| try_locking(path))))
        {
            Some((path, Err(error))) if !is_refusal(&error) => {
                let error = ServerError::Snapshot(at(path, &error));
                self.problems.push(error.into());
            }
            // The agent can start without its snapshot.
            Some((path, Err(_))) => self.try_replacing("snapshot_path: the snapshot", Some(path)),
            _ => {}
        }
        if let Some(path) = &config.rpc_addr_file
            && config.rpc_addr.is_some()
        {
            let tried = try_replacing(path);
            self.take(tried.map_err(|source| StartError::RpcAddressFile {
                path: path.clone(),
                source,
            }));
        }
    }

    /// Checks that the command of each event handler exists. The agent itself starts regardless, as Serf does.
    fn try_handlers(&mut self, config: &Config) {
        for handler in &config.event_handlers {
            if let Some(command) = command_name(&handler.script)
                && let Err(source) = find_command(command)
            {
                let command = command.to_owned();
                self.problems
                    .push(StartError::HandlerNotExecutable { command, source });
            }
        }
    }

    /// Binds the addresses of all client services. Returns the sockets, which keep the ports reserved.
    fn try_addresses(
        &mut self,
        config: &Config,
        is_meant: &dyn Fn(&str) -> bool,
    ) -> Vec<(Listener, Option<PacketSocket>)> {
        let mut held = Vec::new();
        let meant = |&(_, flag, _): &(_, &str, _)| is_meant(&flag.replace('-', "_"));
        let has_auth_key = daemon::rpc_config(config).auth_key.is_some();
        for (service, flag, address) in daemon::addresses(config).filter(meant) {
            let tried = Listener::open(&address).and_then(|listener| {
                let packets = match &address {
                    RpcAddr::Tcp(address) if service == Service::Dns => {
                        Some(PacketSocket::open(address)?)
                    }
                    _ => None,
                };
                let local = listener.local_address();
                self.warnings
                    .extend(exposure(service, &local, has_auth_key));
                Ok((listener, packets))
            });
            held.extend(self.take(tried.map_err(|source| StartError::Listen {
                flag,
                source: source.into(),
            })));
        }
        for (protocol, address) in &config.collectors {
            if let Err(error) = address.resolve() {
                let (key, words) = (protocol.key(), bind::words(&error));
                self.warnings.push(format!(
                    "{key} {address}: {words}; the agent will keep retrying"
                ));
            }
        }
        held
    }

    /// Checks that a join address is reachable, in the cases where the agent would otherwise exit. Only a real join could
    /// detect an encryption key mismatch.
    fn try_joining(&mut self, config: &Config) {
        if let Some((failures, source)) = unreachable(&config.start_join, config) {
            self.problems
                .push(StartError::JoinUnreachable { failures, source });
        }
        if let Some(attempts) = config.retry_max_attempts
            && let Some((words, _)) = unreachable(&config.retry_join, config)
        {
            let attempts = attempts.saturating_add(1);
            self.warnings.push(format!(
                "retry_join: no address is reachable ({words}); the agent would exit after {attempts} attempts (retry_max_attempts)"
            ));
        }
    }

    /// Downgrades "in use" errors to warnings if the same agent is already running, since a configuration is often checked
    /// before a reload or restart. An agent with a different name and gossip port is a real conflict.
    fn excuse_running_agent(&mut self, config: &Config, has_port: bool) {
        let Some(address) = &config.rpc_addr else {
            return;
        };
        let is_in_use = |error: &mut StartError| {
            let in_use = [io::ErrorKind::AddrInUse, io::ErrorKind::AlreadyExists];
            error.io_kind().is_some_and(|cause| in_use.contains(&cause))
        };
        let options = Options {
            connect_timeout: ANSWER_TIMEOUT,
            request_timeout: ANSWER_TIMEOUT,
            ..Options::new(address.clone())
        };
        let key = daemon::rpc_config(config).auth_key;
        let options = options.auth_key(key.as_ref().map_or("", Secret::as_str));
        if self.problems.iter_mut().any(is_in_use)
            && let Ok(mut client) = Client::connect(&options)
            && !(has_port && has_other_name(&mut client, &config.node_name))
        {
            let excused = self.problems.extract_if(.., is_in_use).map(|error| {
                format!("{error}; the agent at {address} is probably using it, which is expected if you are about to restart that agent")
            });
            self.warnings.extend(excused);
        }
    }
}

/// Returns the first word of a shell script if it is a literal command name. Returns `None` if only the shell can tell what it
/// means, as with quotes, variables, assignments and function definitions.
fn command_name(script: &str) -> Option<&str> {
    let mut words = script.split_whitespace();
    let word = words.next()?.trim_end_matches(';');
    let is_literal = |char: char| char.is_alphanumeric() || "_-+./@".contains(char);
    let defines_function = words.next().is_some_and(|next| next.starts_with('('));
    (word.chars().all(is_literal) && !defines_function).then_some(word)
}

/// Checks that the shell would find a command and be allowed to run it.
fn find_command(command: &str) -> io::Result<()> {
    if command.contains('/') {
        if Path::new(command).is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        return Ok(access(command, Access::EXEC_OK)?);
    }
    // Only the shell knows its builtins and keywords.
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"command -v "$0""#, command]);
    if shell.output()?.status.success() {
        Ok(())
    } else {
        Err(io::Error::new(io::ErrorKind::NotFound, "command not found"))
    }
}

/// Describes why none of the addresses is reachable, and returns the last error. Returns `None` if one is reachable or there
/// are none.
fn unreachable(addresses: &[String], config: &Config) -> Option<(String, io::Error)> {
    let mut failures = Vec::new();
    for text in addresses {
        // A malformed address has been reported already.
        let Ok(node) = JoinAddress::parse(text, config.bind.port) else {
            continue;
        };
        match reach(node) {
            Ok(()) => return None,
            Err(error) => failures.push((text, error)),
        }
    }
    let words = failures
        .iter()
        .map(|(text, error)| format!("{text}: {}", bind::words(error)));
    let words = words.collect::<Vec<_>>().join(", ");
    failures.pop().map(|(_, error)| (words, error))
}

/// Connects to a node over TCP, as a join does.
fn reach(node: JoinAddress) -> io::Result<()> {
    let (ips, port) = (node.ips().into_iter(), node.port);
    let mut addresses: Vec<_> = ips.map(|ip| SocketAddr::new(ip, port)).collect();
    if addresses.is_empty() {
        let host = node.host;
        addresses = (AddrParts { host, port }).resolve_all()?;
    }
    connect_to_first(&addresses, ANSWER_TIMEOUT).map(drop)
}

/// Whether the running agent reports a different node name.
fn has_other_name(client: &mut Client, name: &str) -> bool {
    let stats = client.stats().unwrap_or_default();
    let theirs = stats.get("agent").and_then(|agent| agent.get("name"));
    theirs.is_some_and(|theirs| theirs != name)
}
