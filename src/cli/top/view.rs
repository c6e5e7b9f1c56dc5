//! Renders the dashboard. On small terminals it drops the event log first, then most of the header, then columns.

use std::time::{Duration, Instant};

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Borders, Clear, Paragraph, Wrap};

use super::state::{ClusterView, LogLine, Row, State, slowest};
use crate::agent::config::format_duration;
use crate::agent::handlers::format_tags;
use crate::cli::members::Failure;
use crate::cli::printable;
use crate::model::MemberStatus;

/// Placeholder for an unknown value.
const UNKNOWN: &str = "-";
/// A healthy agent responds every second, so data older than this is stale.
const STALE_AFTER: Duration = Duration::from_secs(3);
/// Below this terminal height, the header shrinks to one line.
const HEIGHT_WITH_HEAD: u16 = 16;
/// Number of lines needed for member details. If the log pane is smaller, the details also cover the member list.
const DETAILS_HEIGHT: u16 = 6;

/// The most important shortcuts fit in the first 40 columns.
const KEYS: &str =
    "q quit  ? help  enter details  / filter  s sort  r reverse  p pause  tab events";
/// Each line fits into 40 columns, border included.
const HELP: &str = "\
Arrows  select (PgUp, PgDn: by page)
Enter   show member details
s       sort by status, name or RTT
r       reverse the order
/       filter (Esc to clear)
p       pause or resume
Tab     switch members/events
g, G    jump to first, last
q       quit

RTT is estimated from the local node.
A health score of 0 is healthy.
- means not reported by the agent.";

/// Implements `NO_COLOR`. Bold and dim styles are kept.
pub(super) fn remove_colors(frame: &mut Frame<'_>) {
    for cell in &mut frame.buffer_mut().content {
        (cell.fg, cell.bg) = (Color::Reset, Color::Reset);
    }
}

/// Renders one frame.
pub(super) fn draw(frame: &mut Frame<'_>, state: &State, now: Instant) {
    let area = frame.area();
    let (head_height, foot_height) = match area.height {
        0..3 => (0, 0),
        3..HEIGHT_WITH_HEAD => (1, 1),
        _ => (4 + u16::from(latest_failure(state).is_some()), 1),
    };
    let body = area.height - head_height - foot_height;
    let log_height = if body < 8 { 0 } else { body * 2 / 5 };
    let heights = [head_height, body - log_height, log_height, foot_height];
    let parts = Layout::vertical(heights.map(Constraint::Length)).areas(area);
    let [head_area, members_area, log_area, foot_area] = parts;
    frame.render_widget(Paragraph::new(head(state, head_height)), head_area);
    draw_members(frame, state, members_area);
    if !state.shows_details {
        draw_log(frame, state, log_area, now);
    } else if log_height < DETAILS_HEIGHT {
        draw_details(frame, state, members_area.union(log_area), now);
    } else {
        draw_details(frame, state, log_area, now);
    }
    let heard_at = state.live.heard_at.unwrap_or(now);
    let silence = now.saturating_duration_since(heard_at);
    if silence >= STALE_AFTER || state.lost.is_some() {
        draw_silence(frame, state, silence);
    }
    frame.render_widget(Paragraph::new(foot(state)), foot_area);
    if state.shows_help {
        draw_help(frame);
    }
}

/// Returns the offset and the slice of `lines` that fit in `height`, centered on the selection where possible.
fn visible_part<T>(lines: &[T], selected: usize, height: u16) -> (usize, &[T]) {
    let height = usize::from(height);
    let start = selected
        .saturating_sub(height / 2)
        .min(lines.len().saturating_sub(height));
    let end = lines.len().min(start + height);
    (start, lines.get(start..end).unwrap_or_default())
}

/// Grays out the screen and shows the age of the data in the first line.
fn draw_silence(frame: &mut Frame<'_>, state: &State, silence: Duration) {
    let area = frame.area();
    let grey = Style::from(Color::DarkGray)
        .add_modifier(Modifier::DIM)
        .remove_modifier(Modifier::BOLD);
    frame.buffer_mut().set_style(area, grey);
    let name = state.live.own_name().unwrap_or("the agent");
    let time = format_duration(Duration::from_secs(silence.as_secs()));
    let text = format!(
        "No response from {} for {time}; showing the last known state",
        visible(name)
    );
    let first = area.rows().next().unwrap_or_default();
    frame.render_widget(Clear, first);
    let line = Line::styled(text, Style::from(Color::Red).add_modifier(Modifier::BOLD));
    frame.render_widget(Paragraph::new(line), first);
}

