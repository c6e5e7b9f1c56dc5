//! The application's queries and requests, from their submission to their last result.
//!
//! A query waits here while the core has no capacity for it. Broadcasts are also subject to rate limits, so they wait in
//! a lane of their own, which requests overtake. The timeout of a request runs while it waits.
//!
//! Invariant: `deadlines` lists exactly the waiting requests.

use std::collections::BTreeMap;
use std::time::Instant;

use super::Core;
use super::shared::{Caller, Reply};
use super::{Error, RequestError, Response, Responses};
use crate::cluster::Output;
use crate::cluster::serf::Serf;
use crate::model::{QueryId, QueryOutcome, QueryRequest};

/// One member's response, or its name and the reason why it has sent none.
pub(super) type MemberResult = Result<Response, (String, RequestError)>;

struct Waiting {
    request: QueryRequest,
    caller: Caller,
    /// Set for a request.
    deadline: Option<Instant>,
}

#[derive(Default)]
pub(super) struct OpenQueries {
    /// The queries that wait for capacity, by sequence number. The second lane holds those that need a broadcast.
    lanes: [BTreeMap<u64, Waiting>; 2],
    /// The lane of each waiting request, by deadline and sequence number.
    deadlines: BTreeMap<(Instant, u64), usize>,
    last_seq: u64,
    queries: BTreeMap<QueryId, flume::Sender<MemberResult>>,
    requests: BTreeMap<QueryId, Reply<Response, RequestError>>,
}

impl OpenQueries {
    /// Starts a query, or queues it behind those that wait for the same capacity.
    pub(super) fn submit(
        &mut self,
        now: Instant,
        core: &mut Core,
        mut request: QueryRequest,
        caller: Caller,
    ) {
        let timeout = request
            .timeout
            .get_or_insert_with(|| core.cluster().default_query_timeout());
        let waiting = Waiting {
            deadline: matches!(caller, Caller::Request(_)).then(|| now + *timeout),
            request,
            caller,
        };
        let is_broadcast = core.cluster().needs_broadcast(&waiting.request);
        if self.lanes[usize::from(is_broadcast)].is_empty()
            && core.cluster().has_query_capacity(is_broadcast)
        {
            self.start(now, core, waiting);
        } else {
            self.enqueue(is_broadcast, waiting);
        }
    }

    fn enqueue(&mut self, is_broadcast: bool, waiting: Waiting) {
        let lane = usize::from(is_broadcast);
        self.last_seq += 1;
        if let Some(deadline) = waiting.deadline {
            self.deadlines.insert((deadline, self.last_seq), lane);
        }
        self.lanes[lane].insert(self.last_seq, waiting);
    }

    fn dequeue(&mut self, lane: usize, seq: u64) -> Option<Waiting> {
        let waiting = self.lanes[lane].remove(&seq)?;
        if let Some(deadline) = waiting.deadline {
            self.deadlines.remove(&(deadline, seq));
        }
        Some(waiting)
    }

    fn start(&mut self, now: Instant, core: &mut Core, waiting: Waiting) {
        let Waiting {
            mut request,
            caller,
            deadline,
        } = waiting;
        if caller.is_dropped() {
            return;
        }
        request.timeout = deadline.map(|deadline| deadline - now).or(request.timeout);
        match (
            core.with_cluster(now, |serf| serf.request(now, request)),
            caller,
        ) {
            (Ok(id), Caller::Query(reply)) => {
                // The core limits the number of responses to a query.
                let (sender, results) = flume::unbounded();
                self.queries.insert(id, sender);
                let _ = reply.send(Ok(Responses::new(results)));
            }
            (Ok(id), Caller::Request(reply)) => _ = self.requests.insert(id, reply),
            (Err(error), caller) => caller.fail(Error::from_cluster(error)),
        }
    }

    /// A lane whose next query can start now.
    fn ready_lane(&self, serf: &Serf) -> Option<usize> {
        (0..2).find(|lane| !self.lanes[*lane].is_empty() && serf.has_query_capacity(*lane == 1))
    }

    pub(super) fn can_start(&self, serf: &Serf) -> bool {
        self.ready_lane(serf).is_some()
    }

