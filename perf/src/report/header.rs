//! The title and legend above the panels of a plot.

use plotters::{
    prelude::{DrawingBackend, Rectangle, Text},
    style::{
        Color, RGBColor, TextStyle,
        text_anchor::{HPos, VPos},
    },
};

use super::plot::{Area, WIDTH, color, draw_error, shorten, text_style, zoom};

const MARGIN: i32 = 16;
const TITLE_HEIGHT: i32 = 34;
const LEGEND_LINE: i32 = 22;
const SWATCH: i32 = 12;
const TEXT_SIZE: i32 = 17;
/// Maximum number of characters that fit on one line of the legend.
const MAX_LABEL_CHARS: usize = 90;
const BLACK: RGBColor = RGBColor(0, 0, 0);

/// The title and legend of a plot.
#[derive(Debug)]
pub struct Header<'a> {
    /// The title, or an empty string for none.
    pub title: &'a str,
    /// Legend labels. A label's index selects its color.
    pub labels: Vec<String>,
}

impl Header<'_> {
    /// Returns the height in pixels.
    pub fn height(&self) -> i32 {
        let lines = self.legend().last().map_or(0, |(_, _, line)| line + 1);
        self.title_height() + lines * LEGEND_LINE
    }

    fn title_height(&self) -> i32 {
        if self.title.is_empty() { MARGIN / 2 } else { TITLE_HEIGHT }
    }

    /// # Errors
    /// Returns an error if the drawing backend fails.
    pub fn draw<B: DrawingBackend>(&self, area: &Area<B>) -> anyhow::Result<()> {
        let zoom = zoom(area);
        let at = |x, y| (x * zoom, y * zoom);
        let style = text_style(22 * zoom, BLACK, HPos::Left, VPos::Top);
        area.draw(&Text::new(self.title, at(MARGIN, 8), style)).map_err(draw_error)?;
        for (index, x, line) in self.legend() {
            let y = self.title_height() + line * LEGEND_LINE + LEGEND_LINE / 2;
            let half = SWATCH / 2;
            let swatch = [at(x, y - half), at(x + SWATCH, y + half)];
            area.draw(&Rectangle::new(swatch, color(index).filled())).map_err(draw_error)?;
            let label = shorten(&self.labels[index], MAX_LABEL_CHARS);
            area.draw(&Text::new(label, at(x + SWATCH + 6, y), label_style(zoom)))
                .map_err(draw_error)?;
        }
        Ok(())
    }

    /// Lays out the legend. Returns the index, x position in pixels, and line number of each label.
    fn legend(&self) -> Vec<(usize, i32, i32)> {
        let style = label_style(1);
        let (mut x, mut line) = (MARGIN, 0);
        let mut positions = Vec::new();
        for (index, label) in self.labels.iter().enumerate() {
            let text = style.font.layout_box(&shorten(label, MAX_LABEL_CHARS));
            let width = SWATCH + 6 + text.map_or(WIDTH as i32, |(from, to)| to.0 - from.0);
            if x > MARGIN && x + width > WIDTH as i32 - MARGIN {
                (x, line) = (MARGIN, line + 1);
            }
            positions.push((index, x, line));
            x += width + 2 * MARGIN;
        }
        positions
    }
}

fn label_style(zoom: i32) -> TextStyle<'static> {
    text_style(TEXT_SIZE * zoom, BLACK, HPos::Left, VPos::Center)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_labels_wrap() {
        crate::report::plot::load_font().unwrap();
        let labels = vec!["the label of one of many runs".to_owned(); 12];
        let head = Header { title: "", labels };
        let legend = head.legend();
        assert!(legend.iter().all(|(_, x, _)| *x < WIDTH as i32));
        assert!(legend.last().unwrap().2 >= 1);
    }
}
