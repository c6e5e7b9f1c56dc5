//! Member list responses, which can be several megabytes and are therefore streamed. See [`lists`](crate::sessions::lists).

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::SocketAddr;
use std::time::Instant;

use serde::Serialize;
use serde_json::json;

use super::queries::tag_filters;
use super::request::Fields;
use super::response::{Response, ResponseOptions, bad, push_list_head};
use super::router::Listing;
use super::view::{Member, NodeCoordinate, Text};
use super::{ActiveResponse, HttpServer, HttpSession};
use crate::cluster::Cluster;
use crate::model;
use crate::sessions::filter::{MemberFilter, port_of};
use crate::sessions::lists::{ListPart, write_members};
use crate::sessions::{Connections, SessionId, Sessions};
use crate::util::lossless;
use crate::util::sort;
use crate::wire::rpc::{self as message, MembersFilteredRequest};

impl Listing {
    /// Whether the list is filtered.
    pub(super) fn selects(self, parameters: &Fields) -> bool {
        let is_given = |name: &&str| parameters.get(name).is_some();
        self != Self::Members || ["name", "status", "tag"].iter().any(is_given)
    }
}

/// Returns the cache key for a list. Some lists include elapsed times, so a cached list is shared only within the same second.
pub(super) fn asked(target: &str, seconds: f64) -> Vec<u8> {
    format!("{target} {}", seconds as u64).into_bytes()
}

/// Returns the member filter for a request, or `None` to list all members.
pub(super) fn filter(
    listing: Listing,
    parameters: &Fields,
) -> Result<Option<MemberFilter>, Response> {
    Ok(match listing {
        Listing::Members if !listing.selects(parameters) => None,
        Listing::Members => Some(member_filter(parameters, "")?),
        Listing::Coordinates => Some(MemberFilter::with_coordinate()),
        // For Prometheus' `http_sd_config`. Members that have left are not scrape targets unless requested.
        Listing::Targets => {
            let filter = member_filter(parameters, "alive|leaving|failed")?;
            Some(filter.and_port(port_tag(parameters)))
        }
    })
}

/// Compiles the parameters `name`, `status` and `tag`, which have the same meaning as the flags of `members`.
fn member_filter(parameters: &Fields, default_status: &str) -> Result<MemberFilter, Response> {
    let text = message::Text::new;
    let request = MembersFilteredRequest {
        name: text(parameters.get("name").unwrap_or_default()),
        status: text(parameters.get("status").unwrap_or(default_status)),
        tags: tag_filters(parameters, text)?.into_iter().collect(),
    };
    MemberFilter::compile(&request).map_err(|error| bad(error.to_string()))
}

/// Returns the name of the tag that holds a target's port.
fn port_tag(parameters: &Fields) -> &str {
    parameters.get("port").unwrap_or("port")
}

/// A JSON list that is being sent to a client. A multipart list uses chunked encoding (RFC 9112, section 7.1), unless the
/// response is delimited by closing the connection.
#[derive(Debug)]
pub(super) struct Parts {
    listing: Listing,
    port_tag: String,
    /// The reference time for reporting how long members have had their status.
    at: Instant,
    /// See [`waits`](super::waits).
    index: u64,
    in_chunks: bool,
}

impl Parts {
    pub(super) fn new(at: Instant, listing: Listing, parameters: &Fields, index: u64) -> Self {
        Self {
            listing,
            port_tag: port_tag(parameters).to_owned(),
            at,
            index,
            in_chunks: false,
        }
    }

    /// Encodes one part of the list.
    fn write(
        &self,
        cluster: &dyn Cluster,
        members: &[model::Member],
        from: usize,
        out: &mut Vec<u8>,
    ) -> usize {
        if from == 0 {
            out.push(b'[');
        }
        let next = write_members(members, from, out, |at, member, out| {
            if at > 0 {
                out.push(b',');
            }
            self.push(cluster, member, out);
        });
        if next == members.len() {
            out.extend_from_slice(b"]\n");
        }
        next
    }

    fn push(&self, cluster: &dyn Cluster, member: &model::Member, out: &mut Vec<u8>) {
        match self.listing {
            Listing::Members => {
                let since = cluster.status_since(&member.name);
                push(out, &Member::from(member).with_status_since(self.at, since));
            }
            Listing::Coordinates => {
                let node = NodeCoordinate {
                    node: Text(&member.name),
                    segment: "",
                    // The coordinate may have been removed since the member was selected.
                    coord: cluster.coordinate(&member.name),
                };
                push(out, &node);
            }
            Listing::Targets => {
                let port = port_of(member, &self.port_tag).unwrap_or_default();
                push(out, &target(member, port));
            }
        }
    }

    /// Queues one part with its HTTP framing.
    fn send(
        &mut self,
        connections: &mut Connections,
        id: SessionId,
        form: ResponseOptions,
        part: &ListPart,
    ) {
        let ListPart {
            bytes,
            is_first,
            is_last,
        } = part;
        if *is_first {
            let length = is_last.then_some(bytes.len());
            connections.append(id, |out| push_list_head(out, form, self.index, length));
            self.in_chunks = form.keep_alive && !is_last;
        }
        if !form.head_only {
            let is_chunk = self.in_chunks && !bytes.is_empty();
            if is_chunk {
                let size = bytes.len();
                // Writing to a `Vec` cannot fail.
                let _ = connections.append(id, |out| write!(out, "{size:x}\r\n"));
            }
            connections.append_part(id, bytes);
            if is_chunk {
                connections.append(id, |out| out.extend_from_slice(b"\r\n"));
            }
            if self.in_chunks && *is_last {
                connections.append(id, |out| out.extend_from_slice(b"0\r\n\r\n"));
            }
        }
        if !form.keep_alive && (*is_last || form.head_only) {
            connections.finish(id);
        }
    }
}

impl HttpServer {
    /// Sends as many parts of a client's list as are currently available.
    pub(crate) fn send_list(
        &mut self,
        sessions: &mut Sessions,
        cluster: &dyn Cluster,
        id: SessionId,
    ) {
        let Some(HttpSession { doing, form, .. }) = self.conversations.get_mut(&id) else {
            return;
        };
        let ActiveResponse::List(parts) = doing else {
            return;
        };
        while let Some(part) = sessions.next_part(cluster, id, |members, from, out| {
            parts.write(cluster, members, from, out)
        }) {
            match part {
                Ok(part) => parts.send(&mut sessions.connections, id, *form, &part),
                Err(error) => bad(error.to_string()).send(&mut sessions.connections, id, *form),
            }
            if form.head_only {
                sessions.lists.leave(sessions.now(), id);
            }
        }
        if sessions.lists.asker(id).is_none() {
            *doing = ActiveResponse::Nothing;
        }
    }
}

fn target(member: &model::Member, port: u16) -> serde_json::Value {
    let label = |key: &str, value: &str| {
        let key = key.replace(|char: char| !char.is_ascii_alphanumeric(), "_");
        let value = lossless::shown(value).into_owned();
        (format!("__meta_serf_{key}"), value)
    };
    let tags = member.tags.iter();
    let tags = tags.map(|(key, value)| label(&format!("tag_{key}"), value));
    let own = [
        label("name", &member.name),
        label("status", member.status.as_str()),
    ];
    let labels: BTreeMap<String, String> = sort::collect(tags.chain(own));
    let target = SocketAddr::new(member.addr, port);
    json!({"targets": [target], "labels": labels})
}

fn push(out: &mut Vec<u8>, item: &impl Serialize) {
    // Writing to a `Vec` cannot fail.
    let _ = serde_json::to_writer(out, item);
}
