//! What `holdfast top` shows. It has the words and rates of the status page (`src/run/metrics/page.html`).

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
    Answer,
    lines::{self, BAD, DIM, GOOD, PLAIN, STRONG},
    parts,
};
use crate::{
    history::History,
    status::{self, groups, services},
};

/// Events that are kept for scrolling.
const EVENTS: usize = 100;
/// How long a node may take to answer before the screen shows it as silent.
const PATIENCE: Duration = Duration::from_secs(3);

/// What is known of the node, and which part is visible.
pub struct Screen {
    every: Duration,
    colours: bool,
    status: Option<Status>,
    history: History,
    /// The newest first.
    events: Vec<EventRecord>,
    /// Why the last question has no answer.
    problem: Option<String>,
    heard: Instant,
    /// Lines above the window.
    above: usize,
    /// Lines in the window.
    window: usize,
}

impl Screen {
    pub fn new(every: Duration) -> Self {
        Self {
            every,
            colours: !Colored::ansi_color_disabled(),
            status: None,
            history: History::default(),
            events: Vec::new(),
            problem: None,
            heard: Instant::now(),
            above: 0,
            window: 0,
        }
    }

    pub fn take(&mut self, answer: Result<Answer, AdminError>) {
        self.heard = Instant::now();
        match answer {
            Ok(Answer { status, latency, news }) => {
                self.history.add(&status, &latency);
                self.status = Some(status);
                self.problem = None;
                self.events.splice(0..0, news.into_iter().rev());
                self.events.truncate(EVENTS);
            }
            Err(error) => self.problem = Some(error.to_string()),
        }
    }

    /// Whether to go on after `key`.
    pub fn press(&mut self, key: KeyEvent) -> bool {
        let page = self.window.max(1);
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return false,
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return false,
            KeyCode::Up => self.above = self.above.saturating_sub(1),
            KeyCode::PageUp => self.above = self.above.saturating_sub(page),
            // The next picture knows where the end is.
            KeyCode::Down => self.above += 1,
            KeyCode::PageDown => self.above += page,
            _ => {}
        }
        true
    }

    pub fn draw(&mut self, frame: &mut Frame) {
        let area = frame.area();
        let width = usize::from(area.width);
        let mut head = self.head(width);
        // In a tiny window some of the rest is seen, too.
        head.truncate(usize::from(area.height / 2).max(1));
        let body = self.body(width);
        let head_rows = Constraint::Length(u16::try_from(head.len()).unwrap_or(u16::MAX));
        let rows = [head_rows, Constraint::Fill(1), Constraint::Length(1)];
        let [top, middle, bottom] = Layout::vertical(rows).areas(area);
        self.window = usize::from(middle.height);
        self.above = self.above.min(body.len().saturating_sub(self.window));
        let below = body.len().saturating_sub(self.above + self.window);
        let keys = match (self.above, below) {
            (0, 0) => "q: end".to_owned(),
            _ => format!("q: end   arrows, page keys: scroll; {below} more lines below"),
        };
        let visible: Vec<_> = body.into_iter().skip(self.above).take(self.window).collect();
        frame.render_widget(Text::from(head), top);
        frame.render_widget(Text::from(visible), middle);
        frame.render_widget(Line::styled(keys, DIM), bottom);
        if !self.colours {
            frame.buffer_mut().content.iter_mut().for_each(|cell| cell.fg = Color::Reset);
        }
    }

    /// Who serves, whether the pair is in sync, and what is wrong. It is never scrolled away.
    fn head(&self, width: usize) -> Vec<Line<'static>> {
        let late = self.heard.elapsed() > self.every + PATIENCE;
        let silent = self.problem.is_some() || late;
        let why = self.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
        let Some(status) = &self.status else {
            let text = if silent { "this node does not answer" } else { "asking the node …" };
            return lines::flow(&[(text, STRONG), (&why, PLAIN)], width, 0);
        };
        let member = &status.member;
        let name = format!("{} / {}  ", status.cluster, member.node);
        if silent {
            let old = "this node does not answer, and what is below is old";
            return lines::flow(&[(&name, STRONG), (old, BAD), (&why, PLAIN)], width, 0);
        }
        let role = format!("{}  ", status::role(status));
        let serves = match &member.primary {
            _ if status::is_serving(status) => ("serves clients  ".into(), GOOD),
            Some(primary) => (format!("primary is {primary}  "), PLAIN),
            None => ("nobody serves  ".into(), BAD),
        };
        let sync = match member.pair_in_sync {
            true if !status.groups.is_empty() => ("all groups in sync".into(), GOOD),
            true => (format!("in sync: {}", member.in_sync.join(", ")), GOOD),
            false => ("not in sync".into(), BAD),
        };
        let parts = [(&*name, STRONG), (&*role, PLAIN), (&*serves.0, serves.1), (&*sync.0, sync.1)];
        let mut head = lines::flow(&parts, width, 0);
        if let Some(reason) = &member.reason {
            head.extend(lines::flow(&[(reason, BAD)], width, 0));
        }
        head
    }

    /// Everything else, one part below the other.
    fn body(&self, width: usize) -> Vec<Line<'static>> {
        let Some(status) = &self.status else { return Vec::new() };
        let look = |group: &admin::GroupStatus| if group.is_well() { PLAIN } else { BAD };
        [
            parts::measures(status, &self.history.samples(), self.every, width),
            parts::ports(&status.ports, width),
            lines::with_heading(
                groups::render(status).trim_start(),
                status.groups.iter().map(look).collect(),
            ),
            parts::peers(&status.member.peers),
            lines::with_heading(services::render(status).trim_start(), Vec::new()),
            parts::servers(&status.pools),
            parts::events(&self.events, width),
        ]
        .concat()
    }
}

#[cfg(test)]
mod tests;