    /// When the next waiting request times out.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.keys().next().map(|(deadline, _)| *deadline)
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.is_empty())
    }

    /// Fails or starts one waiting query. Returns `None` if all of them must keep waiting.
    pub(super) fn advance(&mut self, now: Instant, core: &mut Core) -> Option<()> {
        if let Some((&(deadline, seq), &lane)) = self.deadlines.first_key_value()
            && deadline <= now
        {
            self.dequeue(lane, seq)?.caller.fail(Error::TimedOut);
            return Some(());
        }
        let lane = self.ready_lane(core.cluster())?;
        // Under overload, the oldest requests would all expire in flight, so the newest go first (adaptive LIFO).
        let (oldest_seq, oldest) = self.lanes[lane].first_key_value()?;
        let times = oldest.deadline.zip(oldest.request.timeout);
        let seq = match times {
            Some((deadline, timeout)) if deadline - now < timeout / 2 => {
                self.lanes[lane].keys().next_back()?
            }
            _ => oldest_seq,
        };
        let waiting = self.dequeue(lane, *seq)?;
        // A target may have turned out to be a Serf agent in the meantime.
        if lane == 0 && core.cluster().needs_broadcast(&waiting.request) {
            self.enqueue(true, waiting);
        } else {
            self.start(now, core, waiting);
        }
        Some(())
    }

    /// Forgets the waiting calls that were dropped, and stops retransmitting dropped requests.
    pub(super) fn cancel_dropped(&mut self, now: Instant, core: &mut Core) {
        for lane in &mut self.lanes {
            lane.retain(|_, waiting| !waiting.caller.is_dropped());
        }
        self.deadlines
            .retain(|(_, seq), lane| self.lanes[*lane].contains_key(seq));
        for (id, _) in self
            .requests
            .extract_if(.., |_, reply| reply.is_disconnected())
        {
            core.with_cluster(now, |serf| serf.abandon_query(now, id));
        }
    }

    /// Passes an output to the query that it belongs to, if any.
    pub(super) fn handle_output(&mut self, output: Output) {
        let (id, result) = match output {
            Output::QueryResponse {
                query,
                from: sender,
                payload,
            } => (query, Ok(Response { sender, payload })),
            Output::QueryOutcome {
                query,
                node,
                outcome,
            } => (query, outcome_result(node, *outcome)),
            Output::QueryDone { query } => {
                self.queries.remove(&query);
                (query, Err((String::new(), Error::TimedOut.into())))
            }
            _ => return,
        };
        if let Some(reply) = self.requests.remove(&id) {
            let _ = reply.send(result.map_err(|(_, error)| error));
        } else if let Some(results) = self.queries.get(&id) {
            let _ = results.send(result);
        }
    }
}

/// Translates the outcome that a member has in place of a response.
fn outcome_result(sender: String, outcome: QueryOutcome) -> MemberResult {
    match RequestError::check(outcome) {
        Ok(payload) => Ok(Response { sender, payload }),
        Err(error) => Err((sender, error)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::cluster::serf::testing::{standalone_config, standalone_node};
    use crate::model::MemoryBudget;
    use crate::node::core::NodeEvent;
    use crate::server::sessions::Sessions;

    #[test]
    fn requests_beyond_the_memory_budget_wait_and_time_out_on_time() {
        const SECOND: Duration = Duration::from_secs(1);
        let (mut now, mut config) = (Instant::now(), standalone_config("n1"));
        config.gossip.memory_budget = MemoryBudget::MIN;
        let sessions = Sessions::new(now, Default::default(), Arc::default()).unwrap();
        let mut core = Core::new(now, standalone_node(now, config), sessions);
        core.add_responder(now, 1, "echo", 16);
        let mut queries = OpenQueries::default();
        let mut submit = |timeout| {
            let (reply, result) = flume::bounded(1);
            let request = QueryRequest {
                filter_nodes: vec!["n1".into()],
                timeout: Some(timeout),
                ..QueryRequest::new("echo")
            };
            queries.submit(now, &mut core, request, Caller::Request(reply));
            result
        };
        let patient = Vec::from_iter((0..300).map(|_| submit(60 * SECOND)));
        let impatient = submit(SECOND);
        assert_eq!(queries.poll_timeout(), Some(now + SECOND));
        assert_eq!(queries.advance(now, &mut core), None);
        now += SECOND;
        queries.advance(now, &mut core);
        assert_eq!(
            impatient.try_recv(),
            Ok(Err(RequestError::unsent(Error::TimedOut)))
        );

        for _ in 0..1000 {
            now += SECOND / 1000;
            core.handle_timeout(now);
            while queries.advance(now, &mut core).is_some() {}
            while let Some(event) = core.poll_event() {
                match event {
                    NodeEvent::Request { request, .. } => {
                        core.respond(now, request.id, request.ticket, b"").unwrap();
                    }
                    NodeEvent::Output(output) => queries.handle_output(output),
                    _ => {}
                }
            }
        }
        assert!(
            patient
                .iter()
                .all(|result| matches!(result.try_recv(), Ok(Ok(_))))
        );
        assert_eq!(queries.poll_timeout(), None);
    }
}