/// Formats the member counts, with failed members first and highlighted.
fn counts(shown: &ClusterView) -> [Span<'static>; 2] {
    let count = |status| shown.count(status);
    let failed = count(MemberStatus::Failed);
    let style = (failed > 0).then(|| status_style(MemberStatus::Failed));
    let (alive, left) = (count(MemberStatus::Alive), count(MemberStatus::Left));
    [
        Span::styled(format!("{failed} failed"), style.unwrap_or_default()),
        format!(", {alive} alive, {left} left").into(),
    ]
}

/// Describes the most recent failure whose cause the agent knows.
fn latest_failure(state: &State) -> Option<String> {
    let failures = Failure::all(&state.shown().stats);
    let known = failures.iter().filter_map(|(name, failure)| {
        Some((failure.failed_seconds, name, failure.failed_why.as_ref()?))
    });
    let (_, name, why) = known.min()?;
    Some(format!("{}: {}", visible(name), visible(why)))
}

/// Builds the header. With a height of one line, it has only the member counts and the node name.
fn head(state: &State, height: u16) -> Vec<Line<'static>> {
    let shown = state.shown();
    let [failed, others] = counts(shown);
    let name = visible(shown.own_name().unwrap_or(UNKNOWN));
    let name = Span::styled(name, Modifier::BOLD);
    if height == 1 {
        return vec![vec![failed, others, "  ".into(), name].into()];
    }
    let rate = |rate: Option<f64>| rate.map_or_else(|| UNKNOWN.to_owned(), |it| format!("{it:.1}"));
    let [events, queries, packets_in, packets_out] = shown.rates().map(rate);
    let stat = |section, key| visible(shown.stat(section, key).unwrap_or(UNKNOWN));
    // The score says nothing about other members, so a good one is not highlighted.
    let score = stat("serf", "health_score");
    let style = (score != "0").then(|| Style::from(Color::Yellow));
    let version = match shown.stat("process", "version") {
        Some(version) => format!("serfling {}", visible(version)),
        None => format!("runtime {}", stat("runtime", "version")),
    };
    let first = vec![
        name,
        format!(" at {}  {version}  ", visible(&state.address)).into(),
        Span::styled(
            format!("local health score {score}"),
            style.unwrap_or_default(),
        ),
    ];
    let missing = match shown.stat("gossip", "snapshot_missing") {
        None | Some("0") => String::new(),
        Some(missing) => format!(" ({} not rejoined)", visible(missing)),
    };
    let second = vec![
        format!("members {}: ", shown.members.len()).into(),
        failed,
        others,
        Span::styled(missing, Color::Yellow),
        format!("  events {events}/s  queries {queries}/s").into(),
    ];
    let third = format!(
        "dropped: clients {}, handlers {}  events lost {}  packets {packets_in}/s in, {packets_out}/s out",
        stat("rpc", "dropped"),
        stat("handlers", "dropped"),
        stat("gossip", "events_lost"),
    );
    let mut fourth = format!(
        "queued: events {}, queries {}  clients {}",
        stat("serf", "event_queue"),
        stat("serf", "query_queue"),
        stat("rpc", "clients")
    );
    if let Some((peer, queued, dropped)) = slowest(&shown.stats) {
        let peer = visible(peer);
        fourth.push_str(&format!(
            ", slowest {peer}: {queued} bytes queued, {dropped} dropped"
        ));
    }
    let why = latest_failure(state);
    let why = why.map(|why| Line::styled(why, status_style(MemberStatus::Failed)));
    let mut lines = vec![first.into(), second.into()];
    lines.extend(why);
    lines.extend([third.into(), fourth.into()]);
    lines
}

/// Renders one column of a member's row.
type Cell<'a> = &'a dyn Fn(&Row) -> Span<'static>;

