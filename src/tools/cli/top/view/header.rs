//! Builds the dashboard's header: the agent's identity, its problems, and its counters and rates.

use ratatui::layout::Rect;
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};

use super::{UNKNOWN_PLACEHOLDER, escape_control_chars, status_style};
use crate::model::{MemberStatus, ProblemKind};
use crate::tools::cli::output::wrap_text;
use crate::tools::cli::top::state::{
    ClusterView, DashboardState, LaggingClient, find_slowest_client,
};
use crate::tools::cli::why::{ProblemView, parse_problems};
use crate::util::byte_size::format_byte_size;

/// Below this terminal height, the header shrinks to one line.
const FULL_HEADER_HEIGHT_MIN: u16 = 16;

/// Builds the header. On a small screen, it is one line with only the counts of problems and
/// members, and the node name.
pub(super) fn header_lines(state: &DashboardState, screen: Rect) -> Vec<Line<'static>> {
    let cluster = state.displayed_view();
    let mut problems = parse_problems(&cluster.stats).unwrap_or_default();
    problems.truncate(ProblemKind::ALL.len());
    let [failed, other_counts] = member_count_spans(cluster);
    let name = escape_control_chars(cluster.local_name().unwrap_or(UNKNOWN_PLACEHOLDER));
    let name = Span::styled(name, Modifier::BOLD);
    if screen.height < FULL_HEADER_HEIGHT_MIN {
        let problems = match problems.len() {
            0 => String::new(),
            1 => "1 problem  ".to_owned(),
            count => format!("{count} problems  "),
        };
        let problems = Span::styled(problems, Color::Yellow);
        return vec![vec![problems, failed, other_counts, "  ".into(), name].into()];
    }

    let format_rate = |rate: Option<f64>| match rate {
        Some(per_second) => format!("{per_second:.1}"),
        None => UNKNOWN_PLACEHOLDER.to_owned(),
    };
    let rates = cluster.rates();
    let events = format_rate(rates.events);
    let queries = format_rate(rates.queries);
    let packets_in = format_rate(rates.packets_in);
    let packets_out = format_rate(rates.packets_out);
    let stat = |section, key| {
        escape_control_chars(cluster.stat(section, key).unwrap_or(UNKNOWN_PLACEHOLDER))
    };

    // The health score describes only the local node. A healthy score (0) is not colored, because
    // that could suggest that the whole cluster is healthy.
    let health_score = stat("serf", "health_score");
    let style = if health_score == "0" {
        Style::default()
    } else {
        Style::from(Color::Yellow)
    };
    let version = match cluster.stat("process", "version") {
        Some(version) => format!("serfling {}", escape_control_chars(version)),
        None => format!("runtime {}", stat("runtime", "version")),
    };
    let agent_line = vec![
        name,
        format!(
            " at {}  {version}  ",
            escape_control_chars(&state.agent_address)
        )
        .into(),
        Span::styled(format!("local health score {health_score}"), style),
    ];

    let members_line = vec![
        format!("members {}: ", cluster.members.len()).into(),
        failed,
        other_counts,
        format!("  events {events}/s  queries {queries}/s").into(),
    ];

    let drops_line = format!(
        "dropped: clients {}, handlers {}  events lost {}  packets {packets_in}/s in, {packets_out}/s out",
        stat("rpc", "dropped"),
        stat("handlers", "dropped"),
        stat("gossip", "events_lost"),
    );

    let mut queues_line = format!(
        "queued: events {}, queries {}  clients {}",
        stat("serf", "event_queue"),
        stat("serf", "query_queue"),
        stat("rpc", "clients")
    );
    if let Some(LaggingClient {
        address,
        queued_bytes,
        dropped_count,
    }) = find_slowest_client(&cluster.stats)
    {
        let address = escape_control_chars(address);
        queues_line.push_str(&format!(
            ", slowest {address}: {queued_bytes} bytes queued, {dropped_count} dropped"
        ));
    }

    let mut lines = vec![agent_line.into(), members_line.into()];
    lines.extend(problem_lines(&problems, screen));
    // A Serf agent reports none of the figures on this line.
    if rates.commands.is_some() {
        let commands = format_rate(rates.commands);
        let resident = format_size_stat(cluster, "resident_bytes");
        let budget = format_size_stat(cluster, "memory_budget_bytes");
        let load_line =
            format!("RPC commands {commands}/s  memory {resident} resident, budget {budget}");
        lines.push(load_line.into());
    }
    lines.extend([drops_line.into(), queues_line.into()]);
    if let Some(requests) = cluster.stats.get("requests") {
        let line_count_max = usize::from(screen.height / 6);
        for (name, summary) in requests.iter().take(line_count_max) {
            let text = escape_control_chars(&format!("request {name}: {summary}"));
            lines.push(text.into());
        }
    }
    lines
}

/// Formats a size from the `process` section of the agent's stats.
fn format_size_stat(cluster: &ClusterView, key: &str) -> String {
    match cluster.stat("process", key).map(str::parse) {
        Some(Ok(u64::MAX)) => "unlimited".to_owned(),
        Some(Ok(bytes)) => format_byte_size(bytes),
        Some(Err(_)) | None => UNKNOWN_PLACEHOLDER.to_owned(),
    }
}

/// Formats the member counts, with failed members first and highlighted.
fn member_count_spans(cluster: &ClusterView) -> [Span<'static>; 2] {
    let count = |status| cluster.count_with_status(status);
    let failed = count(MemberStatus::Failed);
    let style = if failed > 0 {
        status_style(MemberStatus::Failed)
    } else {
        Style::default()
    };
    let alive = count(MemberStatus::Alive);
    let left = count(MemberStatus::Left);
    [
        Span::styled(format!("{failed} failed"), style),
        format!(", {alive} alive, {left} left").into(),
    ]
}

/// Returns the current problems of the agent, wrapped to the screen. They share half of its height
/// equally.
fn problem_lines(problems: &[ProblemView<'_>], screen: Rect) -> Vec<Line<'static>> {
    let line_count_max = usize::from(screen.height / 2) / problems.len().max(1);
    let mut lines = Vec::new();
    for problem in problems {
        let is_failure = problem.kind == ProblemKind::MemberFailed.as_str();
        let color = if is_failure {
            Color::Red
        } else {
            Color::Yellow
        };
        let style = Style::from(color).add_modifier(Modifier::BOLD);
        let text_width = usize::from(screen.width.saturating_sub(2));
        let text = escape_control_chars(problem.text);
        let wrapped = wrap_text(&text, text_width);
        for (index, text) in wrapped.iter().take(line_count_max.max(1)).enumerate() {
            let marker = if index == 0 { '!' } else { ' ' };
            lines.push(Line::styled(format!("{marker} {text}"), style));
        }
    }
    lines
}
