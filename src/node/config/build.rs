//! Checks a [`Config`], and turns it into the setup from which a node starts.

use std::fs::DirBuilder;
use std::io;
use std::net::SocketAddr;
#[cfg(unix)]
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rand::CryptoRng;

use super::Config;
use crate::cluster::gossip::codec::packet::PACKET_BYTES_MAX;
use crate::cluster::gossip::{ClusterLabel, Keyring};
use crate::cluster::serf::{CONFIGURABLE_EVENT_BYTES_MAX, Serf};
use crate::model::{InvalidField, InvalidValue, JoinTarget, MemoryBudget, check_in_range};
use crate::node::dispatcher::DispatcherConfig;
use crate::node::{Core, NodeSetup, SetupError, StartError};
use crate::reactor::EventLoopError;
use crate::server::connections::Service;
use crate::server::sessions::Sessions;
use crate::util::address::{DEFAULT_GOSSIP_PORT, RpcAddr};
use crate::util::byte_size::format_byte_size;
use crate::util::log::LogScope;
use crate::util::lossless::Text;

impl Config {
    /// The settings that concern the library's dispatcher instead of the protocol core.
    pub(in crate::node) fn dispatcher_config(&self) -> DispatcherConfig {
        DispatcherConfig {
            event_buffer_bytes: self.event_buffer_bytes,
            seeds: self.seeds.clone(),
            replays_on_join: self.replays_on_join,
            log_scope: LogScope::new(&self.name),
        }
    }

    /// Applies all settings, and creates the state directory.
    pub(in crate::node) fn into_setup(mut self) -> Result<NodeSetup, StartError> {
        self.state_dir = self.state_dir.map(to_absolute_dir);
        let (mut setup, state_dir) = self.into_parts()?;
        if let Some(path) = state_dir {
            if let Err(source) = create_private_dir(&path) {
                return Err(StartError::new(SetupError::StateDir { path, source }));
            }
            setup.serf.snapshot_path = Some(path.join("snapshot"));
            // Saved keys are used even without a configured key, so that omitting it does not
            // disable encryption.
            let keyring_file = path.join("keyring.json");
            if setup.encryption_key.is_some() || !is_absent(&keyring_file) {
                setup.serf.keyring_file = Some(keyring_file);
            }
        }
        Ok(setup)
    }

    /// Applies all settings except for the state directory, which is returned.
    pub(in crate::node) fn into_parts(self) -> Result<(NodeSetup, Option<PathBuf>), StartError> {
        let setup = self.to_setup().map_err(StartError::new)?;
        Ok((setup, self.state_dir))
    }

    fn to_setup(&self) -> Result<NodeSetup, InvalidField> {
        let mut setup = NodeSetup::new(self.name.clone());
        setup.serf.complete_queries_early = true;
        // The limits include the broadcast rate, which overrides the profile's.
        self.timing.apply(&mut setup.serf);
        self.apply_limits(&mut setup)?;
        setup.serf.gossip.timing.validate_options()?;
        self.apply_identity(&mut setup)?;
        self.apply_security(&mut setup)?;
        self.apply_listeners(&mut setup)?;
        Ok(setup)
    }

    fn apply_identity(&self, setup: &mut NodeSetup) -> Result<(), InvalidField> {
        setup.serf.name = Text::from_application(&self.name).into_static();
        if let Some(addr) = self.bind {
            setup.bind = addr.into();
        }
        setup.advertise = self.advertise.map(Into::into);
        for seed in &self.seeds {
            let target = JoinTarget::from(seed.as_str());
            target
                .source(DEFAULT_GOSSIP_PORT)
                .map_err(|error| malformed("seeds", error))?;
            setup.serf.gossip.seeds.push(target);
        }
        setup.serf.tags = self.tags.clone();
        setup.serf.replay = self.replays_on_join;

        if let Some(path) = &self.state_dir {
            check_not_empty("state_dir", path.as_os_str().is_empty())?;
        }
        if self.persists_tags {
            let Some(path) = &self.state_dir else {
                return Err(malformed("persist_tags", "needs a state_dir"));
            };
            setup.serf.tags_file = Some(path.join("tags.json"));
            setup.do_tags_belong_to_snapshot = true;
        }
        Ok(())
    }

    fn apply_security(&self, setup: &mut NodeSetup) -> Result<(), InvalidField> {
        if let Some(key) = &self.encryption_key {
            let Ok(key) = key.as_str().parse() else {
                let reason = "must be 16, 24 or 32 bytes in base64; see `serfling keygen`";
                return Err(malformed("encryption_key", reason));
            };
            setup.encryption_key = Some(key);
        }
        let gossip = &mut setup.serf.gossip;
        gossip.envelope.verify_incoming = !self.accepts_unencrypted;
        gossip.envelope.verify_outgoing = !self.sends_unencrypted;
        if let Some(label) = &self.label {
            check_not_empty("label", label.is_empty())?;
            let label = ClusterLabel::new(label.as_str());
            gossip.envelope.label = label.map_err(|error| malformed("label", error))?;
        }
        if let Some(networks) = &self.allowed_networks {
            check_not_empty("allowed_networks", networks.is_empty())?;
            for network in networks {
                let cidr = network
                    .parse()
                    .map_err(|error| malformed("allowed_networks", error))?;
                gossip.allowed_cidrs.push(cidr);
            }
        }
        gossip.merge_delegate = self.member_list_filter.clone();
        Ok(())
    }