fn draw_members(frame: &mut Frame<'_>, state: &State, area: Rect) {
    let (rows, selected) = state.members();
    // The pane title and the column headers take two lines.
    let (start, shown) = visible_part(&rows, selected, area.height.saturating_sub(2));
    let order = if state.is_reversed { ", reversed" } else { "" };
    let (span, all, by) = (span_of(start, shown.len()), rows.len(), state.order());
    let title = format!("Members {span} of {all}, by {by}{order}");
    frame.render_widget(pane(title, !state.is_in_log), area);
    let own = state.shown().own_name();
    let name = |row: &Row| {
        // Color the name too, because a long name can push the status off a narrow terminal.
        let is_failed = row.member.status == MemberStatus::Failed;
        let style = is_failed.then(|| status_style(row.member.status));
        Span::styled(visible(&row.member.name), style.unwrap_or_default())
    };
    let status =
        |row: &Row| Span::styled(row.member.status.as_str(), status_style(row.member.status));
    let tags = |row: &Row| visible(&format_tags(&row.member)).into();
    let rtt = |row: &Row| match row.rtt {
        _ if own == Some(&*row.member.name) => format!("{:>9}", "local").into(),
        Some(rtt) => format!("{:>9}", milliseconds(rtt)).into(),
        None => format!("{UNKNOWN:>9}").into(),
    };
    // Header, maximum width, minimum terminal width, and renderer.
    let columns: [(&str, u16, u16, Cell<'_>); 5] = [
        ("NAME", 28, 0, &name),
        ("ADDRESS", 47, 64, &|row| {
            row.member.socket_addr().to_string().into()
        }),
        ("STATUS ", 7, 0, &status),
        ("      RTT", 9, 32, &rtt),
        ("TAGS", u16::MAX, 32, &tags),
    ];
    let mut rest = area;
    rest.y += 1;
    for (head, widest, _, cell) in columns.into_iter().filter(|it| area.width >= it.2) {
        let cells = shown.iter().map(|row| Line::from(cell(row)));
        let lines = std::iter::once(Line::styled(head, Modifier::DIM)).chain(cells);
        let column = Text::from_iter(lines);
        let width = u16::try_from(column.width())
            .unwrap_or(u16::MAX)
            .min(widest);
        let place = Rect { width, ..rest }.intersection(area);
        frame.render_widget(column, place);
        rest.x = rest.x.saturating_add(width).saturating_add(2);
    }
    if !state.is_in_log && !shown.is_empty() {
        highlight(frame, area, 2 + selected - start);
    }
}

/// Highlights the selected row.
fn highlight(frame: &mut Frame<'_>, area: Rect, row: usize) {
    let row = area.rows().nth(row).unwrap_or_default();
    frame.buffer_mut().set_style(row, Modifier::REVERSED);
}

fn status_style(status: MemberStatus) -> Style {
    match status {
        MemberStatus::Alive => Color::Green.into(),
        MemberStatus::Failed => Style::from(Color::Red).add_modifier(Modifier::BOLD),
        MemberStatus::Leaving | MemberStatus::None => Color::Yellow.into(),
        MemberStatus::Left => Modifier::DIM.into(),
    }
}

fn milliseconds(rtt: Duration) -> String {
    format!("{:.2} ms", rtt.as_secs_f64() * 1000.0)
}

/// Renders the details of the selected member.
fn draw_details(frame: &mut Frame<'_>, state: &State, area: Rect, now: Instant) {
    let (rows, selected) = state.members();
    let Some(Row { member, rtt }) = rows.get(selected) else {
        return;
    };
    let failures = Failure::all(&state.shown().stats);
    let failure = failures.get(&*member.name);
    let why = failure.and_then(|failure| failure.failed_why.clone());
    let failure = failure.map_or_else(String::new, |failure| format!("  {failure}"));
    let versions = member.delegate;
    let (cur, min, max) = (versions.cur, versions.min, versions.max);
    let details = [
        ("address", member.socket_addr().to_string()),
        ("rtt", rtt.map_or_else(|| UNKNOWN.to_owned(), milliseconds)),
        ("protocol", format!("{cur} (supports {min} to {max})")),
    ];
    let heads = std::iter::once("tags").chain(std::iter::repeat(""));
    let tags = heads.zip(member.tags.iter());
    let tags = tags.map(|(head, (key, value))| (head, format!("{key}={value}")));
    let label = |text: &str| Span::styled(format!("{text:<10}"), Modifier::DIM);
    let status = Span::styled(member.status.as_str(), status_style(member.status));
    let mut lines: Vec<Line<'_>> =
        vec![vec![label("status"), status, visible(&failure).into()].into()];
    let why = why.map(|why| ("cause", why));
    let details = why.into_iter().chain(details).chain(tags);
    lines.extend(details.map(|(head, text)| vec![label(head), visible(&text).into()].into()));
    let of_member = |line: &&LogLine| {
        let mut names = line.text.split(", ");
        line.kind.starts_with("member-") && names.any(|named| *named == *member.name)
    };
    let latest = state.shown().log.iter().rev().filter(of_member);
    lines.extend(
        latest
            .take(area.height.into())
            .map(|line| log_line(line, now)),
    );
    frame.render_widget(Clear, area);
    let block = pane(visible(&member.name), true);
    let lines = Paragraph::new(lines).wrap(Wrap { trim: false });
    frame.render_widget(lines.block(block), area);
}

fn draw_log(frame: &mut Frame<'_>, state: &State, area: Rect, now: Instant) {
    let (lines, selected) = state.log();
    let (start, shown) = visible_part(&lines, selected, area.height.saturating_sub(1));
    let title = format!("Events {} of {}", span_of(start, shown.len()), lines.len());
    let lines = shown.iter().map(|line| log_line(line, now));
    let lines = Paragraph::new(Text::from_iter(lines));
    frame.render_widget(lines.block(pane(title, state.is_in_log)), area);
    if state.is_in_log && !shown.is_empty() {
        highlight(frame, area, 1 + selected - start);
    }
}

fn log_line(line: &LogLine, now: Instant) -> Line<'static> {
    let format = match now.saturating_duration_since(line.heard_at) {
        age if age < Duration::from_secs(86_400) => "%H:%M:%S",
        _ => "%d %b %H:%M",
    };
    let color = match line.kind {
        "user" => Color::Cyan,
        "query" => Color::Magenta,
        "member-failed" => Color::Red,
        _ => Color::Reset,
    };
    vec![
        Span::styled(line.at.strftime(format).to_string(), Modifier::DIM),
        Span::styled(format!("  {:<13}  ", line.kind), color),
        visible(&line.text).into(),
    ]
    .into()
}

