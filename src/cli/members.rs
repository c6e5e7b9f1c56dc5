//! `members`: lists the members once, whenever the list changes, or when there are enough of them.
//!
//! `-wait` asks every [`LOOK_UP`]. It also waits for the agent itself, for scripts that have just started one.
//!
//! `-watch` follows a stream of member events and requests the list after each, so that the agent applies the filters.
//! On a terminal each list replaces the one before; elsewhere an empty line separates them. Members are ordered by
//! name, and a list is only printed if it differs from the one before.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::arguments::Arguments;
use super::error::CommandError;
use super::output::{
    Format, Progress, columns, is_read, print, print_after, print_error, to_json, to_json_line,
};
use super::rpc::{LOOK_UP, connect};
use super::{Result, fail};
use crate::agent::config::format_duration;
use crate::agent::handlers::format_tags;
use crate::client::{Client, Stats};
use crate::model::{Member, MemberStatus, Tags};
use crate::util::sort;

/// Moves the cursor to the corner of the screen and clears it.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
pub(super) const STATUSES: [&str; 4] = ["alive", "leaving", "left", "failed"];

/// The events that change the list.
const CHANGES: &str = "member-join,member-leave,member-failed,member-update,member-reap";

/// Since when and why a member has failed, as `stats` tells it.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Failure {
    pub(super) failed_seconds: u64,
    /// The member that reported it; empty if that is unknown.
    failed_from: String,
    /// The reason, if the agent knows one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) failed_why: Option<String>,
}

impl Failure {
    /// Reads the failures of an agent's members by name. Serf's own agents do not tell them.
    pub(super) fn all(stats: &Stats) -> HashMap<String, Self> {
        let told = stats.get("failed").into_iter().flatten();
        let read = |(name, text): (&String, &String)| {
            let (seconds, rest) = text.strip_prefix("seconds=")?.split_once(" from=")?;
            let (from, why) = match rest.split_once(" why=") {
                Some((from, why)) => (from, Some(why.to_owned())),
                None => (rest, None),
            };
            let failure = Self {
                failed_seconds: seconds.parse().ok()?,
                failed_from: from.to_owned(),
                failed_why: why,
            };
            Some((name.clone(), failure))
        };
        told.filter_map(read).collect()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = format_duration(Duration::from_secs(self.failed_seconds));
        write!(f, "Failed for: {time}")?;
        match &*self.failed_from {
            "" => Ok(()),
            from => write!(f, ", reported by {from}"),
        }
    }
}

#[derive(Serialize)]
struct JsonMember<'a> {
    name: &'a str,
    addr: String,
    port: u16,
    tags: &'a Tags,
    status: &'static str,
    protocol: BTreeMap<&'static str, u8>,
    #[serde(flatten)]
    failure: Option<&'a Failure>,
}

pub(super) fn run(arguments: &Arguments) -> Result {
    let mut tags = arguments.pairs("tag")?;
    if let Some(role) = arguments.text("role") {
        print("Deprecation warning: 'Role' has been replaced with 'Tags'");
        tags.push(("role".to_owned(), role.to_owned()));
    }
    let listing = Listing {
        tags,
        status: arguments.text("status").unwrap_or_default(),
        name: arguments.text("name").unwrap_or_default(),
        format: Format::of(arguments)?,
        is_detailed: arguments.is_on("detailed"),
        is_watched: arguments.is_on("watch"),
    };
    warn_of_status(listing.status);
    if let Some(count) = arguments.number("wait") {
        let count = usize::try_from(count).unwrap_or_default();
        let members = wait(arguments, &listing, count)?;
        print(&listing.show(&members, &HashMap::new())?);
        return Ok(());
    }
    if listing.is_watched {
        return watch(arguments, &listing);
    }
    let mut client = connect(arguments)?;
    let members = listing.members(&mut client)?;
    let mut failures = HashMap::new();
    let has_failed = members.iter().any(|it| it.status == MemberStatus::Failed);
    if has_failed && (listing.is_detailed || listing.format == Format::Json) {
        failures = Failure::all(&client.stats()?);
    }
    print(&listing.show(&members, &failures)?);
    Ok(())
}

/// Warns of a word that is no status. An expression may match nothing on purpose.
fn warn_of_status(status: &str) {
    let is_word = !status.is_empty() && status.chars().all(|char| char.is_ascii_alphanumeric());
    if is_word && !STATUSES.contains(&status) {
        let statuses = STATUSES.join(", ");
        print_error(&format!(
            "Warning: no member has the status {status:?}; valid statuses are {statuses}"
        ));
    }
}

/// The filters and the form of the list.
struct Listing<'a> {
    tags: Vec<(String, String)>,
    status: &'a str,
    name: &'a str,
    format: Format,
    is_detailed: bool,
    is_watched: bool,
}

