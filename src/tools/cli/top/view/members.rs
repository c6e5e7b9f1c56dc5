//! Renders the dashboard's member table, and the details of the selected member.

use std::time::{Duration, Instant};

use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Clear, Paragraph, Wrap};

use super::{
    UNKNOWN_PLACEHOLDER, escape_control_chars, format_log_line, format_range, highlight_row,
    pane_block, status_style, visible_window,
};
use crate::agent::handlers::format_tags;
use crate::model::{MemberStatus, VersionRange};
use crate::tools::cli::members::FailureDetails;
use crate::tools::cli::top::state::{DashboardState, EventLogLine, MemberRow};

/// The lines above the first member: the pane's title and the column headers.
const TABLE_HEADER_HEIGHT: u16 = 2;
/// The number of blank cells between two columns of the member list.
const COLUMN_GAP_WIDTH: u16 = 2;
/// Marks a live member that a problem names.
const PROBLEM_STYLE: Style = Style::new().fg(Color::Yellow).add_modifier(Modifier::BOLD);

/// A column of the member table.
struct Column<'a> {
    header: &'static str,
    /// Wider cells are truncated.
    width_max: u16,
    /// The column is omitted on a narrower terminal.
    terminal_width_min: u16,
    render_cell: &'a dyn Fn(&MemberRow) -> Span<'static>,
}

/// Renders the member table. Columns are sized to their visible content, and narrow terminals omit
/// some columns.
pub(super) fn draw_members(frame: &mut Frame<'_>, state: &DashboardState, area: Rect) {
    let (rows, selected_index) = state.filtered_members();
    let (first_index, visible_rows) = visible_window(
        &rows,
        selected_index,
        area.height.saturating_sub(TABLE_HEADER_HEIGHT),
    );
    let reversed_suffix = if state.is_reversed { ", reversed" } else { "" };
    let range = format_range(first_index, visible_rows.len());
    let row_count = rows.len();
    let sort_order = state.sort_order_name();
    let title = format!("Members {range} of {row_count}, by {sort_order}{reversed_suffix}");
    frame.render_widget(pane_block(title, !state.is_log_focused), area);

    let local_name = state.displayed_view().local_name();
    let has_problem = |row: &MemberRow| {
        row.member.status == MemberStatus::Alive
            && member_problems(state, &row.member.info.name).is_some()
    };
    let name_cell = |row: &MemberRow| {
        // Color the name too, because a long name can push the status off a narrow terminal.
        let style = if row.member.status == MemberStatus::Failed {
            status_style(row.member.status)
        } else if has_problem(row) {
            PROBLEM_STYLE
        } else {
            Style::default()
        };
        Span::styled(escape_control_chars(&row.member.info.name), style)
    };
    let status_cell = |row: &MemberRow| {
        if has_problem(row) {
            return Span::styled("alive !", PROBLEM_STYLE);
        }
        Span::styled(row.member.status.as_str(), status_style(row.member.status))
    };
    let tags_cell = |row: &MemberRow| escape_control_chars(&format_tags(&row.member)).into();
    let rtt_cell = |row: &MemberRow| match row.rtt {
        _ if local_name == Some(&*row.member.info.name) => format!("{:>9}", "local").into(),
        Some(rtt) => format!("{:>9}", format_rtt(rtt)).into(),
        None => format!("{UNKNOWN_PLACEHOLDER:>9}").into(),
    };
    let address_cell = |row: &MemberRow| row.member.addr().to_string().into();

    // The padding in the headers keeps the status column at a constant width and right-aligns the
    // RTT. The longest address is an IPv6 address in brackets, with a port.
    let columns = [
        Column {
            header: "NAME",
            width_max: 28,
            terminal_width_min: 0,
            render_cell: &name_cell,
        },
        Column {
            header: "ADDRESS",
            width_max: 47,
            terminal_width_min: 64,
            render_cell: &address_cell,
        },
        Column {
            header: "STATUS ",
            width_max: 7,
            terminal_width_min: 0,
            render_cell: &status_cell,
        },
        Column {
            header: "      RTT",
            width_max: 9,
            terminal_width_min: 32,
            render_cell: &rtt_cell,
        },
        Column {
            header: "TAGS",
            width_max: u16::MAX,
            terminal_width_min: 32,
            render_cell: &tags_cell,
        },
    ];

    let mut remaining_area = area;
    remaining_area.y += 1;
    for column in columns {
        if area.width < column.terminal_width_min {
            continue;
        }
        let cells = visible_rows
            .iter()
            .map(|row| Line::from((column.render_cell)(row)));
        let lines = std::iter::once(Line::styled(column.header, Modifier::DIM)).chain(cells);
        let column_text = Text::from_iter(lines);
        let width = u16::try_from(column_text.width())
            .unwrap_or(u16::MAX)
            .min(column.width_max);
        let column_area = Rect {
            width,
            ..remaining_area
        }
        .intersection(area);
        frame.render_widget(column_text, column_area);
        remaining_area.x = remaining_area
            .x
            .saturating_add(width)
            .saturating_add(COLUMN_GAP_WIDTH);
    }

    if !state.is_log_focused && !visible_rows.is_empty() {
        highlight_row(
            frame,
            area,
            usize::from(TABLE_HEADER_HEIGHT) + selected_index - first_index,
        );
    }
}

