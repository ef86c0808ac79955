//! The screen of `holdfast top`. It shows the same states and rates as the status page (`src/run/metrics/page.html`).

use std::time::{Duration, Instant};

use admin::{AdminError, EventRecord, Status};
use ratatui::{
    Frame,
    crossterm::{
        event::{KeyCode, KeyEvent, KeyModifiers},
        style::Colored,
    },
    layout::{Constraint, Layout},
    style::Color,
    text::{Line, Text},
};

use super::{
    Response,
    lines::{self, BAD, DIM, GOOD, PLAIN, STRONG},
    parts,
};
use crate::{
    commands::status::{self, groups, services},
    output::history::History,
};

/// Number of events retained for scrolling.
const EVENTS: usize = 100;
/// Time allowed for a response before the screen shows the node as unresponsive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The latest state of the node and the scroll position.
pub struct Screen {
    interval: Duration,
    colors: bool,
    status: Option<Status>,
    history: History,
    /// The recent events, newest first.
    events: Vec<EventRecord>,
    /// The error from the last poll, if it failed.
    problem: Option<String>,
    last_update: Instant,
    /// Number of lines scrolled past the top of the window.
    scroll: usize,
    window_height: usize,
}

impl Screen {
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            colors: !Colored::ansi_color_disabled(),
            status: None,
            history: History::default(),
            events: Vec::new(),
            problem: None,
            last_update: Instant::now(),
            scroll: 0,
            window_height: 0,
        }
    }

    pub fn update(&mut self, response: Result<Response, AdminError>) {
        self.last_update = Instant::now();
        match response {
            Ok(Response { status, latency, new_events: news }) => {
                self.history.add(&status, &latency);
                self.status = Some(status);
                self.problem = None;
                self.events.splice(0..0, news.into_iter().rev());
                self.events.truncate(EVENTS);
            }
            Err(error) => self.problem = Some(error.to_string()),
        }
    }

    /// Handles a key press. Returns false if the user quit.
    pub fn press(&mut self, key: KeyEvent) -> bool {
        let page = self.window_height.max(1);
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return false,
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return false,
            KeyCode::Up => self.scroll = self.scroll.saturating_sub(1),
            KeyCode::PageUp => self.scroll = self.scroll.saturating_sub(page),
            // The next draw clamps the scroll position.
            KeyCode::Down => self.scroll += 1,
            KeyCode::PageDown => self.scroll += page,
            _ => {}
        }
        true
    }

    pub fn draw(&mut self, frame: &mut Frame) {
        let area = frame.area();
        let width = usize::from(area.width);
        let mut head = self.head(width);
        // Limit the header so that part of the body is visible even in a tiny window.
        head.truncate(usize::from(area.height / 2).max(1));
        let body = self.body(width);
        let head_rows = Constraint::Length(u16::try_from(head.len()).unwrap_or(u16::MAX));
        let rows = [head_rows, Constraint::Fill(1), Constraint::Length(1)];
        let [top, middle, bottom] = Layout::vertical(rows).areas(area);
        self.window_height = usize::from(middle.height);
        self.scroll = self.scroll.min(body.len().saturating_sub(self.window_height));
        let below = body.len().saturating_sub(self.scroll + self.window_height);
        let keys = match (self.scroll, below) {
            (0, 0) => "q: quit".to_owned(),
            _ => format!("q: quit   arrows, page keys: scroll; {below} more lines below"),
        };
        let visible: Vec<_> = body.into_iter().skip(self.scroll).take(self.window_height).collect();
        frame.render_widget(Text::from(head), top);
        frame.render_widget(Text::from(visible), middle);
        frame.render_widget(Line::styled(keys, DIM), bottom);
        if !self.colors {
            frame.buffer_mut().content.iter_mut().for_each(|cell| cell.fg = Color::Reset);
        }
    }

    /// Renders the header, which does not scroll: the primary, the sync state and any problem.
    fn head(&self, width: usize) -> Vec<Line<'static>> {
        let late = self.last_update.elapsed() > self.interval + RESPONSE_TIMEOUT;
        let unresponsive = self.problem.is_some() || late;
        let cause = self.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
        let Some(status) = &self.status else {
            let text =
                if unresponsive { "the node is not responding" } else { "querying the node …" };
            return lines::wrap(&[(text, STRONG), (&cause, PLAIN)], width, 0);
        };
        let member = &status.member;
        let name = format!("{} / {}  ", status.cluster, member.node);
        if unresponsive {
            let stale = "the node is not responding; the data below is stale";
            return lines::wrap(&[(&name, STRONG), (stale, BAD), (&cause, PLAIN)], width, 0);
        }
        let role = format!("{}  ", status::role(status));
        let serves = match &member.primary {
            _ if status.is_serving() => ("serving clients  ".into(), GOOD),
            Some(primary) => (format!("primary is {primary}  "), PLAIN),
            None => ("no primary  ".into(), BAD),
        };
        let sync = match member.pair_in_sync {
            true if !status.groups.is_empty() => ("all groups in sync".into(), GOOD),
            true => (format!("in sync: {}", member.in_sync.join(", ")), GOOD),
            false => ("not in sync".into(), BAD),
        };
        let parts = [(&*name, STRONG), (&*role, PLAIN), (&*serves.0, serves.1), (&*sync.0, sync.1)];
        let mut head = lines::wrap(&parts, width, 0);
        if let Some(reason) = &member.reason {
            head.extend(lines::wrap(&[(reason, BAD)], width, 0));
        }
        head
    }

    /// Renders the scrolling sections, one below the other.
    fn body(&self, width: usize) -> Vec<Line<'static>> {
        let Some(status) = &self.status else { return Vec::new() };
        let style = |group: &admin::GroupStatus| if group.is_healthy() { PLAIN } else { BAD };
        [
            parts::measurements(status, &self.history.samples(), self.interval, width),
            parts::ports(&status.ports, width),
            lines::with_heading(
                groups::render(status).trim_start(),
                status.groups.iter().map(style).collect(),
            ),
            parts::peers(&status.member.peers),
            lines::with_heading(services::render(status).trim_start(), Vec::new()),
            parts::backends(status),
            parts::events(&self.events, width),
        ]
        .concat()
    }
}

#[cfg(test)]
mod tests;