impl Listing<'_> {
    fn members(&self, client: &mut Client) -> Result<Vec<Member>> {
        let tags = self.tags.iter().map(|(key, regex)| (&**key, &**regex));
        let tags: Vec<_> = tags.collect();
        Ok(client.members_filtered(&tags, self.status, self.name)?)
    }

    fn show(&self, members: &[Member], failures: &HashMap<String, Failure>) -> Result<String> {
        let members = members.iter().map(|it| (it, failures.get(&*it.name)));
        if self.format == Format::Text {
            let rows = members.map(|(member, failure)| {
                let mut row = row(member, self.is_detailed);
                row.extend(failure.map(Failure::to_string));
                row.extend(failure.and_then(|failure| failure.failed_why.clone()));
                row
            });
            return Ok(columns(&rows.collect::<Vec<_>>()));
        }
        let members = members.map(|(member, failure)| {
            let versions = member.delegate;
            let (min, max, version) = (versions.min, versions.max, versions.cur);
            JsonMember {
                name: &member.name,
                addr: member.socket_addr().to_string(),
                port: member.port,
                tags: &member.tags,
                status: member.status.as_str(),
                protocol: sort::collect([("max", max), ("min", min), ("version", version)]),
                failure,
            }
        });
        let members = BTreeMap::from([("members", members.collect::<Vec<_>>())]);
        if self.is_watched {
            to_json_line(&members)
        } else {
            to_json(&members)
        }
    }
}

/// Waits until there are at least `count` members, and returns them.
fn wait(arguments: &Arguments, listing: &Listing<'_>, count: usize) -> Result<Vec<Member>> {
    let timeout = arguments.duration("timeout")?;
    let timeout = timeout.unwrap_or(Duration::from_secs(10));
    let start = Instant::now();
    let progress = Progress::new();
    let mut connected = None;
    loop {
        let is_over = start.elapsed() >= timeout;
        if connected.is_none() {
            connected = match connect(arguments) {
                Err(error) if is_over => return Err(error),
                attempt => attempt.ok(),
            };
        }
        let mut found = 0;
        if let Some(client) = &mut connected {
            let members = listing.members(client)?;
            if members.len() >= count {
                return Ok(members);
            }
            found = members.len();
        }
        if is_over {
            let advice = connected.as_mut().map(|it| advice_for_missing(it, count));
            return fail(CommandError::TooFewMembers {
                found,
                expected: count,
                timeout,
                advice: advice.unwrap_or_default(),
            });
        }
        progress.show(&format!("{found} of {count} members"));
        std::thread::sleep(LOOK_UP.min(timeout.saturating_sub(start.elapsed())));
    }
}

/// What to do if members are missing: the command that says why. `count` is the number that is wanted.
fn advice_for_missing(client: &mut Client, count: usize) -> String {
    let members = client.members().unwrap_or_default();
    let (alive, others): (Vec<_>, Vec<_>) = members
        .iter()
        .partition(|member| member.status == MemberStatus::Alive);
    match (&alive[..], &others[..]) {
        _ if alive.len() >= count => {
            ". The other members do not match the filters; see `{program} members`".to_owned()
        }
        ([own], []) => format!(
            ". Run `{{program}} why {}` to find out why this node has no peers",
            own.name
        ),
        (_, []) => {
            ". Run `{program} why` on a missing node to find out why it has not joined".to_owned()
        }
        _ => ". Run `{program} why` to diagnose the missing members".to_owned(),
    }
}

/// Prints the list whenever it changes, until the agent ends or the output is closed.
fn watch(arguments: &Arguments, listing: &Listing<'_>) -> Result {
    // Events have a connection of their own, so that none has to be kept while the list is on its way.
    let (mut client, mut events) = (connect(arguments)?, connect(arguments)?);
    let changes = events.stream(CHANGES)?;
    let mut shown = None;
    loop {
        let mut members = listing.members(&mut client)?;
        sort::by(&mut members, |a, b| a.name.cmp(&b.name));
        let output = listing.show(&members, &HashMap::new())?;
        if shown.as_ref() != Some(&output) {
            let before = match listing.format {
                Format::Text if std::io::stdout().is_terminal() => CLEAR_SCREEN,
                Format::Text if shown.is_some() => "\n",
                _ => "",
            };
            if !print_after(before, &output) {
                return Ok(());
            }
            shown = Some(output);
        }
        while events.next(&changes, Some(LOOK_UP))?.is_none() {
            if !is_read() {
                return Ok(());
            }
        }
        // The next list shows the result of all events so far.
        while events.next(&changes, Some(Duration::ZERO))?.is_some() {}
    }
}

pub(super) fn row(member: &Member, detailed: bool) -> Vec<String> {
    let mut row = vec![
        member.name.to_string(),
        member.socket_addr().to_string(),
        member.status.to_string(),
        format_tags(member),
    ];
    if detailed {
        let versions = member.delegate;
        row.push(format!("Protocol Version: {}", versions.cur));
        row.push(format!(
            "Available Protocol Range: [{}, {}]",
            versions.min, versions.max
        ));
    }
    row
}
