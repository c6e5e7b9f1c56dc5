//! Executes the network and disk commands of simulated nodes, and schedules the results as inputs.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::{Application, Input, ScheduledEvent, Simulation};
use crate::cluster::serf::{FileCommand, Serf};
use crate::model::{NetworkCommand, ResolveError};

/// Probability that a packet to a stopped node triggers a "connection refused" error at the sender,
/// as ICMP would.
const UNREACHABLE_ERROR_RATE: f64 = 0.3;

impl<A: Application> Simulation<A> {
    /// Executes a node's pending commands until none are left, then schedules its next wakeup.
    pub fn execute_pending_commands(&mut self, node: usize) {
        let now = self.now;
        while let Some(process) = self.processes.get_mut(node).and_then(Option::as_deref_mut) {
            // Discard the flush notifications, because simulated clients poll for their own output.
            while process.core.connections_mut().poll_flush().is_some() {}
            while let Some(connection_id) = process.core.connections_mut().poll_close() {
                process.closed_connections.push(connection_id);
            }
            // Poll the file command and run the application first, because they may queue network
            // commands.
            let may_write = process.core.may_start_file_write();
            let file_command = process
                .core
                .with_cluster(now, |serf| may_write.then(|| serf.poll_file_command())?);
            let has_run = A::run(self, node);
            // The application may have killed its own process.
            let Some(process) = self.find_process_mut(node) else {
                return;
            };
            let network_command = process.core.poll_network();
            let made_progress = has_run
                || network_command.is_some()
                || file_command.is_some()
                || process.core.cluster().has_pending_file_write();
            if let Some(command) = network_command {
                match self.delayed_until(node) {
                    Some(until) => {
                        let run = self.current_run(node);
                        let delayed = ScheduledEvent::DelayedCommand { node, run, command };
                        self.queue.schedule(until, delayed);
                    }
                    None => self.execute_network_command(node, command),
                }
            }
            if let Some(command) = file_command {
                self.write_file(node, command);
            }
            if !made_progress {
                break;
            }
        }
        self.schedule_wakeup(node);
    }

    /// Executes a file command. The result is reported immediately, or after a delay if the disk is
    /// slow.
    fn write_file(&mut self, node: usize, command: FileCommand) {
        let disk = self.disks.entry(node).or_default();
        let write_result = disk.execute(command);
        if disk.latency_max.is_zero() {
            let now = self.now;
            let report_result = |serf: &mut Serf| serf.handle_file_written(now, write_result);
            self.process_mut(node).core.with_cluster(now, report_result);
        } else {
            let delay = self.rng.random_range(Duration::ZERO..=disk.latency_max);
            self.deliver_after(node, delay, Input::FileWritten(write_result));
        }
    }

    /// Performs a node's network command in the simulated network, and schedules the result as an
    /// input.
    pub(super) fn execute_network_command(&mut self, node: usize, command: NetworkCommand) {
        if let NetworkCommand::SendPacket { to, .. } | NetworkCommand::Connect { to, .. } = &command
            && !self.is_running_at(*to)
        {
            self.vacant_send_count += 1;
        }
        if let Some(wiretap) = &mut self.wiretap
            && let NetworkCommand::SendPacket { payload: bytes, .. }
            | NetworkCommand::Write { bytes, .. } = &command
        {
            wiretap.push(bytes.clone());
        }
        match command {
            NetworkCommand::SendPacket { to, payload, .. } => self.send_packet(node, to, payload),
            NetworkCommand::Resolve { request_id, host } => self.resolve(node, request_id, host),
            // The simulated DNS has no SRV records.
            NetworkCommand::ResolveSrv { request_id, name } => {
                let input = Input::Resolved(request_id, Err(ResolveError::NoSuchHost(name)));
                self.deliver_after(node, self.network.delay_max, input);
            }
            NetworkCommand::Compute(task) => {
                self.deliver_after(node, self.network.delay_max, Input::Computed(task.run()));
            }
            NetworkCommand::Connect { stream, to } => self.connect(node, stream, to),
            NetworkCommand::SetUserTimeout { stream, timeout } => {
                self.set_user_timeout(node, stream, timeout)
            }
            NetworkCommand::Write { stream, bytes } => self.write_stream(node, stream, &bytes),
            NetworkCommand::Close { stream } => {
                self.close_stream(node, stream, None);
                self.deliver_after(node, self.network.delay_max, Input::Closed(stream, None));
            }
            NetworkCommand::Reset { stream } => {
                let reset_error = Some(ErrorKind::ConnectionReset.into());
                self.close_stream(node, stream, reset_error);
            }
        }
    }

    /// Performs a DNS lookup for a node. Besides the entries of `dns_records`, `host-N` resolves to
    /// node N, and a name such as `host-0-1` resolves to several nodes.
    fn resolve(&mut self, node: usize, request_id: u64, hostname: String) {
        self.dns_lookup_count += 1;
        let mapped_node = self.dns_records.get(&*hostname);
        let hostname = mapped_node.map_or(hostname, |target| format!("host-{target}"));
        let indexes = hostname
            .strip_prefix("host-")
            .unwrap_or_default()
            .split('-');
        let ip_of = |index: &str| Ok(self.current_addr(index.parse()?).ip());
        let ips: Result<_, std::num::ParseIntError> = indexes.map(ip_of).collect();
        let ips = ips.map_err(|_| ResolveError::NoSuchHost(hostname));
        self.deliver_after(
            node,
            self.dns_delay + self.network.delay_max,
            Input::Resolved(request_id, ips),
        );
    }

    /// Sends a packet through the simulated network, which may drop, duplicate, delay or corrupt
    /// it.
    fn send_packet(&mut self, node: usize, to: SocketAddr, payload: Vec<u8>) {
        self.packets_sent += 1;
        self.bytes_sent += payload.len() as u64;
        let from = self.source_addr(node);
        let Some(peer) = self.route(node, to) else {
            return;
        };
        if !self.network.is_udp_reachable(node, peer) {
            return;
        }
        if self.attacker_node == Some(peer) {
            self.captured_packets.push((node, payload));
            return;
        }
        if self.find_process(peer).is_none() {
            if self.rng.random::<f64>() < UNREACHABLE_ERROR_RATE {
                self.deliver_after(node, self.network.delay_max, Input::Unreachable(to));
            }
            return;
        }
        let Some(link_delay) = self
            .network
            .cross_slow_links(self.now, node, peer, payload.len())
        else {
            return;
        };
        for delay in self.network.sample_packet_delays(&mut self.rng) {
            let mut payload = payload.clone();
            self.network.maybe_corrupt(&mut self.rng, &mut payload);
            self.deliver_after(peer, link_delay + delay, Input::Packet { from, payload });
        }
    }

    /// Delivers a packet with an arbitrary source address to a node, bypassing loss and partitions.
    pub fn inject_packet(&mut self, node: usize, from: SocketAddr, payload: Vec<u8>) {
        self.deliver_after(
            node,
            self.network.delay_min,
            Input::Packet { from, payload },
        );
    }
}
