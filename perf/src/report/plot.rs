//! Plots of results as SVG or PNG: vertically stacked panels with a shared legend.

use std::path::Path;

use anyhow::anyhow;
use plotters::{
    coord::Shift,
    prelude::{BitMapBackend, DrawingArea, DrawingBackend, IntoDrawingArea, SVGBackend},
    style::{
        Color, FontStyle, RGBColor, TextStyle, WHITE, register_font,
        text_anchor::{HPos, Pos, VPos},
    },
};

use super::{
    group::Group,
    header::Header,
    panel::{self, Panel},
};

/// A region of a plot, in pixel coordinates.
pub type Area<B> = DrawingArea<B, Shift>;

/// Width of every plot, in pixels.
pub const WIDTH: u32 = 960;
/// Height of every panel, in pixels.
const PANEL_HEIGHT: u32 = 340;
/// Scale factor of a PNG relative to an SVG, in both dimensions. The higher resolution keeps text sharp.
const PNG_ZOOM: u32 = 2;

const FONT_FAMILY: &str = "DejaVu Sans, Verdana, sans-serif";
/// The font is embedded so that the host needs no fonts installed. See `assets/DejaVuSans-subset.LICENSE`.
static FONT: &[u8] = include_bytes!("../../assets/DejaVuSans-subset.ttf");

/// A colorblind-safe palette (Okabe and Ito), darkest first.
const COLORS: [RGBColor; 8] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(0, 0, 0),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
    RGBColor(180, 170, 30),
];

/// Returns the color of the group at `index`. The palette repeats after eight colors.
pub fn color(index: usize) -> RGBColor {
    COLORS[index % COLORS.len()]
}

/// Converts a plotters error to text, because its error types are generic over the backend.
pub fn draw_error(error: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("cannot draw the plot: {error}")
}

/// Returns a text style with the given size, color and alignment.
pub fn text_style(size: i32, color: RGBColor, h_pos: HPos, v_pos: VPos) -> TextStyle<'static> {
    let mut style = TextStyle::from((FONT_FAMILY, size)).pos(Pos::new(h_pos, v_pos));
    style.color = color.to_backend_color();
    style
}

/// A plot that consists of vertically stacked panels.
#[derive(Debug)]
pub struct Plot<'a> {
    /// The title, or an empty string for none.
    pub title: &'a str,
    pub groups: &'a [Group<'a>],
    pub panels: Vec<Panel>,
}

impl Figure for Plot<'_> {
    fn layout(&self) -> (Header<'_>, usize) {
        let labels = self.groups.iter().map(Group::legend).collect();
        (Header { title: self.title, labels }, self.panels.len())
    }

    fn draw_panel<B: DrawingBackend>(&self, index: usize, area: &Area<B>) -> anyhow::Result<()> {
        panel::draw(self.panels[index], self.groups, area)
    }
}

/// A header with panels below it. Rendering fails if a panel's data is corrupt.
pub trait Figure {
    /// Returns the header and the number of panels.
    fn layout(&self) -> (Header<'_>, usize);

    fn draw_panel<B: DrawingBackend>(&self, index: usize, area: &Area<B>) -> anyhow::Result<()>;

    /// Writes a PNG or an SVG file, depending on the extension.
    fn save(&self, path: &Path) -> anyhow::Result<()> {
        let png = path.extension().is_some_and(|extension| extension == "png");
        super::command::save(path, &if png { self.png()? } else { self.svg()?.into_bytes() })
    }

    fn svg(&self) -> anyhow::Result<String> {
        let mut text = String::new();
        self.draw(SVGBackend::with_string(&mut text, self.size(1)?))?;
        Ok(text)
    }

    fn png(&self) -> anyhow::Result<Vec<u8>> {
        let (width, height) = self.size(PNG_ZOOM)?;
        let mut pixels = vec![0; width as usize * height as usize * 3];
        self.draw(BitMapBackend::with_buffer(&mut pixels, (width, height)))?;
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, width, height);
        encoder.set_color(png::ColorType::Rgb);
        encoder.write_header()?.write_image_data(&pixels)?;
        Ok(file)
    }

    fn size(&self, zoom: u32) -> anyhow::Result<(u32, u32)> {
        load_font()?;
        let (header, panels) = self.layout();
        let height = header.height().unsigned_abs() + PANEL_HEIGHT * u32::try_from(panels)?;
        Ok((WIDTH * zoom, height * zoom))
    }

    fn draw(&self, backend: impl DrawingBackend) -> anyhow::Result<()> {
        let area = backend.into_drawing_area();
        area.fill(&WHITE).map_err(draw_error)?;
        let (header, panels) = self.layout();
        let (top, body) = area.split_vertically(header.height() * zoom(&area));
        header.draw(&top)?;
        for (index, part) in body.split_evenly((panels, 1)).iter().enumerate() {
            self.draw_panel(index, part)?;
        }
        area.present().map_err(draw_error)
    }
}

/// Registers the font that plotters uses to measure and draw text.
pub fn load_font() -> anyhow::Result<()> {
    register_font(FONT_FAMILY, FontStyle::Normal, FONT)
        .map_err(|_| draw_error("invalid embedded font"))
}

/// Returns the scale factor for all sizes in `area`, which must span the full width of the plot.
pub fn zoom<B: DrawingBackend>(area: &Area<B>) -> i32 {
    (area.dim_in_pixel().0 / WIDTH).cast_signed()
}

/// Truncates `text` to at most `max_chars` characters, ending with an ellipsis if it was shortened.
pub fn shorten(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    text.chars().take(max_chars - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests;
