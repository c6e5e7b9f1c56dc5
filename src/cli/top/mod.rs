//! `top`: a live view of the cluster in the terminal, for agents of either kind.
//!
//! [`state`] holds the data and reads no clock; [`view`] draws it; [`past`] has the events from before. One thread follows the agent, as it may wait for answers, and
//! one reads the keyboard. The loop here draws their news, at most ten times a second.

mod past;
mod state;
#[cfg(test)]
mod tests;
mod view;

use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use jiff::ZonedDateTime;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use self::state::State;
use super::arguments::Arguments;
use super::error::CommandError;
use super::rpc::{options, watch_signals};
use super::{Result, fail};
use crate::client::{Client, ClientError, Options, ReconnectingStream, StreamUpdate};
use crate::model::NodeName;
use crate::util::log_ring::lock;

/// Shortest time between two frames.
const FRAME: Duration = Duration::from_millis(100);
/// Time between requests of `stats`, and longest time between two frames: the age of the data grows even if nothing arrives.
const ROUND: Duration = Duration::from_secs(1);
/// The list of members is requested once in this many rounds, as there is no event for a leaving member.
const MEMBERS_EVERY: u32 = 5;
/// Number of coordinates that are requested in a round.
const COORDINATES_MAX: usize = 64;

/// What wakes the loop: a key, or `None` if the state or the size of the terminal has changed.
type News = Option<KeyCode>;

pub(super) fn run(arguments: &Arguments) -> Result {
    let options = options(arguments)?;
    if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        return fail(CommandError::NoTerminal);
    }
    let options = Options {
        connect_timeout: Duration::from_secs(3),
        ..options
    };
    let mut state = State::new(Instant::now(), &options.address.to_string());
    // An error is for the usual screen.
    let past = past::read(&mut Client::connect(&options)?)?;
    let time = ZonedDateTime::now().datetime();
    state.live.apply_past(Instant::now(), time, past);
    let state = Arc::new(Mutex::new(state));
    let (teller, news) = channel();
    let followed = Arc::clone(&state);
    let is_over = watch_signals(&[SIGINT, SIGTERM, SIGHUP, SIGQUIT])?;
    let (keys, interrupted) = (teller.clone(), Arc::clone(&is_over));
    let shown = ratatui::try_init().and_then(|mut terminal| {
        thread::spawn(move || follow(&options, &followed, &teller));
        thread::spawn(move || read_keys(&keys, &interrupted));
        show(&mut terminal, &state, &news, &is_over)
    });
    // Report an error only after the terminal has been restored.
    ratatui::restore();
    Ok(shown.map_err(CommandError::Terminal)?)
}

/// Runs the view until the user ends it.
fn show(
    terminal: &mut ratatui::DefaultTerminal,
    state: &Mutex<State>,
    news: &Receiver<News>,
    is_over: &AtomicBool,
) -> io::Result<()> {
    // Any text that is not empty switches colours off (no-color.org).
    let has_colors = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    while !is_over.load(Ordering::Relaxed) && has_terminal() {
        let now = Instant::now();
        terminal.draw(|frame| {
            view::draw(frame, &lock(state), now);
            if !has_colors {
                view::remove_colors(frame);
            }
        })?;
        let mut next = news.recv_timeout(ROUND).ok();
        if next.is_some() {
            thread::sleep((now + FRAME).saturating_duration_since(Instant::now()));
        }
        while let Some(one) = next {
            if let Some(key) = one
                && !lock(state).handle_key(key)
            {
                return Ok(());
            }
            next = news.try_recv().ok();
        }
    }
    Ok(())
}

/// Whether the terminal is still there.
fn has_terminal() -> bool {
    let stdin = io::stdin();
    let mut fds = [PollFd::new(&stdin, PollFlags::IN)];
    let polled = poll(&mut fds, Some(&Timespec::default()));
    polled.is_err() || !fds[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
}

fn read_keys(news: &Sender<News>, is_over: &AtomicBool) {
    while let Ok(event) = event::read() {
        let told = match event {
            Event::Key(key) if key.modifiers.contains(KeyModifiers::CONTROL) => {
                // In raw mode this is no signal.
                is_over.fetch_or(key.code == KeyCode::Char('c'), Ordering::Relaxed);
                None
            }
            Event::Key(key) => Some(key.code),
            _ => None,
        };
        if news.send(told).is_err() {
            break;
        }
    }
}

/// Keeps the state up to date for ever. Events arrive on a stream; the rest is requested in rounds.
fn follow(options: &Options, state: &Mutex<State>, news: &Sender<News>) -> Infallible {
    let mut stream = ReconnectingStream::new(options, "*");
    let (mut next_round, mut round, mut last_node) = (Instant::now(), 0, None);
    loop {
        let left = next_round.saturating_duration_since(Instant::now());
        match stream.next_update(Some(left)) {
            Ok(Some(StreamUpdate::Connected)) => {
                lock(state).lost = None;
                round = 0;
            }
            Ok(Some(StreamUpdate::Event(event))) => {
                let time = ZonedDateTime::now().datetime();
                lock(state).live.apply_event(Instant::now(), time, &event);
            }
            Ok(Some(StreamUpdate::Disconnected(error))) => {
                lock(state).lost = Some(error.to_string());
            }
            // The agent refuses it.
            Err(error) => {
                lock(state).lost = Some(error.to_string());
                let _ = news.send(None);
                thread::sleep(ROUND);
            }
            Ok(_) => {}
        }
        if next_round <= Instant::now() {
            next_round = Instant::now() + ROUND;
            let client = stream.client();
            let asked = client.map(|client| refresh(client, state, round, &mut last_node));
            if let Some(Err(error)) = asked {
                lock(state).lost = Some(error.to_string());
                stream = ReconnectingStream::new(options, "*");
            }
            round += 1;
        }
        // This fails at the end of the program.
        let _ = news.send(None);
    }
}

/// Asks for counters, members and some of the coordinates.
fn refresh(
    client: &mut Client,
    state: &Mutex<State>,
    round: u32,
    last_node: &mut Option<NodeName>,
) -> Result<(), ClientError> {
    if round.is_multiple_of(MEMBERS_EVERY) {
        let members = client.members()?;
        lock(state).live.apply_list(members);
    }
    let stats = client.stats()?;
    lock(state).live.apply_stats(Instant::now(), stats);
    let (own, others) = {
        let live = &lock(state).live;
        let others = live.others_after(last_node.as_deref(), COORDINATES_MAX);
        (live.own_name().map(Into::into), others)
    };
    *last_node = others.last().cloned();
    for node in own.into_iter().chain(others) {
        let coordinate = match client.coordinate(&node) {
            // For example, coordinates are switched off.
            Err(ClientError::Agent(_)) => None,
            coordinate => coordinate?,
        };
        lock(state).live.apply_coordinate(&node, coordinate);
    }
    Ok(())
}
