//! Translates the agent's configuration into the settings of its Serf node.
//!
//! This resolves the bind and advertise addresses, binds the gossip port, and loads the keyring and the tags. Both
//! startup and `agent -check` use these steps.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use log::{info, warn};

use super::StartError;
use super::addresses::{bind_ip_on_interface, interface_addresses, select_advertise_ip};
use super::config::{Config, decode_utf8_lossy};
use super::error::TagsFileError;
use super::keys;
use crate::gossip::codec::envelope::EnvelopeConfig;
use crate::gossip::codec::keyring::Keyring;
use crate::model::Tags;
use crate::node::files::regular_file;
use crate::reactor::GossipPort;
use crate::reactor::bind::explain_gossip_bind_error;
use crate::serf::SerfConfig;
use crate::serf::coalesce::Coalescer;
use crate::util::address::HostPort;

/// Approximate memory per unverified node, which is a node that has not acked a ping from this node yet. It converts
/// `unverified_nodes_max` into a memory limit.
const BYTES_PER_UNVERIFIED_NODE: usize = 1024;

/// Everything that is needed to start the agent's node.
pub(super) struct PreparedNode {
    pub(super) gossip_port: GossipPort,
    pub(super) serf_config: SerfConfig,
    pub(super) is_encrypted: bool,
}

/// Loads the keyring and tags, binds the gossip port, and builds the node's configuration.
///
/// If the hostname in `config.advertise` resolves to an unusable loopback address, it is replaced in `config`.
pub(super) fn prepare_node(config: &mut Config) -> Result<PreparedNode, StartError> {
    let mut warnings = Vec::new();
    let keyring = keys::load_keyring(config, &mut warnings)?;
    for warning in warnings {
        warn!("agent: {warning}");
    }
    let tags = load_tags(config)?;
    let gossip_port = bind_gossip_port(resolve_bind_addr(config)?)?;
    let keyring_file = keyring
        .as_ref()
        .and_then(|keyring| keys::prepare_keyring_file(config, keyring));
    let is_encrypted = keyring.is_some();
    let bind_ip = gossip_port.local_addr().ip();
    let mut serf_config = build_serf_config(config, keyring, tags, gossip_port.local_addr())?;
    // On Debian, `/etc/hosts` maps the host's own name to a loopback address. Advertising it would make every other
    // node contact itself, so use an address derived from the bind address instead.
    if let Some(advertise) = config
        .advertise
        .as_mut()
        .filter(|address| address.is_hostname())
        && serf_config.advertise_addr.ip().is_loopback()
        && !bind_ip.is_loopback()
    {
        serf_config
            .advertise_addr
            .set_ip(advertise_ip_for(bind_ip)?);
        let (ip, hostname) = (serf_config.advertise_addr.ip(), &advertise.host);
        info!("agent: {hostname} resolves to a loopback address; advertising {ip} instead");
        // Replace the hostname, so that the address watcher does not resolve it again.
        advertise.host = bind_ip.to_string();
    }
    serf_config.snapshot_path.clone_from(&config.snapshot_path);
    serf_config.keyring_file = keyring_file;
    Ok(PreparedNode {
        gossip_port,
        serf_config,
        is_encrypted,
    })
}

/// Resolves the address to bind for gossip. If an interface is configured, the IP address is taken from that
/// interface.
pub(super) fn resolve_bind_addr(config: &Config) -> Result<SocketAddr, StartError> {
    let mut bind_addr = resolve_address("bind", &config.bind)?;
    if let Some(interface_name) = &config.interface {
        bind_addr.set_ip(bind_ip_on_interface(interface_name, bind_addr.ip())?);
    }
    Ok(bind_addr)
}

/// Binds the gossip port. The error explains how to choose a different address.
pub(super) fn bind_gossip_port(addr: SocketAddr) -> Result<GossipPort, StartError> {
    GossipPort::bind(addr).map_err(|source| StartError::ListenGossip {
        addr,
        diagnosis: explain_gossip_bind_error(addr, &source),
        source,
    })
}

