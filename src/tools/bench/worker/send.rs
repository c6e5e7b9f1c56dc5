//! How a worker sends commands: each client connection has `pipeline_depth` slots, and a command
//! that is due occupies one slot until it completes.

use mio::Token;
use rand::RngExt;

use super::{Worker, as_nanos_saturating};
use crate::client::Result;
use crate::tools::bench::connection::{ConnectionRole, InFlightCommand};
use crate::tools::bench::messages::EventStamp;
use crate::tools::bench::plan::Workload;

impl Worker<'_> {
    /// Whether a command could be sent now.
    ///
    /// After the schedule ends, overdue commands are sent only during the first half of the
    /// timeout, so that they still have time to complete.
    pub(super) fn can_send_command(&self, now: u64) -> bool {
        let grace_nanos = as_nanos_saturating(self.context.plan.drain_timeout) / 2;
        !self.free_slots.is_empty()
            && now < self.schedule.load_end_nanos().saturating_add(grace_nanos)
    }

    /// Sends the commands that are due, as long as there are free slots, and flushes the
    /// connections.
    pub(super) fn send_due_commands(&mut self, now: u64) -> Result<()> {
        while self.can_send_command(now)
            && let Some(due_at_nanos) = self.schedule.pop_due(now)
            && let Some(token) = self.free_slots.pop_front()
        {
            if due_at_nanos < self.slots_exhausted_until_nanos {
                self.recorder.slot_wait_count += 1;
            }
            self.queue_command(token, due_at_nanos.max(self.woke_at_nanos), now)?;
        }
        while let Some(token) = self.unflushed_tokens.pop() {
            self.connections[token].flush()?;
        }
        Ok(())
    }

    /// Appends one command to a client's write buffer and tracks it as in flight.
    fn queue_command(&mut self, token: usize, due_at_nanos: u64, now: u64) -> Result<()> {
        // Pick the workload at random, because a fixed rotation could give each client the same
        // workload every time.
        let workload_index = match self.codecs.len() {
            1 => 0,
            _ => self.rng.sample(&self.workload_weights),
        };
        let connection = &mut self.connections[token];
        let codec = &self.codecs[workload_index];
        if codec.workload == Workload::Connect
            && let ConnectionRole::Client(client) = &connection.role
        {
            let endpoint = self.context.endpoints.for_client(client.index);
            connection.start_connect(endpoint, self.poll.registry(), Token(token))?;
        }
        let ConnectionRole::Client(client) = &mut connection.role else {
            return Ok(());
        };
        let buffer = &mut connection.write_buffer;
        if buffer.is_empty() {
            self.unflushed_tokens.push(token);
        }
        let seq = client.next_seq;
        client.next_seq = seq.wrapping_add(1);
        let payload = codec.push_command(seq, &mut self.content_rng, buffer);
        let command = InFlightCommand {
            seq,
            due_at_nanos,
            sent_at_nanos: now,
            workload_index,
        };
        if codec.workload == Workload::Request {
            client.member_requests.insert(seq.into(), command);
        } else {
            client.in_flight.push_back(command);
        }
        if self.stamped_workload_index == Some(workload_index) {
            let stamp = EventStamp {
                run_id: self.context.run_id,
                client_index: client.index as u32,
                seq: client.sent_events.sent_count,
                due_at_nanos,
            };
            client.sent_events.sent_count += 1;
            stamp.encode_into(payload);
        }
        self.recorder.counters.sent += 1;
        Ok(())
    }

    /// Lets a client send another command.
    pub(super) fn release_slot(&mut self, now: u64, token: usize) {
        if self.free_slots.is_empty() {
            self.slots_exhausted_until_nanos = now;
        }
        self.free_slots.push_back(token);
    }
}
