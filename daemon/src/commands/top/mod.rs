//! `holdfast top`: a live view of a node's status in the terminal.

mod lines;
mod parts;
mod screen;

use std::{
    io::{self, IsTerminal},
    mem,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, TryRecvError},
    },
    thread,
    time::Duration,
};

use admin::{AdminClient, AdminError, EventRecord, LatencyReport, Status};
use anyhow::{Context, bail};
use ratatui::{
    DefaultTerminal,
    crossterm::event::{self, Event},
};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::{
    cli::TopArgs,
    commands::{events, node_socket},
    exit::Failure,
};
use screen::Screen;

/// Maximum delay before a response or a signal is handled.
const TICK: Duration = Duration::from_millis(100);

struct Response {
    status: Status,
    latency: LatencyReport,
    /// The events since the previous poll.
    new_events: Vec<EventRecord>,
}

/// Displays the node's status until the user quits or a signal arrives.
///
/// # Errors
/// Fails if standard output is not a terminal or cannot be written, or if no admin socket is found.
pub fn top(args: &TopArgs) -> anyhow::Result<ExitCode> {
    if !io::stdout().is_terminal() {
        let message = "cannot run `top`: standard output is not a terminal; in scripts, use `holdfast status --json`";
        return Err(Failure::usage(message).into());
    }
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    let should_exit = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&should_exit))
            .context("cannot install signal handlers")?;
    }
    let interval = Duration::from_secs(args.interval);
    let responses = spawn_poller(client, interval);
    // From here on, a panic also restores the terminal.
    let mut terminal = ratatui::try_init().context("cannot initialize the terminal");
    let shown = match &mut terminal {
        Ok(terminal) => show(terminal, Screen::new(interval), &responses, &should_exit),
        Err(_) => Ok(()),
    };
    if ratatui::try_restore().is_err() {
        // The terminal is gone. When dropped, `ratatui` would try to print an error to it and panic.
        mem::forget(terminal);
        return Ok(ExitCode::SUCCESS);
    }
    terminal.and(shown).map(|()| ExitCode::SUCCESS)
}

/// Reads keys on a separate thread, because `crossterm` blocks forever on a closed terminal (crossterm issue 793).
fn keys() -> Receiver<Event> {
    let (sender, keys) = mpsc::channel();
    thread::spawn(move || {
        while let Ok(event) = event::read()
            && sender.send(event).is_ok()
        {}
    });
    keys
}

/// Polls on a separate thread, so that keys still work during the 10 s timeout of a stalled node.
fn spawn_poller(client: AdminClient, interval: Duration) -> Receiver<Result<Response, AdminError>> {
    let (sender, responses) = mpsc::channel();
    thread::spawn(move || {
        let mut last = None;
        while sender.send(poll_once(&client, &mut last)).is_ok() {
            thread::sleep(interval);
        }
    });
    responses
}

/// Polls the node once. `last` tracks the most recent event received.
fn poll_once(client: &AdminClient, last: &mut Option<EventRecord>) -> Result<Response, AdminError> {
    let (status, latency) = (client.status()?, client.latency()?);
    let new_events =
        events::events_after(last.as_ref(), |after| client.events(after, events::ALL))?;
    *last = new_events.last().cloned().or(last.take());
    Ok(Response { status, latency, new_events })
}

fn show(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    responses: &Receiver<Result<Response, AdminError>>,
    should_exit: &AtomicBool,
) -> anyhow::Result<()> {
    let keys = keys();
    while !should_exit.load(Ordering::Relaxed) {
        match responses.try_recv() {
            Ok(response) => screen.update(response),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => bail!("the thread that polls the node has failed"),
        }
        terminal.draw(|frame| screen.draw(frame)).context("cannot draw on this terminal")?;
        match keys.recv_timeout(TICK) {
            Ok(Event::Key(key)) if !screen.press(key) => break,
            Ok(_) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                bail!("cannot read keyboard input from this terminal")
            }
        }
    }
    Ok(())
}
