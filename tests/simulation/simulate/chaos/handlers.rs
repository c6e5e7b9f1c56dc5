//! Checks the handlers of user events against `docs/handlers.md`: each runs once and in order, and
//! a crash costs only the one that it interrupts.
//!
//! The checker keeps its own copy of each node's queue, whose first entry must be the next handler
//! to start. At a restart, it compares that copy with the snapshot. An event may be missing there
//! only if it has arrived after the last write, and so is fetched again, or if the disk was slow or
//! full and the snapshot counts it. A node whose disk fills up before it has started a restored
//! event reports all of those as lost.

use std::collections::{BTreeMap, HashSet, VecDeque};

use serfling::internal::cluster::serf::SnapshotState;
use serfling::internal::sim::disk::Disk;

use crate::history::has_floor;
use crate::simulator::HandlerRecord;

/// The scripts that handle every user event, in order.
pub(super) const USER_SCRIPTS: [&str; 2] = ["first.sh", "second.sh"];

/// Whether a node has handlers for user events. The others keep their receive windows open.
pub(super) const fn has_user_handlers(node: usize) -> bool {
    matches!(node % 4, 1 | 2)
}

#[derive(Debug)]
struct WaitingEvent {
    name: String,
    started_count: usize,
    /// Number of successful writes of the snapshot before the event's delivery.
    write_count: u64,
}

/// How the last run has ended.
#[derive(Debug)]
struct Exit {
    snapshot: Vec<u8>,
    write_count: u64,
    was_disk_reliable: bool,
}

#[derive(Debug, Default)]
struct NodeHandlers {
    queue: VecDeque<WaitingEvent>,
    /// Number of events that this run has restored, until it starts a handler.
    restored_count: usize,
    /// The events for which a handler has started.
    started_names: HashSet<String>,
    /// `None` while the node runs, and if its snapshot promises nothing.
    exit: Option<Exit>,
}

/// Follows the handlers of all nodes that have them.
#[derive(Debug, Default)]
pub(super) struct HandlerChecker {
    nodes: BTreeMap<usize, NodeHandlers>,
    /// Number of events that restarts have restored.
    pub(super) restored_count: u64,
}

impl HandlerChecker {
    /// Records a delivery, or checks the start of a handler.
    pub(super) fn check(&mut self, node: usize, record: HandlerRecord) {
        let Some(handlers) = self.nodes.get_mut(&node) else {
            return;
        };
        match record {
            HandlerRecord::Delivered { name, write_count } => {
                let is_repeated = handlers.started_names.contains(&name);
                assert!(!is_repeated, "n{node} gets {name} after its handler");
                handlers.queue.push_back(WaitingEvent {
                    name,
                    started_count: 0,
                    write_count,
                });
            }
            HandlerRecord::Started { name, script } => {
                let next = handlers.queue.front_mut().expect("an event waits");
                let expected = (&*next.name, USER_SCRIPTS[next.started_count]);
                assert_eq!((&*name, &*script), expected, "the next handler of n{node}");
                next.started_count += 1;
                if next.started_count == USER_SCRIPTS.len() {
                    handlers.queue.pop_front();
                }
                handlers.started_names.insert(name);
                handlers.restored_count = 0;
            }
            HandlerRecord::LostOnFullDisk { count } => {
                if count == handlers.restored_count as u64 {
                    handlers.queue.drain(..handlers.restored_count);
                    handlers.restored_count = 0;
                }
            }
        }
    }

    /// Records the crash of a node whose next run will use its snapshot, and whose last write has
    /// succeeded. After any other exit, the node may lose or repeat events, and has logged that.
    pub(super) fn record_crash(&mut self, node: usize, disk: &Disk, was_disk_reliable: bool) {
        if let Some(handlers) = self.nodes.get_mut(&node) {
            handlers.exit = Some(Exit {
                snapshot: disk.snapshot.clone(),
                write_count: disk.snapshot_write_count,
                was_disk_reliable,
            });
        }
    }

    /// Checks the snapshot with which a node starts against what was waiting when it crashed.
    pub(super) fn record_start(&mut self, node: usize, disk: &Disk, snapshot: &SnapshotState) {
        if !has_user_handlers(node) {
            return;
        }
        let mut queue = VecDeque::new();
        for saved in &snapshot.saved_events {
            queue.push_back(WaitingEvent {
                name: saved.event.name().to_owned(),
                started_count: saved.started_handlers.len(),
                write_count: 0,
            });
        }
        self.restored_count += queue.len() as u64;

        let mut previous = self.nodes.remove(&node).unwrap_or_default();
        // A power failure or the operator may have changed the file.
        let exit = previous.exit.take();
        let exit = exit.filter(|exit| exit.snapshot == disk.snapshot);
        if let Some(exit) = &exit {
            assert_queue_survives(node, previous.queue, &queue, exit, snapshot);
        }
        if exit.is_none() || !has_floor(snapshot) {
            previous.started_names.clear();
        }
        let handlers = NodeHandlers {
            restored_count: queue.len(),
            queue,
            started_names: previous.started_names,
            exit: None,
        };
        self.nodes.insert(node, handlers);
    }

    /// Describes an event whose handlers have yet to start on `node`, if any.
    pub(super) fn find_waiting_event(&self, node: usize) -> Option<String> {
        let event = self.nodes.get(&node)?.queue.front()?;
        Some(format!("n{node} has not handled {event:?}"))
    }

    /// Bounds the memory of a long run.
    pub(super) fn forget_started_events(&mut self) {
        for handlers in self.nodes.values_mut() {
            handlers.started_names = HashSet::new();
        }
    }
}

fn assert_queue_survives(
    node: usize,
    waiting: VecDeque<WaitingEvent>,
    restored: &VecDeque<WaitingEvent>,
    exit: &Exit,
    snapshot: &SnapshotState,
) {
    let status = &snapshot.last_status;
    let mut restored = restored.iter().peekable();
    let mut lost_count = 0;
    for (index, event) in waiting.iter().enumerate() {
        // The crash can fall between the write for a handler and its start.
        let is_reported =
            index == 0 && status.running_name.as_deref() == Some(event.name.as_bytes());
        let started_max = event.started_count + usize::from(is_reported);
        if let Some(saved) = restored.next_if(|saved| saved.name == event.name) {
            let is_right = (event.started_count..=started_max).contains(&saved.started_count);
            assert!(is_right, "n{node} restores {event:?} as {saved:?}");
        } else if started_max < USER_SCRIPTS.len() && event.write_count < exit.write_count {
            assert!(!exit.was_disk_reliable, "n{node} has not saved {event:?}");
            lost_count += 1;
        }
    }
    let repeated = restored.next();
    assert!(repeated.is_none(), "n{node} repeats {repeated:?}");
    assert!(
        lost_count <= status.unsaved_count,
        "n{node} has lost {lost_count} events that waited for handlers, but reports {status:?}"
    );
}
