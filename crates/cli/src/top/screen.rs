//! Arranges the panels on a screen of any size, between a headline and a line of keys.

use quorate_core::text::escape;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Color;
use ratatui::text::{Line, Span};
use ratatui::widgets::Widget as _;

use super::controls::{Controls, PAGES, Page};
use super::format::{age, rate, truncate};
use super::panels;
use super::rates::Point;
use super::state::State;
use super::table::{ACCENT, BAD, DENIED, FAINT, GOOD, PLAIN, Panel, grow};

/// The least width at which two panels stand side by side.
const TWO_PANELS_MIN_CELLS: u16 = 72;
/// The least height at which blank lines separate the panels.
const SPACIOUS_MIN_LINES: u16 = 28;
/// The number of rows for which a panel must have space, if it has that many.
const PANEL_MIN_ROWS: usize = 2;
/// The width to which the cluster's name is cut.
const NAME_CELLS: usize = 20;

/// One panel, or two side by side.
struct Band {
    panels: Vec<Panel>,
    /// If the screen is too low, the band with the highest rank is dropped first.
    rank: u8,
    /// True if the band takes all lines that the others leave, so that they do not move when its rows come and go.
    fills: bool,
}

impl Band {
    fn heading_lines(&self) -> usize {
        self.panels.iter().map(Panel::heading_lines).max().unwrap_or(0)
    }

    fn wanted_lines(&self, cells: u16) -> usize {
        let rows = |panel: &Panel| panel.rows.len().max(panel.placeholder.len() / usize::from(cells.max(1))).max(1);
        self.heading_lines() + self.panels.iter().map(rows).max().unwrap_or(0)
    }

    fn least_lines(&self, cells: u16) -> usize {
        self.wanted_lines(cells).min(self.heading_lines() + PANEL_MIN_ROWS)
    }
}

/// Draws the whole screen. Without `color`, only bold, faint and reversed text remain.
pub(super) fn draw(state: &State, controls: &mut Controls, color: bool, buffer: &mut Buffer) {
    let screen = buffer.area;
    let spacing = u16::from(screen.height >= SPACIOUS_MIN_LINES);
    let footer = Constraint::Length(u16::from(screen.height > 4));
    let [top, body, bottom] = Layout::vertical([Constraint::Length(1), Constraint::Fill(1), footer]).areas(screen);
    draw_headline(state, top, buffer);
    keys_line(controls.page, bottom.width).render(bottom, buffer);

    let mut bands = bands(state, controls, body.width);
    let heights = heights(&mut bands, body, spacing.into());
    let (mut y, mut scrolled) = (body.y, 0);
    for (nth, (band, height)) in bands.into_iter().zip(heights).enumerate() {
        let area = Rect { y: y.saturating_add(spacing), height: height as u16, ..body }.intersection(body);
        y = area.bottom();
        let areas = Layout::horizontal(vec![Constraint::Fill(1); band.panels.len()]).spacing(1).split(area);
        // On the page with all panels, only the policies scroll.
        let scroll = if nth == 0 || controls.page != Page::All { controls.scroll } else { 0 };
        for (panel, area) in band.panels.into_iter().zip(areas.iter()) {
            let shown = panel.draw(*area, scroll, buffer);
            scrolled = scrolled.max(shown.start);
            if nth == 0 {
                controls.page_rows = shown.len().max(1);
            }
        }
    }
    controls.scroll = scrolled;
    if !color {
        buffer.content.iter_mut().for_each(|cell| cell.fg = Color::Reset);
    }
}

