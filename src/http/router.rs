//! Maps paths, methods and parameters to endpoints.
//!
//! Paths and methods follow Consul's agent where it has an equivalent. They are in one table, so that the answer to a
//! wrong method can list the right ones.

use std::borrow::Cow;
use std::net::IpAddr;

use percent_encoding::percent_decode;

use super::Config;
use super::request::{Fields, Head};
use super::response::{Response, bad};
use crate::sessions::{KeyCheck, Service, SessionId, Sessions};
use crate::util::address::AddrParts;
use crate::util::lossless;

/// Largest number of parameters in a request.
const PARAMETERS_MAX: usize = 64;

/// The methods of endpoints that show something.
const GET: &str = "GET, HEAD, OPTIONS";
/// The methods of endpoints that do something.
const PUT: &str = "PUT, POST, OPTIONS";

/// Parameters that Consul's clients add to any request. They are accepted and ignored. Consul's filter parameters are
/// deliberately absent, because ignoring a filter would affect more nodes than the client intends.
const CONSUL_PARAMETERS: &[&str] = &[
    "cached",
    "consistent",
    "dc",
    "index",
    "namespace",
    "ns",
    "partition",
    "peer",
    "pretty",
    "relay-factor",
    "stale",
    "token",
    "wait",
    "wan",
];

/// What a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    /// Leads to the status page.
    ToPage,
    Page,
    /// The metrics page for Prometheus.
    Metrics,
    /// The metrics in the form that the request chooses.
    AgentMetrics,
    List(Listing),
    This,
    History,
    Join,
    Leave,
    ForceLeave,
    Tags,
    FireEvent,
    Stream,
    Keyring,
    Query,
}

/// A list that has an item for each member, or for some.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    Members,
    Coordinates,
    /// Members with a port, for Prometheus.
    Targets,
}

/// The endpoints: paths with their methods. If a path of the API ends with a slash, the rest of the request's path is its
/// argument.
const ROUTES: [(&str, &str, Endpoint); 18] = [
    ("/", GET, Endpoint::ToPage),
    ("/ui", GET, Endpoint::ToPage),
    ("/ui/", GET, Endpoint::Page),
    ("/metrics", GET, Endpoint::Metrics),
    ("/v1/agent/members", GET, Endpoint::List(Listing::Members)),
    ("/v1/agent/self", GET, Endpoint::This),
    ("/v1/agent/metrics", GET, Endpoint::AgentMetrics),
    ("/v1/agent/history", GET, Endpoint::History),
    ("/v1/agent/join/", PUT, Endpoint::Join),
    ("/v1/agent/leave", PUT, Endpoint::Leave),
    ("/v1/agent/force-leave/", PUT, Endpoint::ForceLeave),
    ("/v1/agent/tags", PUT, Endpoint::Tags),
    ("/v1/event/fire/", PUT, Endpoint::FireEvent),
    ("/v1/event/stream", GET, Endpoint::Stream),
    (
        "/v1/coordinate/nodes",
        GET,
        Endpoint::List(Listing::Coordinates),
    ),
    ("/v1/operator/keyring", GET, Endpoint::Keyring),
    ("/v1/query/", PUT, Endpoint::Query),
    ("/v1/sd/prometheus", GET, Endpoint::List(Listing::Targets)),
];

/// The endpoint of a request, with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) endpoint: Endpoint,
    /// The allowed methods, if the client asks for them.
    pub(super) options: Option<&'static str>,
    /// The rest of the path: a node, an address or a name. Empty if the endpoint has no argument.
    pub(super) argument: String,
    pub(super) parameters: Fields,
}

impl Route {
    /// Rejects unknown parameters on requests that change something, so that a mistyped filter cannot widen a query.
    pub(super) fn check_parameters(&self) -> Result<(), Response> {
        let supported: &[&str] = match self.endpoint {
            Endpoint::Query => &["ack", "node", "outcomes", "relay-factor", "tag", "timeout"],
            Endpoint::FireEvent => &["coalesce"],
            Endpoint::Join => &["replay"],
            Endpoint::ForceLeave => &["prune"],
            Endpoint::Leave | Endpoint::Tags => &[],
            _ => return Ok(()),
        };
        let mut names = self.parameters.0.iter().map(|(name, _)| name.as_str());
        let is_unknown =
            |name: &&str| !supported.contains(name) && !CONSUL_PARAMETERS.contains(name);
        let Some(name) = names.find(is_unknown) else {
            return Ok(());
        };
        let advice = match (self.endpoint, supported) {
            (Endpoint::FireEvent, _) => {
                "the only parameter is coalesce. Events go to every node; use /v1/query/ to target some".to_owned()
            }
            (_, []) => "this endpoint has no parameters".to_owned(),
            _ => format!("this endpoint supports {}", supported.join(", ")),
        };
        Err(bad(format!("unknown parameter '{name}': {advice}")))
    }

