//! Checks all agents of a benchmark before the first run, so that a wrong address costs no
//! measurement.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::client::{ClientError, ClientOptions, RpcClient};
use crate::model::{Member, MemberStatus};
use crate::tools::bench::{BenchPlan, Workload};
use crate::tools::cli::error::bench::{BenchFailure, BenchUsageError};
use crate::tools::cli::rpc::{POLL_INTERVAL, rpc_error_with_prefix};
use crate::tools::cli::{CliError, Result, fail};

/// How long the main agent may take to learn of a member that has just joined through another one.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if a plan is invalid, if an agent is unusable, or if the senders and listeners of a plan
/// are not in one cluster.
pub(super) fn check_agents(plans: &[BenchPlan]) -> Result {
    // A run connects to a single agent before it measures anything.
    if let [plan] = plans
        && plan.senders.is_empty()
        && plan.listeners.is_empty()
    {
        return Ok(());
    }
    for plan in plans {
        plan.validated()
            .map_err(|error| CliError::Usage(BenchUsageError::Plan(error).into()))?;
    }
    for plan in plans {
        check_access(plan, &plan.agent)?;
        for agent in plan.senders.iter().chain(&plan.listeners) {
            check_access(plan, agent)?;
            // Without listeners, the senders may be unrelated agents.
            if !plan.listeners.is_empty() {
                check_membership(&plan.agent, agent)?;
            }
        }
    }
    Ok(())
}

/// Checks that an agent is reachable, and accepts the auth token.
fn check_access(plan: &BenchPlan, agent: &ClientOptions) -> Result {
    // These workloads need only a handshake, so they work without the token.
    let needs_token = !plan.has_workload(Workload::Connect) && !plan.has_workload(Workload::Idle);
    let client = RpcClient::connect(agent).wait();
    match client.and_then(|client| client.stats().wait()) {
        Ok(_) => Ok(()),
        Err(ClientError::Agent { .. }) if !needs_token => Ok(()),
        Err(error) => Err(error_at(agent)(error)),
    }
}

/// Checks that `main_agent` lists the node of `agent` as alive. The addresses must match too,
/// because two clusters often use the same names.
fn check_membership(main_agent: &ClientOptions, agent: &ClientOptions) -> Result {
    let client = connect(agent)?;
    let name = client.name().wait().map_err(error_at(agent))?;
    let gossip_addr = find_live_member(&client, &name).map_err(error_at(agent))?;

    let main_client = connect(main_agent)?;
    let deadline = Instant::now() + MEMBERSHIP_TIMEOUT;
    loop {
        let listed_addr = find_live_member(&main_client, &name).map_err(error_at(main_agent))?;
        if listed_addr.is_some() && listed_addr == gossip_addr {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return fail(BenchFailure::NotAMember {
                name,
                address: agent.address.clone(),
                main_address: main_agent.address.clone(),
            });
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the gossip address and port of the member `name`, if the agent lists it as alive.
fn find_live_member(client: &RpcClient, name: &str) -> Result<Option<(IpAddr, u16)>, ClientError> {
    let members = client.members().wait()?;
    let is_match = |member: &&Member| member.name() == name && member.status == MemberStatus::Alive;
    let addr = members.iter().find(is_match).map(Member::addr);
    Ok(addr.map(|addr| (addr.ip().to_canonical(), addr.port())))
}

fn connect(agent: &ClientOptions) -> Result<RpcClient> {
    RpcClient::connect(agent).wait().map_err(error_at(agent))
}

/// Returns a function that converts an RPC error into a failure that identifies the agent.
fn error_at(agent: &ClientOptions) -> impl Fn(ClientError) -> CliError {
    move |error| {
        let prefix = match error {
            // This message has the address.
            ClientError::Connect { .. } => "Error".to_owned(),
            _ => format!("Error from the agent at {}", agent.address),
        };
        rpc_error_with_prefix(&prefix)(error).into()
    }
}