fn foot(state: &State) -> Line<'static> {
    if let Some(why) = &state.lost {
        let text = format!("Connection lost, retrying: {}", visible(why));
        return Line::styled(text, Style::from(Color::Red).add_modifier(Modifier::BOLD));
    }
    if state.is_typing {
        return format!("/{}_", visible(&state.filter)).into();
    }
    let mut spans = Vec::new();
    if let Some(missed) = state.missed() {
        let text = format!("paused ({missed} new)  ");
        spans.push(Span::styled(text, Color::Yellow));
    }
    if !state.filter.is_empty() {
        let text = format!("filter {:?}  ", state.filter);
        spans.push(Span::styled(text, Color::Yellow));
    }
    spans.push(Span::styled(KEYS, Modifier::DIM));
    spans.into()
}

fn draw_help(frame: &mut Frame<'_>) {
    let area = frame.area();
    let lines = HELP.lines();
    let width = lines.clone().map(str::len).max().unwrap_or_default() + 2;
    let size = |length: usize| Constraint::Max(u16::try_from(length).unwrap_or(u16::MAX));
    let area = area.centered(size(width), size(lines.count() + 2));
    frame.render_widget(Clear, area);
    let block = Block::bordered().title("Help");
    frame.render_widget(Paragraph::new(HELP).block(block), area);
}

fn pane(title: String, has_focus: bool) -> Block<'static> {
    let style = if has_focus {
        Modifier::BOLD
    } else {
        Modifier::DIM
    };
    Block::new()
        .borders(Borders::TOP)
        .title(Span::styled(title, style))
}

/// Formats the one-based range of visible items.
fn span_of(before: usize, count: usize) -> String {
    if count == 0 {
        "0".to_owned()
    } else {
        format!("{}-{}", before + 1, before + count)
    }
}

/// Escapes terminal control characters.
fn visible(text: &str) -> String {
    printable::cell(text).into_owned()
}