    /// Whether this is the status page or leads to it. Neither needs a key, as they reveal nothing about the cluster.
    fn is_page(&self) -> bool {
        matches!(self.endpoint, Endpoint::ToPage | Endpoint::Page)
    }
}

impl Fields {
    /// A parameter such as `?prune` or `?prune=true`; `None` if it is missing.
    pub(super) fn switch(&self, name: &str) -> Result<Option<bool>, Response> {
        self.get(name)
            .map(|value| match value {
                "" | "true" | "1" => Ok(true),
                "false" | "0" => Ok(false),
                _ => Err(bad(format!("{name} must be true or false"))),
            })
            .transpose()
    }

    /// A switch that is off if it is missing.
    pub(super) fn is_on(&self, name: &str) -> Result<bool, Response> {
        Ok(self.switch(name)?.unwrap_or_default())
    }
}

/// Finds the endpoint for a method and a target.
pub(super) fn route(method: &str, target: &str) -> Result<Route, Response> {
    let target = without_origin(target);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    // Proxies that replace `/serf` with a slash leave two.
    let path = path
        .strip_prefix('/')
        .filter(|rest| rest.starts_with('/'))
        .unwrap_or(path);
    let found = ROUTES.into_iter().find_map(|(known, allowed, endpoint)| {
        let argument = if known.starts_with("/v1/") && known.ends_with('/') {
            path.strip_prefix(known).filter(|rest| !rest.is_empty())?
        } else {
            (path == known).then_some("")?
        };
        Some((endpoint, allowed, argument))
    });
    let Some((endpoint, allowed, argument)) = found else {
        let message = "not found; try /v1/agent/members, or /ui/ in a browser";
        return Err(Response::error("404 Not Found", message));
    };
    if !allowed.split(", ").any(|known| known == method) {
        let message = format!("method {method} is not allowed; use {allowed}");
        let refusal = Response::error("405 Method Not Allowed", &message);
        return Err(refusal.with_header("Allow", allowed));
    }
    Ok(Route {
        endpoint,
        options: (method == "OPTIONS").then_some(allowed),
        argument: decode(argument),
        parameters: parameters(query)?,
    })
}

/// Proxies may send a complete URL instead of a path (RFC 9112, 3.2.2).
fn without_origin(target: &str) -> &str {
    let Some(rest) = target.strip_prefix("http://") else {
        return target;
    };
    rest.find('/').and_then(|at| rest.get(at..)).unwrap_or("/")
}

fn parameters(query: &str) -> Result<Fields, Response> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let pair = |pair: &str| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let decode = |text: &str| decode(&text.replace('+', " "));
        (decode(name), decode(value))
    };
    let pairs: Vec<_> = pairs.take(PARAMETERS_MAX + 1).map(pair).collect();
    if pairs.len() > PARAMETERS_MAX {
        let message = format!("too many query parameters; the limit is {PARAMETERS_MAX}");
        return Err(bad(message));
    }
    Ok(Fields(pairs))
}

/// Decodes a part of a path or a parameter. Names may contain any bytes, so bytes that are not text are kept.
fn decode(text: &str) -> String {
    match Cow::from(percent_decode(text.as_bytes())) {
        Cow::Borrowed(bytes) => lossless::from_bytes(bytes).into_owned(),
        Cow::Owned(bytes) => lossless::from_bytes(&bytes).into_owned(),
    }
}

// Access control: the key, and protection of a local agent from pages of other sites.
//
// A browser lets any page send requests to any address, even of this machine, and a page can make its host name point
// to 127.0.0.1 after it was loaded (DNS rebinding). Three checks keep such pages out, also without a key:
//
// - `Sec-Fetch-Site`, which scripts can't change, tells which site a request comes from. Links to this server may be
//   followed.
// - `Origin`, which comes with every request that changes something, must be this server's own. Many proxies change `Host`, so
//   the word of `Sec-Fetch-Site`, a key and a configured name count as well.
// - `Host` must be an address, one of this node's own names, or a configured one. After DNS rebinding a page still sends its old name.
//   If there is a key, any name is accepted, as the page does not know the key. So it is from programs, which may use names of
//   services and aliases that the agent does not know.

