//! A titled table that fits any area: it drops its least important columns, cuts text, and stretches sparklines.
//!
//! Invariant: a [`Cell`] can only be created with its text escaped.

use std::ops::Range;

use quorate_core::text::escape;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Widget as _};

use super::format::{sparkline, truncate, width, wrap};
use crate::caps;

const SPARKLINE_MIN_CELLS: usize = 8;

pub(super) const PLAIN: Style = Style::new();
pub(super) const FAINT: Style = Style::new().dim();
pub(super) const GOOD: Style = Style::new().fg(Color::Green);
pub(super) const WARNING: Style = Style::new().fg(Color::Yellow);
pub(super) const DENIED: Style = Style::new().fg(Color::Red);
pub(super) const BAD: Style = Style::new().fg(Color::Red).bold();
pub(super) const ACCENT: Style = Style::new().fg(Color::Cyan);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Left-aligned. It is cut down to the given width before another column is dropped.
    Text(usize),
    /// Right-aligned and never cut. The least width keeps the layout still while the numbers change.
    Number(usize),
    Sparkline,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Column {
    pub(super) title: &'static str,
    pub(super) kind: Kind,
    /// If the area is too narrow, the column with the highest rank is dropped first.
    pub(super) rank: u8,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Cell {
    text: String,
    values: Vec<Option<f64>>,
    style: Style,
}

impl Cell {
    pub(super) fn new(text: impl AsRef<str>, style: Style) -> Cell {
        Cell { text: escape::line(text.as_ref()).into_owned(), values: Vec::new(), style }
    }

    pub(super) fn plain(text: impl AsRef<str>) -> Cell {
        Cell::new(text, PLAIN)
    }

    /// Creates a cell with `text`, or with a dash if there is none.
    pub(super) fn optional(text: Option<String>) -> Cell {
        text.map_or_else(|| Cell::new("-", FAINT), Cell::plain)
    }

    pub(super) fn sparkline(values: Vec<Option<f64>>, style: Style) -> Cell {
        let is_flat = values.iter().flatten().all(|value| *value <= 0.0);
        Cell { text: String::new(), values, style: if is_flat { FAINT } else { style } }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Panel {
    pub(super) title: String,
    /// A caveat or a hint, shown after the title.
    pub(super) caveat: Option<String>,
    pub(super) is_stale: bool,
    pub(super) columns: &'static [Column],
    pub(super) rows: Vec<Vec<Cell>>,
    /// The text that is shown if there are no rows.
    pub(super) placeholder: String,
}

impl Panel {
    /// Returns the number of lines above the first row: the title, and the header if there is one.
    pub(super) fn heading_lines(&self) -> usize {
        1 + usize::from(self.has_header())
    }

    fn has_header(&self) -> bool {
        self.columns.iter().any(|column| !column.title.is_empty())
    }

    /// Draws the panel from row `scroll`, or from as far down as fills the area. Returns the rows that it shows.
    pub(super) fn draw(&self, area: Rect, scroll: usize, buffer: &mut Buffer) -> Range<usize> {
        let visible = usize::from(area.height).saturating_sub(self.heading_lines()).min(self.rows.len());
        let first = scroll.min(self.rows.len() - visible);
        let shown = first..first + visible;
        self.draw_title(area, &shown, buffer);
        let cells = usize::from(area.width.saturating_sub(2));
        let mut lines = Vec::new();
        if self.rows.is_empty() {
            let text = wrap(&escape::line(&self.placeholder), cells);
            lines.extend(text.into_iter().map(|line| Line::styled(line, FAINT)));
        } else {
            let layout = self.layout(cells);
            let header: Vec<Cell> = self.columns.iter().map(|column| Cell::new(column.title, PLAIN.bold())).collect();
            let header = self.has_header().then_some(&header);
            lines.extend(header.into_iter().chain(&self.rows[shown.clone()]).map(|row| self.line(row, &layout)));
        }
        for (y, line) in (area.top()..area.bottom()).skip(1).zip(&lines) {
            buffer.set_line(area.x + 1, y, line, cells as u16);
        }
        shown
    }

    fn draw_title(&self, area: Rect, shown: &Range<usize>, buffer: &mut Buffer) {
        let bright = |style: Style| style.not_dim();
        let mut title = Line::from_iter(["─ ".into(), Span::styled(format!("{} ", self.title), bright(ACCENT.bold()))]);
        title.extend(self.caveat.iter().map(|caveat| Span::styled(format!("({caveat}) "), bright(WARNING))));
        let position = format!(" {}-{} of {} ─", shown.start + 1, shown.end, self.rows.len());
        let has_room = title.width() + width(&position) <= usize::from(area.width);
        let mut block = Block::new().borders(Borders::TOP).border_style(FAINT).title(title);
        if has_room && !shown.is_empty() && shown.len() < self.rows.len() {
            block = block.title(Line::from(position).right_aligned());
        }
        block.render(area, buffer);
    }

    /// Returns the index and the width of each column that fits in `cells`.
    fn layout(&self, cells: usize) -> Vec<(usize, usize)> {
        let kind = |at: usize| self.columns[at].kind;
        let natural: Vec<usize> = (self.columns.iter().enumerate())
            .map(|(at, column)| self.rows.iter().map(|row| width(&row[at].text)).fold(column.title.len(), usize::max))
            .collect();
        let least = |at: usize| match kind(at) {
            Kind::Text(least) => natural[at].min(least),
            Kind::Number(least) => natural[at].max(least),
            Kind::Sparkline => SPARKLINE_MIN_CELLS,
        };
        let used = |layout: &[(usize, usize)]| -> usize {
            layout.iter().enumerate().map(|(nth, (at, cells))| gap(nth, kind(*at)) + cells).sum()
        };
        let mut layout: Vec<(usize, usize)> = (0..self.columns.len()).map(|at| (at, least(at))).collect();
        while used(&layout) > cells && layout.len() > 1 {
            let last = layout.iter().map(|(at, _)| (self.columns[*at].rank, *at)).max();
            layout.retain(|(at, _)| last.is_none_or(|(_, dropped)| *at != dropped));
        }
        let most = |at: usize| match kind(at) {
            Kind::Text(_) => natural[at],
            Kind::Number(_) => 0,
            Kind::Sparkline => caps::TOP_HISTORY_POINTS,
        };
        let wanted: Vec<usize> = layout.iter().map(|(at, _)| most(*at)).collect();
        let spare = cells.saturating_sub(used(&layout));
        grow(layout.iter_mut().map(|(_, cells)| cells).zip(wanted).collect(), spare);
        layout.into_iter().map(|(at, wide)| (at, wide.min(cells))).collect()
    }

    fn line(&self, row: &[Cell], layout: &[(usize, usize)]) -> Line<'static> {
        let mut line = Line::default();
        for (nth, &(at, cells)) in layout.iter().enumerate() {
            let (cell, kind) = (&row[at], self.columns[at].kind);
            let text =
                if kind == Kind::Sparkline { sparkline(&cell.values, cells) } else { truncate(&cell.text, cells) };
            let padding = cells.saturating_sub(width(&text));
            let (before, after) = if matches!(kind, Kind::Text(_)) { (0, padding) } else { (padding, 0) };
            let style = if self.is_stale { FAINT } else { cell.style };
            line.extend([
                " ".repeat(gap(nth, kind) + before).into(),
                Span::styled(text, style),
                " ".repeat(after).into(),
            ]);
        }
        line
    }
}

/// Returns the space before the `nth` visible column. A sparkline stays close to its number.
fn gap(nth: usize, kind: Kind) -> usize {
    match (nth, kind) {
        (0, _) => 0,
        (_, Kind::Sparkline) => 1,
        _ => 2,
    }
}

/// Hands out `spare` one by one, in turns, to the sizes that are below their maximum.
pub(super) fn grow(mut sizes: Vec<(&mut usize, usize)>, mut spare: usize) {
    while spare > 0 && !sizes.is_empty() {
        sizes.retain(|(size, most)| **size < *most);
        for (size, _) in sizes.iter_mut().take(spare) {
            **size += 1;
            spare -= 1;
        }
    }
}