fn bands(state: &State, controls: &Controls, cells: u16) -> Vec<Band> {
    // On their own page, keys get the space to be read in full.
    let two_panels_cells = TWO_PANELS_MIN_CELLS * if controls.page == Page::Keys { 2 } else { 1 };
    let one = |panel, rank| vec![Band { panels: vec![panel], rank, fills: false }];
    let pair = |left, right, rank, fills| match cells >= two_panels_cells {
        true => vec![Band { panels: vec![left, right], rank, fills }],
        false => vec![Band { panels: vec![left], rank, fills }, Band { panels: vec![right], rank: rank + 2, fills }],
    };
    let policies = || one(panels::policies(state, controls.order), 0);
    let keys = || pair(panels::hot_keys(state), panels::denied_keys(state), 3, true);
    let problems = |wrap_at| one(panels::problems(state, wrap_at), 1);
    match controls.page {
        Page::All => {
            let cluster = pair(panels::nodes(state), panels::shards(state), 2, false);
            [policies(), keys(), cluster, problems(None)].into_iter().flatten().collect()
        }
        Page::Policies => policies(),
        Page::Keys => keys(),
        Page::Nodes => one(panels::nodes(state), 0),
        Page::Shards => one(panels::shards(state), 0),
        Page::Problems => problems(Some(cells.saturating_sub(2).into())),
    }
}

/// Drops the bands for which `body` has no space, and returns the height of each that remains.
fn heights(bands: &mut Vec<Band>, body: Rect, spacing: usize) -> Vec<usize> {
    let least = |bands: &[Band]| bands.iter().map(|band| spacing + band.least_lines(body.width)).sum::<usize>();
    while bands.len() > 1 && least(bands) > usize::from(body.height) {
        let last = bands.iter().map(|band| band.rank).max();
        bands.retain(|band| Some(band.rank) != last);
    }
    let mut heights: Vec<usize> = bands.iter().map(|band| band.least_lines(body.width)).collect();
    for fill in [false, true] {
        let wanted =
            bands.iter().map(|band| if fill && band.fills { usize::MAX } else { band.wanted_lines(body.width) });
        let spare = usize::from(body.height).saturating_sub(heights.iter().map(|height| spacing + height).sum());
        grow(heights.iter_mut().zip(wanted).collect(), spare);
    }
    heights
}

fn draw_headline(state: &State, area: Rect, buffer: &mut Buffer) {
    let name = state.status.value.as_ref().filter(|status| status.in_cluster).map_or("no cluster", |it| &it.name);
    let verdict = match (state.status.stale_for(state.now), state.health().problems.len()) {
        (Some(stale_for), _) => Span::styled(format!(" NO CONTACT for {} ", age(stale_for)), BAD.reversed()),
        (None, 0) => Span::styled("healthy", GOOD.bold()),
        (None, 1) => Span::styled(" 1 PROBLEM ", BAD.reversed()),
        (None, count) => Span::styled(format!(" {count} PROBLEMS "), BAD.reversed()),
    };
    let name = Span::styled(format!(" {}  ", truncate(&escape::line(name), NAME_CELLS)), PLAIN.bold());
    let left = Line::from_iter([name, verdict]);
    let sample = state.rates.value.iter().filter(|_| state.rates.stale_for(state.now).is_none());
    let points: Vec<Point> = sample.flat_map(|sample| &sample.policies).filter_map(|policy| policy.point).collect();
    let total = |value: fn(&Point) -> f64| rate(points.iter().map(value).sum());
    let right = Line::from_iter([
        Span::styled(total(|point| point.granted_per_second), GOOD.bold()),
        " granted/s  ".into(),
        Span::styled(total(|point| point.denied_per_second), DENIED.bold()),
        " denied/s ".into(),
    ]);
    if !points.is_empty() && left.width() + right.width() < usize::from(area.width) {
        right.right_aligned().render(area, buffer);
    }
    left.render(area, buffer);
}

/// Returns the line that lists the keys, or only the essential ones if it would be longer than `cells`.
fn keys_line(current: Page, cells: u16) -> Line<'static> {
    let hint = |key: &str, label: &'static str, is_current: bool| {
        let label = Span::styled(label, if is_current { PLAIN.reversed() } else { FAINT });
        [Span::styled(format!(" {key} "), ACCENT.bold()), label, " ".into()]
    };
    let pages = (1..).zip(PAGES).flat_map(|(key, (page, label))| hint(&key.to_string(), label, page == current));
    let all: Line<'_> = pages.chain(hint("s", "sort", false)).chain(hint("q", "quit", false)).collect();
    if all.width() <= usize::from(cells) {
        return all;
    }
    hint("q", "quit", false).into_iter().chain(hint("Tab", "next page", false)).collect()
}
