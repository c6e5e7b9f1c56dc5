//! Creates the cluster node from the agent's configuration: addresses, tags and limits.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use log::{info, warn};

use super::StartError;
use super::addresses::{addresses_of, choose, interface_address};
use super::config::{Config, text_of};
use super::keys;
use crate::gossip::codec::envelope::EnvelopeConfig;
use crate::gossip::codec::keyring::Keyring;
use crate::model::Tags;
use crate::node::files::regular_file;
use crate::reactor::GossipPort;
use crate::reactor::bind::cause_for_both;
use crate::serf::SerfConfig;
use crate::serf::coalesce::Coalescer;
use crate::util::address::AddrParts;

/// Binds the gossip port. Returns the port, the node's configuration, and whether gossip is encrypted.
///
/// On Debian, `/etc/hosts` maps the host's own name to a loopback address, at which every other node would contact itself. Such
/// a name in `advertise` refers to this host, so it is replaced by the bind address.
pub(super) fn open(config: &mut Config) -> Result<(GossipPort, SerfConfig, bool), StartError> {
    let mut warnings = Vec::new();
    let keyring = keys::keyring(config, &mut warnings)?;
    for warning in warnings {
        warn!("agent: {warning}");
    }
    let tags = tags(config)?;
    let port = bind(bind_address(config)?)?;
    let keyring_file = keyring.as_ref().and_then(|ring| keys::keep(config, ring));
    let encrypted = keyring.is_some();
    let bind = port.local_addr().ip();
    let mut serf = serf_config(config, keyring, tags, port.local_addr())?;
    if let Some(advertise) = config.advertise.as_mut().filter(|it| it.is_name())
        && serf.advertise.ip().is_loopback()
        && !bind.is_loopback()
    {
        serf.advertise.set_ip(announced(bind)?);
        let (ip, name) = (serf.advertise.ip(), &advertise.host);
        info!("agent: {name} resolves to a loopback address; advertising {ip} instead");
        advertise.host = bind.to_string();
    }
    serf.snapshot_path.clone_from(&config.snapshot_path);
    serf.keyring_file = keyring_file;
    Ok((port, serf, encrypted))
}

/// The address to bind for gossip.
pub(super) fn bind_address(config: &Config) -> Result<SocketAddr, StartError> {
    let mut bind = resolve("bind", &config.bind)?;
    if let Some(name) = &config.interface {
        bind.set_ip(interface_address(name, bind.ip())?);
    }
    Ok(bind)
}

/// Binds the gossip port.
pub(super) fn bind(addr: SocketAddr) -> Result<GossipPort, StartError> {
    GossipPort::bind(addr).map_err(|source| StartError::ListenGossip {
        addr,
        diagnosis: cause_for_both(addr, &source),
        source,
    })
}

/// Builds the configuration of a node that is bound to `local`, excluding the snapshot and keyring paths.
pub(super) fn serf_config(
    config: &Config,
    keyring: Option<Keyring>,
    tags: Tags,
    local: SocketAddr,
) -> Result<SerfConfig, StartError> {
    let advertise = advertised(config, local)?;
    let mut serf = SerfConfig::new(config.node_name.clone(), advertise);
    serf.tags = tags;
    serf.gossip.default_port = local.port();
    serf.protocol = config.protocol;
    serf.gossip.timing = config.timing();
    serf.gossip.memory = config.memory_budget();
    serf.gossip.envelope = EnvelopeConfig {
        label: config.gossip_label.clone(),
        keyring,
        compress: config.enable_compression,
        packet_bytes: config.packet_bytes,
        verify_incoming: config.encrypt_verify_incoming,
        verify_outgoing: config.encrypt_verify_outgoing,
        ..EnvelopeConfig::default()
    };
    serf.gossip.allowed_cidrs = config.gossip_allowed_cidrs.clone();
    let coalescer = Coalescer::new(config.coalesce_period, config.quiescent_period);
    let (period, quiescent) = (config.user_coalesce_period, config.user_quiescent_period);
    serf.coalescer = Some(coalescer.with_user_periods(period, quiescent));
    serf.snapshot_flush_interval = config.snapshot_flush_interval;
    serf.gossip.seeds = [config.start_join.clone(), config.retry_join.clone()].concat();
    serf.replay = config.replay_on_join;
    serf.tags_file.clone_from(&config.tags_file);
    serf.user_event_bytes_max = config.user_event_size_limit;
    serf.query_bytes_max = config.query_size_limit;
    serf.received_queries_max = config.received_queries_max;
    serf.event_history_bytes_max = config.event_history_bytes;
    serf.gossip.unverified.count = config.unverified_nodes_max;
    // An unverified node takes about 1 KiB.
    serf.gossip.unverified.bytes = 1024 * config.unverified_nodes_max;
    serf.query_response_bytes_max = config.query_response_size_limit;
    serf.reconnect_timeout = config.reconnect_timeout;
    serf.tombstone_timeout = config.tombstone_timeout;
    serf.broadcast_timeout = config.broadcast_timeout;
    serf.resolve_conflicts = !config.disable_name_resolution;
    serf.early_done = config.query_early_done;
    serf.coordinates = !config.disable_coordinates;
    Ok(serf)
}

/// The address that a node bound to `local` advertises.
pub(super) fn advertised(config: &Config, local: SocketAddr) -> Result<SocketAddr, StartError> {
    let advertise = match &config.advertise {
        Some(advertise) => resolve("advertise", advertise)?,
        None => local,
    };
    let port = match advertise.port() {
        0 => local.port(),
        port => port,
    };
    Ok(SocketAddr::new(announced(advertise.ip())?, port))
}

/// The IP address to advertise for a bind address. For a wildcard, chooses an address that other nodes can probably reach.
fn announced(bind: IpAddr) -> Result<IpAddr, StartError> {
    if bind.to_canonical().is_unspecified() {
        choose()
    } else {
        Ok(bind.to_canonical())
    }
}

/// Resolves a configured address. This blocks, which is acceptable during startup.
fn resolve(role: &'static str, address: &AddrParts) -> Result<SocketAddr, StartError> {
    address.resolve().map_err(|source| StartError::Resolve {
        role,
        address: address.clone(),
        source,
        is_interface: addresses_of(&address.host).is_ok(),
    })
}

/// The configured tags.
pub(super) fn tags(config: &Config) -> Result<Tags, StartError> {
    match &config.tags_file {
        Some(path) => {
            let tags = read_tags(path).map_err(|error| StartError::TagsFile {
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

/// Why a tags file could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum TagsFileError {
    #[error("cannot be read: {0}")]
    Read(io::Error),
    #[error("is not a JSON object of strings: {0}")]
    Parse(serde_json::Error),
}

/// Reads a tags file. A missing file, `null` and an empty file mean no tags, as in Serf.
fn read_tags(path: &Path) -> Result<Tags, TagsFileError> {
    let bytes = match regular_file::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Tags::new()),
        Err(error) => return Err(TagsFileError::Read(error)),
    };
    let tags: Option<BTreeMap<String, Option<String>>> =
        serde_json::from_str(&text_of(&bytes)).map_err(TagsFileError::Parse)?;
    let tags = tags.unwrap_or_default().into_iter();
    Ok(tags
        .map(|(key, value)| (key, value.unwrap_or_default()))
        .collect())
}
