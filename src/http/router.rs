//! Request routing and access control.
//!
//! Paths and methods follow Consul's agent API wherever there is an equivalent. Routes are kept in a single table, so that a
//! `405` response can list the allowed methods.

use std::borrow::Cow;
use std::net::IpAddr;

use percent_encoding::percent_decode;

use super::Config;
use super::request::{Fields, Head};
use super::response::{Response, bad};
use crate::sessions::{KeyCheck, Service, SessionId, Sessions};
use crate::util::address::AddrParts;
use crate::util::lossless;

/// Maximum number of query parameters in a request.
const PARAMETERS_MAX: usize = 64;

/// Methods allowed on read-only endpoints.
const GET: &str = "GET, HEAD, OPTIONS";
/// Methods allowed on endpoints with side effects.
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

/// An API endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    /// Redirects to the status page.
    ToPage,
    Page,
    /// The metrics page for Prometheus.
    Metrics,
    /// The metrics in the requested format.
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

/// An endpoint that lists all or some of the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    Members,
    Coordinates,
    /// Members that have a port, for Prometheus service discovery.
    Targets,
}

/// The routing table. If an API path ends with a slash, the rest of the request path is the endpoint's argument.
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
    /// The allowed methods, if this is an `OPTIONS` request.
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

    /// Whether this is the status page or a redirect to it. Neither requires authentication, because they reveal nothing about
    /// the cluster.
    fn is_page(&self) -> bool {
        matches!(self.endpoint, Endpoint::ToPage | Endpoint::Page)
    }
}

impl Fields {
    /// Parses a boolean parameter such as `?prune` or `?prune=true`. Returns `None` if the parameter is absent.
    pub(super) fn switch(&self, name: &str) -> Result<Option<bool>, Response> {
        self.get(name)
            .map(|value| match value {
                "" | "true" | "1" => Ok(true),
                "false" | "0" => Ok(false),
                _ => Err(bad(format!("{name} must be true or false"))),
            })
            .transpose()
    }

    /// Parses a boolean parameter that defaults to `false`.
    pub(super) fn is_on(&self, name: &str) -> Result<bool, Response> {
        Ok(self.switch(name)?.unwrap_or_default())
    }
}

/// Finds the endpoint for a method and a target.
pub(super) fn route(method: &str, target: &str) -> Result<Route, Response> {
    let target = without_origin(target);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    // A proxy that rewrites `/serf` to `/` produces a double slash.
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

/// Strips the origin from an absolute-form target, which proxies may send (RFC 9112, section 3.2.2).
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

/// Percent-decodes a path segment or parameter. Names can contain arbitrary bytes, so invalid UTF-8 is preserved.
fn decode(text: &str) -> String {
    match Cow::from(percent_decode(text.as_bytes())) {
        Cow::Borrowed(bytes) => lossless::from_bytes(bytes).into_owned(),
        Cow::Owned(bytes) => lossless::from_bytes(&bytes).into_owned(),
    }
}

// Access control: authentication, and protection against cross-site request forgery and DNS rebinding.
//
// A browser lets any page send requests to any address, including localhost, and a page can repoint its own hostname to
// 127.0.0.1 after loading (DNS rebinding). Three checks block such pages even if no auth token is configured:
//
// - `Sec-Fetch-Site`, which scripts cannot set, must not indicate another site. Following a link to the status page is allowed.
// - `Origin`, which accompanies every state-changing request, must match this server. Many proxies rewrite `Host`, so a
//   same-origin `Sec-Fetch-Site`, an auth token or a configured hostname is accepted as well.
// - `Host` must be an IP address, one of this node's own hostnames, or a configured hostname, because a rebound page still sends
//   its original hostname. This check is skipped if an auth token is required, which such a page would not know. It is also
//   skipped for non-browser clients, which may use service names and aliases that the agent does not know.

impl Config {
    /// Rejects unauthorized requests. An authorized request also admits the client and resets its idle timeout.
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

    /// Whether `host` refers to this machine. Metrics collectors often use a fully qualified name that is not configured here,
    /// so on the metrics port only the first label has to match.
    fn is_own(&self, host: &str, is_api: bool) -> bool {
        // Clients on a Unix socket may send an arbitrary, unparsable host.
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

    /// Whether `host` is one of the configured allowed names.
    fn is_allowed(&self, host: &str) -> bool {
        let mut names = self.allowed_names.iter();
        names.any(|name| host.eq_ignore_ascii_case(name))
    }

    /// Rejects cross-site requests. If an auth token is required, `Origin` is not checked, because other sites do not know the
    /// token.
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
            // Old browsers send no `Origin` with a form submission.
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

/// Whether the request comes from a browser. Browsers reveal themselves through both of these headers, and a page cannot
/// suppress both.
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
    // Avoid 401, which makes browsers discard the credentials for a proxy in front of this server and prompt for them
    // repeatedly.
    Err(Response::error("403 Forbidden", message).with_header("WWW-Authenticate", "Bearer"))
}

/// The answer to another site.
fn refused(from: &str) -> Response {
    let message = format!(
        "cross-origin request from {from} rejected; if that is a reverse proxy for this agent, add its name to http_allowed_names"
    );
    Response::error("403 Forbidden", &message)
}
