//! The chart of `docs/performance.md`: a bar for each ratio to the proxies.

use plotters::{
    prelude::{IntoDrawingArea, Rectangle, SVGBackend, Text},
    style::{
        BLACK, Color, RGBColor, WHITE,
        text_anchor::{HPos, VPos},
    },
};

use super::{comparison::Comparison, page::Section};
use crate::report::plot::{Area, WIDTH, draw_error, load_font, text_style};

/// The chart shows the tables whose titles start with these words.
const CHARTED: [&str; 2] = ["Forwarding,", "Relaying,"];

const MARGIN: i32 = 12;
const LABEL_WIDTH: i32 = 180;
const COLUMN_WIDTH: i32 = 128;
const ROW_HEIGHT: i32 = 24;
const BAR_HEIGHT: i32 = 14;
/// A bar grows by this many pixels for each factor of two.
const DOUBLING_WIDTH: f64 = 15.0;
const MAX_DOUBLINGS: f64 = 4.0;

pub const BETTER: RGBColor = RGBColor(31, 111, 181);
pub const WORSE: RGBColor = RGBColor(200, 80, 30);
pub const UNCLEAR: RGBColor = RGBColor(154, 160, 166);
const STRIPE: RGBColor = RGBColor(243, 244, 246);

pub fn svg(sections: &[Section<'_>]) -> anyhow::Result<String> {
    let is_charted =
        |section: &&Section<'_>| CHARTED.iter().any(|word| section.title.starts_with(word));
    let charted = || sections.iter().filter(is_charted);
    let lines = charted().map(|section| section.rows.len() as u32 + 3).sum::<u32>() + 2;
    load_font()?;

    let mut text = String::new();
    let size = (WIDTH, lines * ROW_HEIGHT.unsigned_abs());
    let mut canvas =
        Canvas { area: SVGBackend::with_string(&mut text, size).into_drawing_area(), y: 0 };
    canvas.area.fill(&WHITE).map_err(draw_error)?;
    for section in charted() {
        canvas.section(section)?;
    }
    canvas.legend()?;

    drop(canvas);
    Ok(text)
}

/// Returns the length of a bar in pixels, which is positive if the subject is better, and its color.
pub fn bar(cell: &Comparison) -> Option<(i32, RGBColor)> {
    let sign = if cell.is_lower_better() { -1.0 } else { 1.0 };
    let doublings = |ratio: f64| (sign * ratio.log2()).clamp(-MAX_DOUBLINGS, MAX_DOUBLINGS);
    let color = match [cell.min?, cell.max?].map(doublings) {
        [one, other] if one > 0.0 && other > 0.0 => BETTER,
        [one, other] if one < 0.0 && other < 0.0 => WORSE,
        _ => UNCLEAR,
    };
    Some(((DOUBLING_WIDTH * doublings(cell.ratio?)).round() as i32, color))
}

/// Draws line by line.
struct Canvas<'a> {
    area: Area<SVGBackend<'a>>,
    /// The middle of the current line.
    y: i32,
}

impl Canvas<'_> {
    fn section(&mut self, section: &Section<'_>) -> anyhow::Result<()> {
        let centers = || (LABEL_WIDTH + COLUMN_WIDTH / 2..).step_by(COLUMN_WIDTH as usize);
        self.y += ROW_HEIGHT;
        self.text(MARGIN, HPos::Left, 19, section.title)?;
        self.y += ROW_HEIGHT;
        for (x, column) in centers().zip(&section.columns) {
            self.label(x, HPos::Center, column)?;
        }

        for (index, row) in section.rows.iter().enumerate() {
            self.y += ROW_HEIGHT;
            if index % 2 == 0 {
                self.rectangle(MARGIN / 2, WIDTH as i32 - MARGIN, ROW_HEIGHT, STRIPE)?;
            }
            self.label(MARGIN, HPos::Left, row.label)?;
            for (x, cell) in centers().zip(&row.cells) {
                if let Some(cell) = cell {
                    self.cell(x, cell)?;
                }
            }
        }
        self.y += ROW_HEIGHT;
        Ok(())
    }

    fn cell(&self, x: i32, cell: &Comparison) -> anyhow::Result<()> {
        if !cell.errors.is_empty() {
            return self.label(x, HPos::Center, &format!("failed runs: {}", cell.errors.len()));
        }
        let Some(((length, color), ratio)) = bar(cell).zip(cell.ratio) else { return Ok(()) };
        self.rectangle(x + length.min(0), length.abs(), BAR_HEIGHT, color)?;
        self.rectangle(x, 1, ROW_HEIGHT, BLACK)?;

        let (offset, anchor) = if length > 0 { (-5, HPos::Right) } else { (5, HPos::Left) };
        self.label(x + offset, anchor, &format!("{ratio:.2}"))
    }

    fn legend(&mut self) -> anyhow::Result<()> {
        self.y += ROW_HEIGHT;
        let verdicts = [(BETTER, "better"), (WORSE, "worse"), (UNCLEAR, "no clear difference")];
        for (x, (color, verdict)) in (MARGIN..).step_by(80).zip(verdicts) {
            self.rectangle(x, BAR_HEIGHT, BAR_HEIGHT, color)?;
            self.label(x + 20, HPos::Left, verdict)?;
        }

        let note =
            "Bars to the right are better. The scale is logarithmic, and ends at a factor of 16.";
        self.label(WIDTH as i32 - MARGIN, HPos::Right, note)
    }

    fn label(&self, x: i32, anchor: HPos, text: &str) -> anyhow::Result<()> {
        self.text(x, anchor, 16, text)
    }

    fn text(&self, x: i32, anchor: HPos, size: i32, text: &str) -> anyhow::Result<()> {
        let style = text_style(size, BLACK, anchor, VPos::Center);
        self.area.draw(&Text::new(text, (x, self.y), style)).map_err(draw_error)
    }

    fn rectangle(&self, x: i32, width: i32, height: i32, color: RGBColor) -> anyhow::Result<()> {
        let corners = [(x, self.y - height / 2), (x + width, self.y + height / 2)];
        self.area.draw(&Rectangle::new(corners, color.filled())).map_err(draw_error)
    }
}