impl Config {
    /// Refuses a request without permission. A client with permission may stay.
    pub(super) fn check(
        &self,
        sessions: &mut Sessions,
        id: SessionId,
        head: &Head,
        route: &Route,
    ) -> Result<(), Response> {
        let is_api = sessions.connections.service(id) == Some(Service::Http);
        if !is_api && route.endpoint != Endpoint::Metrics {
            let message =
                "not found; this address only serves /metrics, and the HTTP API is on http_addr";
            return Err(Response::error("404 Not Found", message));
        }
        let needs_key = is_api && sessions.has_auth_key();
        if !needs_key {
            self.check_host(head, is_api)?;
        }
        self.check_site(head, route, needs_key)?;
        if needs_key {
            if route.is_page() || route.options.is_some() {
                return Ok(());
            }
            check_key(sessions, id, head)?;
        }
        let permitted = sessions.connections.permit(id);
        permitted.map_err(|error| Response::error("429 Too Many Requests", &error.to_string()))
    }

    fn check_host(&self, head: &Head, is_api: bool) -> Result<(), Response> {
        let Some(host) = head.headers.get("host") else {
            return Ok(());
        };
        if !is_browser(head) || self.is_own(host, is_api) {
            return Ok(());
        }
        let message = format!(
            "Unknown host name {host}. In a browser, use the IP address{}",
            if is_api {
                ", add the name to http_allowed_names, or set rpc_auth."
            } else {
                "."
            }
        );
        Err(Response::error("403 Forbidden", &message))
    }

    /// Whether a host name is this machine's. Collectors of metrics often use it with a domain, which is rarely configured
    /// here; for them the first label counts.
    fn is_own(&self, host: &str, is_api: bool) -> bool {
        // On a Unix socket clients may send any host.
        let Ok(AddrParts { host, .. }) = AddrParts::parse(host, 0) else {
            return false;
        };
        let host = host.trim_end_matches('.');
        let label = host.split('.').next().filter(|_| !is_api);
        let is_named = |name: &String| {
            host.eq_ignore_ascii_case(name)
                || label.is_some_and(|label| label.eq_ignore_ascii_case(name))
        };
        host.parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || self.host_names.iter().any(is_named)
            || self.is_allowed(host)
    }

    /// Whether this is a configured name.
    fn is_allowed(&self, host: &str) -> bool {
        let mut names = self.allowed_names.iter();
        names.any(|name| host.eq_ignore_ascii_case(name))
    }

    /// Refuses requests from pages of other sites. Those do not know a key.
    fn check_site(&self, head: &Head, route: &Route, needs_key: bool) -> Result<(), Response> {
        let follows_link =
            head.headers.get("sec-fetch-mode") == Some("navigate") && route.is_page();
        match head.headers.get("sec-fetch-site") {
            Some("same-origin") => return Ok(()),
            None | Some("none") => {}
            Some(_) if follows_link => {}
            Some(_) => return Err(refused("another site")),
        }
        let Some(origin) = head.headers.get("origin") else {
            // Old browsers don't say from which site a form comes.
            let is_form = head.method == "POST" && is_browser(head) && !needs_key;
            return if is_form {
                Err(refused("an unknown origin"))
            } else {
                Ok(())
            };
        };
        let host = head.headers.get("host").unwrap_or_default();
        let authority = origin.split_once("://").map(|(_, authority)| authority);
        let is_own = authority.is_some_and(|authority| {
            let name = AddrParts::parse(authority, 0).map(|parts| self.is_allowed(&parts.host));
            !host.is_empty() && authority.eq_ignore_ascii_case(host) || name.unwrap_or_default()
        });
        if is_own || needs_key {
            return Ok(());
        }
        Err(refused(origin))
    }
}

/// Whether a browser sends this. All of them say so in two ways, and a page can't suppress both.
fn is_browser(head: &Head) -> bool {
    let agent = head.headers.get("user-agent").unwrap_or_default();
    agent.contains("Mozilla/") || head.headers.get("accept-language").is_some()
}

fn check_key(sessions: &mut Sessions, id: SessionId, head: &Head) -> Result<(), Response> {
    let message = match &head.token {
        None => {
            "authentication required; send the auth token (rpc_auth) as \"Authorization: Bearer TOKEN\""
        }
        Some(token) => match sessions.check_key(id, token.as_str().as_bytes()) {
            KeyCheck::Right => return Ok(()),
            KeyCheck::Wrong => "invalid auth token (rpc_auth)",
            KeyCheck::TooMany => {
                sessions.connections.finish(id);
                "too many failed authentication attempts"
            }
        },
    };
    // At 401, browsers would forget the password of a proxy before this server, and ask for it again and again.
    Err(Response::error("403 Forbidden", message).with_header("WWW-Authenticate", "Bearer"))
}

/// The answer to another site.
fn refused(from: &str) -> Response {
    let message = format!(
        "cross-origin request from {from} rejected; if that is a reverse proxy for this agent, add its name to http_allowed_names"
    );
    Response::error("403 Forbidden", &message)
}
