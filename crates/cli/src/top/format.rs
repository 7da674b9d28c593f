//! Short numbers, sparklines, and text that is cut or wrapped to a number of terminal cells.

use std::time::Duration;

use ratatui::buffer::CellWidth as _;
use ratatui::style::Style;
use ratatui::text::Span;

use crate::human;

/// The bars of a sparkline. The full block is left out, because it would touch the row above.
const BARS: [char; 7] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇'];

/// Formats a number of events per second, such as `0.4`, `12,345` or `1.23M`.
pub(super) fn rate(per_second: f64) -> String {
    match per_second {
        ..=0.0 => "0".into(),
        ..0.05 => "<0.1".into(),
        ..9.95 => format!("{per_second:.1}"),
        ..999_999.5 => human::count(per_second.round() as u64),
        _ => format!("{:.2}M", per_second / 1e6),
    }
}

/// Formats a latency with two or three digits, such as `85µs`, `1.2ms` or `340ms`.
pub(super) fn latency(us: u64) -> String {
    match us {
        ..1_000 => format!("{us}µs"),
        1_000..9_950 => format!("{:.1}ms", us as f64 / 1e3),
        9_950..999_500 => format!("{:.0}ms", us as f64 / 1e3),
        _ => format!("{:.1}s", us as f64 / 1e6),
    }
}

/// Formats a duration in whole seconds.
pub(super) fn age(age: Duration) -> String {
    human::duration(age.as_secs().saturating_mul(1_000_000))
}

/// Draws the last `width` values, scaled to their maximum and aligned right. Only zero gets the lowest bar, and a
/// missing value is a gap.
pub(super) fn sparkline(values: &[Option<f64>], width: usize) -> String {
    let values = &values[values.len().saturating_sub(width)..];
    let highest = values.iter().flatten().copied().fold(f64::MIN_POSITIVE, f64::max);
    let bar = |value: f64| match value {
        ..=0.0 => BARS[0],
        _ => BARS[((value / highest * (BARS.len() - 1) as f64).round() as usize).clamp(1, BARS.len() - 1)],
    };
    let bars: String = values.iter().map(|value| value.map_or(' ', bar)).collect();
    format!("{bars:>width$}")
}

/// Returns the number of terminal cells that `text` takes.
pub(super) fn width(text: &str) -> usize {
    Span::raw(text).styled_graphemes(Style::new()).map(|it| usize::from(it.symbol.cell_width())).sum()
}

/// Returns the longest start of `text` that fits in `cells`.
fn head(text: &str, cells: usize) -> String {
    let (span, mut used) = (Span::raw(text), 0);
    let fitting = span.styled_graphemes(Style::new()).map(|it| it.symbol).take_while(|symbol| {
        used += usize::from(symbol.cell_width());
        used <= cells
    });
    fitting.collect()
}

/// Cuts `text` to `cells`, and marks a cut with an ellipsis.
pub(super) fn truncate(text: &str, cells: usize) -> String {
    match cells {
        _ if width(text) <= cells => text.to_owned(),
        0 => String::new(),
        _ => head(text, cells - 1) + "…",
    }
}

/// Breaks `text` at spaces into lines of at most `cells`. A longer word gets a line of its own.
pub(super) fn wrap(text: &str, cells: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if width(line) + width(word) < cells => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}
