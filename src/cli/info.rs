//! `info`, `rtt`, `resolve` and `version`: what an agent, the cluster and this program tell about themselves.

use super::arguments::Arguments;
use super::error::{CommandError, UsageError};
use super::output::{Format, print, to_json};
use super::printable::line;
use super::rpc::{connect, own_name};
use super::texts::program;
use super::{Result, fail, wrong};
use crate::client::Client;
use crate::model::{Coordinate, VersionRange};

pub(super) fn info(arguments: &Arguments) -> Result {
    let format = Format::of(arguments)?;
    let stats = connect(arguments)?.stats()?;
    if format == Format::Json {
        print(&to_json(&stats)?);
        return Ok(());
    }
    let mut text = String::new();
    for (section, pairs) in &stats {
        text.push_str(&format!("{}:\n", line(section)));
        for (key, value) in pairs {
            text.push_str(&format!("\t{} = {}\n", line(key), line(value)));
        }
    }
    print(text.trim());
    Ok(())
}

pub(super) fn rtt(arguments: &Arguments) -> Result {
    let nodes = arguments.text_words();
    let (one, other) = match &nodes[..] {
        [one] => (one, None),
        [one, other] => (one, Some(other.clone())),
        _ => return wrong(UsageError::RttArguments),
    };
    let mut client = connect(arguments)?;
    let other = other.map_or_else(|| own_name(&mut client), Ok)?;
    let here = coordinate(&mut client, one)?;
    let there = coordinate(&mut client, &other)?;
    let Some(distance) = here.distance_to(&there) else {
        return fail(CommandError::CoordinateDimensions(one.clone(), other));
    };
    let (one, other, ms) = (line(one), line(&other), distance.as_secs_f64() * 1000.0);
    print(&format!("Estimated {one} <-> {other} rtt: {ms:.3} ms"));
    Ok(())
}

fn coordinate(client: &mut Client, node: &str) -> Result<Coordinate> {
    let coordinate = client.coordinate(node)?;
    coordinate.ok_or_else(|| CommandError::NoCoordinate(node.to_owned()).into())
}

/// Why the agent's DNS server would not resolve a name.
#[cfg(feature = "dns")]
#[derive(Debug, thiserror::Error)]
pub(super) enum ResolveFailure {
    #[error("The agent's DNS server is not enabled")]
    Disabled,
    #[error("The agent's DNS server only serves names that end in .{}", line(.domain))]
    OutsideDomain { domain: String },
    #[error("The name is ambiguous: several members have names that differ only in case")]
    Ambiguous,
    #[error("No live member has this name or tag")]
    NoLiveMember,
}

#[cfg(feature = "dns")]
impl ResolveFailure {
    pub(super) const fn hint(&self) -> &'static str {
        match self {
            Self::Disabled => "start the agent with -dns-addr",
            Self::OutsideDomain { .. } => "use NAME.node or VALUE.KEY.tag, followed by the domain",
            Self::Ambiguous => "use one of the names above",
            Self::NoLiveMember => "run `{program} members` to list names and tags",
        }
    }
}

#[cfg(feature = "dns")]
pub(super) fn resolve(arguments: &Arguments) -> Result {
    use crate::dns::name::{self, Place, QueryName};
    use crate::model::{Member, MemberStatus};
    let [name] = &arguments.text_words()[..] else {
        return wrong(UsageError::ResolveArguments);
    };
    let mut client = connect(arguments)?;
    let stats = client.stats()?;
    let stat = |section: &str, key: &str| stats.get(section)?.get(key);
    let Some(domain) = stat("process", "dns_domain") else {
        return fail(ResolveFailure::Disabled);
    };
    let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
    let local = stat("agent", "name").map_or("", |local| local);
    let Some(asked) = QueryName::parse(&name, domain, local) else {
        return fail(ResolveFailure::OutsideDomain {
            domain: domain.clone(),
        });
    };
    let members = client.members()?;
    let found = members
        .iter()
        .filter(|member| asked.matches(member) == Some(true));
    let found: Vec<&Member> = found.collect();
    let is_ambiguous = found.len() > 1 && matches!(asked.place, Place::Node(_));
    let host = if is_ambiguous {
        name::hex_node_name
    } else {
        name::of_node
    };
    for member in &found {
        let (host, addr, status) = (host(&member.name), member.addr, member.status);
        let port = asked.port(member).map(|(port, _)| format!("port {port}, "));
        let port = port.unwrap_or_default();
        print(&line(&format!("{host}{domain}: {addr}, {port}{status}")));
    }
    if is_ambiguous {
        return fail(ResolveFailure::Ambiguous);
    }
    let mut found = found.iter();
    if found.any(|member| member.status == MemberStatus::Alive) {
        return Ok(());
    }
    fail(ResolveFailure::NoLiveMember)
}

/// Serf's version that this program reports when it is called `serf`. Scripts look for the line `Serf v` with
/// three numbers after it, as HashiCorp's builds print it; Debian's package calls itself `0.8.2-dev`.
const SERF_VERSION: &str = "0.8.2";

pub(super) fn version(_: &Arguments) -> Result {
    show_version();
    Ok(())
}

pub(super) fn show_version() {
    print(&describe(program()));
}

fn describe(called: &str) -> String {
    let own = format!("serfling {}", env!("CARGO_PKG_VERSION"));
    let VersionRange { max, min, .. } = VersionRange::SERF;
    let protocol = format!("Agent Protocol: {max} (Understands back to: {min})");
    if called == "serf" {
        format!("Serf v{SERF_VERSION}\n{protocol}\n{own}")
    } else {
        format!("{own}\n{protocol}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_find_what_they_look_for() {
        let own = concat!("serfling ", env!("CARGO_PKG_VERSION"));
        let protocol = "Agent Protocol: 5 (Understands back to: 2)";
        assert_eq!(describe("serfling"), format!("{own}\n{protocol}"));
        assert_eq!(describe("serf"), format!("Serf v0.8.2\n{protocol}\n{own}"));
    }
}