/// Renders the selected member's details, followed by the member's most recent events.
pub(super) fn draw_details(
    frame: &mut Frame<'_>,
    state: &DashboardState,
    area: Rect,
    now: Instant,
) {
    let (rows, selected_index) = state.filtered_members();
    let Some(MemberRow { member, rtt }) = rows.get(selected_index) else {
        return;
    };
    let failures = FailureDetails::parse_all(&state.displayed_view().stats);
    let failure = failures.get(&*member.info.name);
    let label = |text: &str| Span::styled(format!("{text:<10}"), Modifier::DIM);
    let field_line =
        |field: &str, text: &str| Line::from(vec![label(field), escape_control_chars(text).into()]);

    let status = Span::styled(member.status.as_str(), status_style(member.status));
    let failure_text = match failure {
        Some(failure) => escape_control_chars(&format!("  {failure}")),
        None => String::new(),
    };
    let mut lines = vec![Line::from(vec![
        label("status"),
        status,
        failure_text.into(),
    ])];
    if let Some(failure) = failure
        && let Some(cause) = &failure.cause
    {
        lines.push(field_line("cause", cause));
    } else if let Some(kinds) = member_problems(state, &member.info.name) {
        lines.push(field_line("problem", kinds));
    }

    lines.push(field_line("address", &member.addr().to_string()));
    match rtt {
        Some(rtt) => lines.push(field_line("rtt", &format_rtt(*rtt))),
        None => lines.push(field_line("rtt", UNKNOWN_PLACEHOLDER)),
    }
    let VersionRange { current, min, max } = member.info.delegate;
    let protocol = format!("{current} (supports {min} to {max})");
    lines.push(field_line("protocol", &protocol));
    for (index, (key, value)) in member.info.tags.iter().enumerate() {
        let field = if index == 0 { "tags" } else { "" };
        lines.push(field_line(field, &format!("{key}={value}")));
    }

    let mentions_member = |line: &&EventLogLine| {
        let mut names = line.text.split(", ");
        line.kind.starts_with("member-") && names.any(|name| *name == *member.info.name)
    };
    let newest_first = state.displayed_view().log.iter().rev();
    for line in newest_first
        .filter(mentions_member)
        .take(area.height.into())
    {
        lines.push(format_log_line(line, now));
    }

    frame.render_widget(Clear, area);
    let block = pane_block(escape_control_chars(&member.info.name), true);
    let paragraph = Paragraph::new(lines).wrap(Wrap { trim: false });
    frame.render_widget(paragraph.block(block), area);
}

/// Returns the kinds of the current problems that name a live member.
fn member_problems<'a>(state: &'a DashboardState, name: &str) -> Option<&'a String> {
    state
        .displayed_view()
        .stats
        .get("problem_members")?
        .get(name)
}

fn format_rtt(rtt: Duration) -> String {
    format!("{:.2} ms", rtt.as_secs_f64() * 1000.0)
}
