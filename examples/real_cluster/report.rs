//! Tables and files of what was measured.

use std::fmt::Write as _;
use std::io;
use std::path::Path;

use super::cluster::{Mixture, PATIENCE};
use super::figures::{Burst, Costs, Events, Figures, Series, listeners};

/// A row of the table. The series of a figure: one, or one for each kind of node that is there.
struct Row {
    name: &'static str,
    digits: usize,
    get: fn(&Figures) -> Vec<&Series>,
}

const fn row(name: &'static str, digits: usize, get: fn(&Figures) -> Vec<&Series>) -> Row {
    Row { name, digits, get }
}

/// Rows that are not about events.
const ROWS: [Row; 14] = [
    row("all know all, s after the last start", 1, |f| {
        vec![&f.start]
    }),
    row("packets to each node until then", 0, |f| {
        vec![&f.start_packets]
    }),
    row("processor time of each until then, s", 3, |f| {
        vec![&f.start_processor]
    }),
    row("a join is known by all, s", 2, |f| vec![&f.join.known_all]),
    row("… told to all streams, s", 2, |f| vec![&f.join.told_all]),
    row("a killed node is failed for the first, s", 2, |f| {
        vec![&f.failure.known_first]
    }),
    row("… for all, s", 2, |f| vec![&f.failure.known_all]),
    row("… told to the first stream, s", 2, |f| {
        vec![&f.failure.told_first]
    }),
    row("… told to all streams, s", 2, |f| {
        vec![&f.failure.told_all]
    }),
    row("packets to each node at rest, per s", 2, |f| {
        vec![&f.packets]
    }),
    row("bytes to each node at rest, per s", 0, |f| vec![&f.bytes]),
    row("processor time of each at rest, s per minute", 4, |f| {
        costs(f, |c| &c.processor)
    }),
    row("resident memory of each, MiB", 1, |f| {
        costs(f, |c| &c.resident)
    }),
    row("of it anonymous, MiB", 1, |f| costs(f, |c| &c.anonymous)),
];

fn costs(figures: &Figures, get: fn(&Costs) -> &Series) -> Vec<&Series> {
    figures.costs.values().map(get).collect()
}

/// Prints a Markdown table: a column for each cluster, and how ours compares with Serf's, or with another build.
pub(crate) fn print_table(all: &[Figures]) {
    let mut head = "| median (worst) |".to_owned();
    for figures in all {
        let _ = write!(head, " {} nodes, {} |", figures.count, figures.mixture);
    }
    if let Some((_, other)) = pair(all) {
        let _ = write!(head, " serfling : {} |", all[other].mixture);
    }
    println!("{head}\n|{}", "---|".repeat(head.matches('|').count() - 1));
    if let Some(first) = all.first() {
        for (kind, events) in first.events.iter().enumerate() {
            print_events(all, kind, events.burst, listeners(first.count));
        }
    }
    for row in ROWS {
        let columns: Vec<Vec<&Series>> = all.iter().map(row.get).collect();
        print_row(row.name, row.digits, &columns, all);
    }
}

/// Prints the rows about the bursts of one kind, which `listeners` nodes have reported.
fn print_events(all: &[Figures], kind: usize, burst: Burst, listeners: usize) {
    let print = |name: &str, digits, get: &dyn Fn(&Events) -> Series| {
        let series: Vec<Series> = all.iter().map(|of| get(&of.events[kind])).collect();
        let columns: Vec<Vec<&Series>> = series.iter().map(|series| vec![series]).collect();
        print_row(name, digits, &columns, all);
    };
    let Burst { count, apart } = burst;
    if count > 1 {
        let name = format!("{count} events, {apart:?} apart, are all everywhere, s");
        print(&name, 3, &|events| events.complete.clone());
    }
    for (name, nodes) in [
        ("an event is at half of the nodes, s", listeners / 2),
        ("… at 99 %, rounded down, s", listeners * 99 / 100),
        ("… at all, s", listeners),
    ] {
        print(name, 3, &|events| events.reached(nodes));
    }
    print("packets for an event", 0, &|events| events.packets.clone());
    let name = "processor time of all for an event, s";
    print(name, 3, &|events| events.seconds.clone());
}

/// The places of the cluster of this build, and of the one that it is compared with.
fn pair(all: &[Figures]) -> Option<(usize, usize)> {
    let place = |is_it: fn(&Mixture) -> bool| all.iter().position(|of| is_it(&of.mixture));
    let other = place(|mixture| matches!(mixture, Mixture::Reference | Mixture::Before(_)));
    place(|mixture| *mixture == Mixture::Serfling).zip(other)
}

fn print_row(name: &str, digits: usize, columns: &[Vec<&Series>], all: &[Figures]) {
    let mut line = format!("| {name} |");
    for column in columns {
        let cell = |series: &&Series| {
            let (median, worst) = (series.median(), series.worst());
            format!("{} ({})", number(median, digits), number(worst, digits))
        };
        let cells: Vec<String> = column.iter().map(cell).collect();
        let _ = write!(line, " {} |", cells.join(" / "));
    }
    if let Some((ours, reference)) = pair(all) {
        let median = |place: usize| {
            columns
                .get(place)
                .and_then(|column| column.first())
                .map(|series| series.median())
        };
        match median(ours).zip(median(reference)) {
            Some((ours, reference)) => {
                let _ = write!(line, " {:.2} |", ours / reference);
            }
            None => line.push_str(" |"),
        }
    }
    println!("{line}");
}

fn number(value: f64, digits: usize) -> String {
    if value.is_nan() {
        "not measured".to_owned()
    } else if value.is_infinite() {
        format!("more than {}", PATIENCE.as_secs())
    } else {
        format!("{value:.digits$}")
    }
}

/// Writes every time at which one more node had an event.
pub(crate) fn write_deliveries(path: &Path, all: &[Figures]) -> io::Result<()> {
    let mut text = "cluster,event,seconds,nodes\n".to_owned();
    for figures in all {
        let events = figures.events.iter().flat_map(|events| &events.times);
        for (event, times) in events.enumerate() {
            for (before, seconds) in times
                .iter()
                .enumerate()
                .filter(|(_, time)| time.is_finite())
            {
                let _ = writeln!(
                    text,
                    "{},{event},{seconds:.6},{}",
                    figures.mixture,
                    before + 1
                );
            }
        }
    }
    std::fs::write(path, text)
}

/// Writes the curve of the median event of the first kind of burst: when which share of the nodes had it.
pub(crate) fn write_curve(folder: &Path, figures: &Figures) -> io::Result<()> {
    let mut text = "seconds,share\n".to_owned();
    let count = listeners(figures.count);
    let Some(events) = figures.events.first() else {
        return Ok(());
    };
    for nodes in 1..=count {
        let seconds = events.reached(nodes).median();
        let share = nodes as f64 / count as f64;
        let _ = writeln!(text, "{seconds:.6},{share:.4}");
    }
    std::fs::create_dir_all(folder)?;
    std::fs::write(
        folder.join(format!("real-cluster-{}.csv", figures.mixture)),
        text,
    )
}
