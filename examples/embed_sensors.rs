//! A gateway that exposes 999 sensors to Serf's commands, although the sensors are not Serf nodes.
//!
//! Run `cargo run --example embed_sensors 127.0.0.1:7373`, then try `serf members -tag site=north`, `serf query temperature`,
//! `serf join 10.0.9.9`, `serf force-leave sensor-007` or `serf tags -set floor=2`.

use std::error::Error;
use std::net::IpAddr;
use std::time::Instant;

use serfling::address::RpcAddr;
use serfling::cluster::{Cluster, MemberTable, Output};
use serfling::model::{
    ClusterError, JoinFailures, Member, MemberStatus, Operation, OperationId, OperationOutcome,
    QueryId, QueryRequest,
};
use serfling::node::{Server, TERMINATION_SIGNALS};

const SENSOR_COUNT: u16 = 999;
/// Every member must have a port, although nothing connects to the sensors.
const MEMBER_PORT: u16 = 4000;

fn main() -> Result<(), Box<dyn Error>> {
    let rpc_address = std::env::args().nth(1);
    serve(&rpc_address.as_deref().unwrap_or("127.0.0.1:7373").parse()?)
}

/// Serves RPC on `rpc_addr` until a signal or a client's `leave` request stops the server.
pub(crate) fn serve(rpc_addr: &RpcAddr) -> Result<(), Box<dyn Error>> {
    let mut server = Server::new(
        Default::default(),
        SensorGateway {
            members: initial_members(),
        },
        Default::default(),
    )?;
    server.listen(rpc_addr)?;
    server.watch_signals(&TERMINATION_SIGNALS)?;
    server.run()?;
    Ok(())
}

/// A custom backend whose member table holds the gateway, as the local member, and its sensors.
struct SensorGateway {
    members: MemberTable,
}

/// Creates the gateway and the sensors, which alternate between two sites.
fn initial_members() -> MemberTable {
    let mut members = MemberTable::new(Member::alive(
        "gateway",
        [10, 0, 255, 1].into(),
        MEMBER_PORT,
    ));
    for sensor_number in 1..=SENSOR_COUNT {
        let [high_octet, low_octet] = sensor_number.to_be_bytes();
        let site = ["north", "south"][usize::from(sensor_number % 2)];
        let name = format!("sensor-{sensor_number:03}");
        let sensor = Member::alive(name, [10, 0, high_octet, low_octet].into(), MEMBER_PORT);
        members.upsert(sensor.with_tags([("site", site)].into()));
    }
    members
}

impl SensorGateway {
    /// Adds a sensor for each valid IP address, and reports the other addresses as failures.
    fn join(&mut self, addresses: &[String]) -> OperationOutcome {
        let (mut joined_count, mut failures) = (0, Vec::new());
        for address in addresses {
            match address.parse::<IpAddr>() {
                Ok(ip) => {
                    self.members
                        .upsert(Member::alive(format!("sensor-{ip}"), ip, MEMBER_PORT));
                    joined_count += 1;
                }
                Err(error) => failures.push(format!("Failed to join {address}: {error}")),
            }
        }
        let failures = (!failures.is_empty()).then_some(JoinFailures(failures));
        OperationOutcome::Joined {
            joined_count,
            failures,
        }
    }

    /// Marks a sensor as having left or, with `prune`, removes it from the member list.
    fn force_leave(&mut self, name: &str, prune: bool) -> Result<(), ClusterError> {
        let Some(sensor) = self.members.get(name).cloned() else {
            return Err(ClusterError::Other(format!("there is no {name}")));
        };
        if prune {
            self.members.remove(name);
        } else {
            self.members.upsert(sensor.with_status(MemberStatus::Left));
        }
        Ok(())
    }
}

impl Cluster for SensorGateway {
    fn local_member(&self) -> &Member {
        self.members.local()
    }

    fn members_version(&self) -> u64 {
        self.members.version()
    }

    fn visit_members(&self, visit: &mut dyn FnMut(&Member)) {
        self.members.iter().for_each(visit);
    }

    fn member_count(&self) -> usize {
        self.members.len()
    }

    fn user_event(
        &mut self,
        _: Instant,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), ClusterError> {
        self.members.emit_user_event(name, payload, coalesce);
        Ok(())
    }

    /// The gateway already has every sensor's reading, so all responses are available immediately.
    fn query(&mut self, _: Instant, request: QueryRequest) -> Result<QueryId, ClusterError> {
        let (query_id, targets) = self.members.begin_query(&request)?;
        if request.name == "temperature" {
            for sensor in targets {
                self.members
                    .respond(query_id, &sensor.name, b"21.5".to_vec());
            }
        }
        self.members.end_query(query_id);
        Ok(query_id)
    }

    /// Always fails, because this backend never delivers queries to RPC clients.
    fn respond(&mut self, _: Instant, _: QueryId, _: &[u8]) -> Result<(), ClusterError> {
        Err(ClusterError::UnknownQuery)
    }

    /// Every operation completes immediately, and `poll_output` reports its outcome.
    fn start(&mut self, _: Instant, operation: Operation) -> OperationId {
        let operation_id = self.members.begin_operation();
        let outcome = match operation {
            Operation::Join { addresses, .. } => self.join(&addresses),
            Operation::Leave => OperationOutcome::Left,
            Operation::ForceLeave { node, prune } => {
                OperationOutcome::Done(self.force_leave(&node, prune))
            }
            Operation::UpdateTags(change) => {
                let tags = change.apply_to(&self.members.local().tags);
                self.members
                    .upsert(self.members.local().clone().with_tags(tags));
                OperationOutcome::Done(Ok(()))
            }
            _ => OperationOutcome::Done(Err(ClusterError::Other("sensors have no keys".into()))),
        };
        self.members.end_operation(operation_id, outcome);
        operation_id
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.members.poll_output()
    }
}