    fn apply_listeners(&self, setup: &mut NodeSetup) -> Result<(), InvalidField> {
        setup.clients.auth_token = self.auth_token.clone();
        let gossip_addr = RpcAddr::Tcp(setup.bind.clone());
        if let Some(rpc_addr) = &self.rpc_addr {
            check_distinct("rpc_addr", rpc_addr, "bind", &gossip_addr)?;
            setup.listeners.push((Service::Rpc, rpc_addr.clone()));
        }
        if let Some(http_addr) = &self.http_addr {
            let http_addr = http_addr.to_listener();
            check_distinct("http_addr", &http_addr, "bind", &gossip_addr)?;
            if let Some(rpc_addr) = &self.rpc_addr {
                check_distinct("http_addr", &http_addr, "rpc_addr", rpc_addr)?;
            }
            setup.listeners.push((Service::Http, http_addr));
        }
        Ok(())
    }

    fn apply_limits(&self, setup: &mut NodeSetup) -> Result<(), InvalidField> {
        if let Some(bytes) = self.memory_budget {
            if bytes < MemoryBudget::MIN.bytes() {
                let min = format_byte_size(MemoryBudget::MIN.bytes() as u64);
                let reason = format!("must be at least {min}, got {bytes} bytes");
                return Err(malformed("memory_budget", reason));
            }
            setup.set_memory_budget(MemoryBudget::new(bytes));
        }
        let serf = &mut setup.serf;
        if let Some(bytes) = self.user_event_size_limit {
            check_in_range(
                "user_event_size_limit",
                bytes,
                1..=CONFIGURABLE_EVENT_BYTES_MAX,
            )?;
            serf.user_event_bytes_max = bytes;
        }
        if let Some(bytes) = self.query_size_limit {
            check_in_range("query_size_limit", bytes, 1..=PACKET_BYTES_MAX)?;
            serf.query_bytes_max = bytes;
        }
        if let Some(bytes) = self.query_response_size_limit {
            check_in_range("query_response_size_limit", bytes, 1..=PACKET_BYTES_MAX)?;
            serf.query_response_bytes_max = bytes;
        }
        if let Some(bytes) = self.event_buffer_bytes {
            check_in_range("event_buffer_bytes", bytes, 1..=usize::MAX)?;
        }
        if let Some(rate) = self.broadcast_rate {
            serf.gossip.timing.broadcast_rate = rate;
            serf.gossip.timing.is_broadcast_rate_strict = true;
        }
        serf.event_history_bytes_max = match self.event_history_bytes {
            Some(bytes) => bytes,
            None => {
                let rate = self.broadcast_rate.unwrap_or(0);
                serf.gossip
                    .memory_budget
                    .event_history_bytes_max_at_rate(rate)
            }
        };
        if let Some(timeout) = self.reconnect_timeout {
            serf.reconnect_timeout = timeout;
        }
        if let Some(timeout) = self.tombstone_timeout {
            serf.tombstone_timeout = timeout;
        }
        serf.reconnect_timeout_override = self.member_timeout.clone();
        Ok(())
    }
}

/// Makes the state directory independent of the working directory, which the application may change
/// later. The path stays relative if only that works, as can happen after `sudo`.
fn to_absolute_dir(path: PathBuf) -> PathBuf {
    let Ok(absolute_path) = std::path::absolute(&path) else {
        return path;
    };
    #[cfg(unix)]
    if crate::reactor::files::is_path_denied(&absolute_path.join("snapshot")) {
        return path;
    }
    absolute_path
}

/// Creates a directory and its missing parents, for their owner only.
fn create_private_dir(path: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder.recursive(true).create(path)
}

/// Whether there is certainly no file at `path`. [`Path::exists`] is also false for a dangling
/// link, and for a file in a directory that cannot be searched.
fn is_absent(path: &Path) -> bool {
    path.symlink_metadata()
        .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

fn malformed(field: &'static str, reason: impl ToString) -> InvalidField {
    InvalidField::new(field, InvalidValue::Malformed(reason.to_string()))
}

/// An empty value usually comes from an unset variable, and must not silently turn its setting off.
fn check_not_empty(field: &'static str, is_empty: bool) -> Result<(), InvalidField> {
    if is_empty {
        return Err(InvalidField::new(field, InvalidValue::EmptySetting));
    }
    Ok(())
}

/// Rejects two settings that need the same socket. Binding it twice would look as if another
/// process had it.
fn check_distinct(
    field: &'static str,
    address: &RpcAddr,
    other_field: &str,
    other: &RpcAddr,
) -> Result<(), InvalidField> {
    let is_same = match (address, other) {
        (RpcAddr::Tcp(address), RpcAddr::Tcp(other)) => {
            let hosts_overlap =
                address.host == other.host || address.is_wildcard() || other.is_wildcard();
            hosts_overlap && address.port == other.port && address.port != 0
        }
        _ => address == other,
    };
    if is_same {
        let reason = format!("{address} is already used by {other_field}; choose another address");
        return Err(malformed(field, reason));
    }
    Ok(())
}

/// Creates the core of a node that has no sockets, and that other members reach at `addr`.
pub(in crate::node) fn build_core(
    now: Instant,
    mut setup: NodeSetup,
    addr: SocketAddr,
    random: impl CryptoRng + Send + 'static,
) -> Result<Core, StartError> {
    setup.serf.advertise_addr = addr;
    // A simulated disk may have supplied the saved keys.
    let keyring = &mut setup.serf.gossip.envelope.keyring;
    if keyring.is_none() {
        *keyring = setup.encryption_key.map(Keyring::new);
    }
    let serf = Serf::new(now, setup.serf, random).map_err(EventLoopError::Serf);
    let sessions = Sessions::new(now, setup.clients, setup.log_ring).map_err(StartError::new)?;
    let mut core = Core::new(now, serf.map_err(StartError::new)?, sessions);
    core.enable_events();
    Ok(core)
}