/// Builds the configuration of a node that is bound to `local_addr`. The snapshot and keyring paths are left unset,
/// so that `agent -check` can create a node without touching those files.
pub(super) fn build_serf_config(
    config: &Config,
    keyring: Option<Keyring>,
    tags: Tags,
    local_addr: SocketAddr,
) -> Result<SerfConfig, StartError> {
    let advertise_addr = resolve_advertise_addr(config, local_addr)?;
    let mut serf_config = SerfConfig::new(config.node_name.clone(), advertise_addr);
    serf_config.tags = tags;
    serf_config.gossip.default_port = local_addr.port();
    serf_config.protocol_version = config.protocol;
    serf_config.gossip.timing = config.timing();
    serf_config.gossip.memory_budget = config.memory_budget();
    serf_config.gossip.envelope = EnvelopeConfig {
        label: config.gossip_label.clone(),
        keyring,
        compress: config.enable_compression,
        packet_bytes: config.packet_bytes,
        verify_incoming: config.encrypt_verify_incoming,
        verify_outgoing: config.encrypt_verify_outgoing,
        ..EnvelopeConfig::default()
    };
    serf_config.gossip.allowed_cidrs = config.gossip_allowed_cidrs.clone();
    let coalescer = Coalescer::new(config.coalesce_period, config.quiescent_period);
    let (user_coalesce_period, user_quiescent_period) =
        (config.user_coalesce_period, config.user_quiescent_period);
    serf_config.coalescer =
        Some(coalescer.with_user_periods(user_coalesce_period, user_quiescent_period));
    serf_config.snapshot_flush_interval = config.snapshot_flush_interval;
    serf_config.gossip.seeds = [config.start_join.clone(), config.retry_join.clone()].concat();
    serf_config.replay = config.replay_on_join;
    serf_config.tags_file.clone_from(&config.tags_file);
    serf_config.user_event_bytes_max = config.user_event_size_limit;
    serf_config.query_bytes_max = config.query_size_limit;
    serf_config.received_queries_max = config.received_queries_max;
    serf_config.event_history_bytes_max = config.event_history_bytes;
    serf_config.gossip.unverified_limits.count_max = config.unverified_nodes_max;
    serf_config.gossip.unverified_limits.bytes_max =
        BYTES_PER_UNVERIFIED_NODE * config.unverified_nodes_max;
    serf_config.query_response_bytes_max = config.query_response_size_limit;
    serf_config.reconnect_timeout = config.reconnect_timeout;
    serf_config.tombstone_timeout = config.tombstone_timeout;
    serf_config.broadcast_timeout = config.broadcast_timeout;
    serf_config.resolve_conflicts = !config.disable_name_resolution;
    serf_config.complete_queries_early = config.query_early_done;
    serf_config.enable_coordinates = !config.disable_coordinates;
    Ok(serf_config)
}

/// Returns the address to advertise: the `advertise` option, or else `local_addr`. A port of 0 is replaced by the
/// bound port.
pub(super) fn resolve_advertise_addr(
    config: &Config,
    local_addr: SocketAddr,
) -> Result<SocketAddr, StartError> {
    let configured_addr = match &config.advertise {
        Some(advertise) => resolve_address("advertise", advertise)?,
        None => local_addr,
    };
    let advertise_port = match configured_addr.port() {
        0 => local_addr.port(),
        port => port,
    };
    Ok(SocketAddr::new(
        advertise_ip_for(configured_addr.ip())?,
        advertise_port,
    ))
}

/// The IP address to advertise for a bind address. For a wildcard, chooses an address that other nodes can probably
/// reach.
fn advertise_ip_for(bind_ip: IpAddr) -> Result<IpAddr, StartError> {
    if bind_ip.to_canonical().is_unspecified() {
        select_advertise_ip()
    } else {
        Ok(bind_ip.to_canonical())
    }
}

/// Resolves a configured address. This blocks, which is acceptable during startup.
fn resolve_address(role: &'static str, address: &HostPort) -> Result<SocketAddr, StartError> {
    address
        .resolve()
        .map_err(|source| StartError::Unresolvable {
            role,
            address: address.clone(),
            source,
            is_interface: interface_addresses(&address.host).is_ok(),
        })
}

/// Returns the node's initial tags, from `tags_file` if it is set and from the configuration otherwise.
pub(super) fn load_tags(config: &Config) -> Result<Tags, StartError> {
    match &config.tags_file {
        Some(path) => {
            let tags = read_tags_file(path).map_err(|error| StartError::TagsFile {
                path: path.clone(),
                error,
            })?;
            info!(
                "agent: Restored {} tag(s) from {}",
                tags.len(),
                path.display()
            );
            Ok(tags)
        }
        None => Ok(config.tags.clone()),
    }
}

/// Reads a tags file. As in Serf, a missing file or a JSON `null` means no tags.
fn read_tags_file(path: &Path) -> Result<Tags, TagsFileError> {
    let contents = match regular_file::read(path) {
        Ok(contents) => contents,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Tags::new()),
        Err(error) => return Err(TagsFileError::Read(error)),
    };
    let tags: Option<BTreeMap<String, Option<String>>> =
        serde_json::from_str(&decode_utf8_lossy(&contents)).map_err(TagsFileError::Parse)?;
    let tags = tags.unwrap_or_default().into_iter();
    Ok(tags
        .map(|(name, value)| (name, value.unwrap_or_default()))
        .collect())
}
