//! The chart of a policy's granted and denied checks over time, as inline SVG.

use crate::backtest::series::{Bar, Series};
use crate::human::{count, duration, time};

/// The size of the chart, and the edges of the area for its bars.
const WIDTH: f64 = 980.0;
const HEIGHT: f64 = 230.0;
const LEFT: f64 = 72.0;
const RIGHT: f64 = WIDTH - 32.0;
const TOP: f64 = 12.0;
const BOTTOM: f64 = HEIGHT - 42.0;
/// The least height of a bar that is not empty, so that a few denials stay visible.
const MIN_BAR_HEIGHT: f64 = 1.5;
/// The most labels on the time axis.
const TIME_LABELS: u64 = 9;
const MINUTE_US: u64 = 60_000_000;
const DAY_US: u64 = 24 * 60 * MINUTE_US;

/// Returns the chart of `bars`, which are one policy's intervals of `series`.
pub(super) fn figure(series: &Series, bars: &[Bar]) -> String {
    let highest = bars.iter().map(|bar| bar.granted + bar.denied).max().unwrap_or(0).max(1);
    let step = round_steps().find(|step| step * 4 >= highest).unwrap_or(highest);
    let top = highest.next_multiple_of(step);
    let height = |checks: u64| match checks {
        0 => 0.0,
        _ => (checks as f64 / top as f64 * (BOTTOM - TOP)).max(MIN_BAR_HEIGHT),
    };
    let pitch = (RIGHT - LEFT) / bars.len().max(1) as f64;
    let mut svg = String::new();
    for checks in (0..=top / step).map(|line| line * step) {
        let y = BOTTOM - height(checks);
        svg += &format!(r#"<line x1="{LEFT}" x2="{RIGHT}" y1="{y:.1}" y2="{y:.1}"/>"#);
        svg += &format!(r#"<text x="{}" y="{:.1}" text-anchor="end">{}</text>"#, LEFT - 8.0, y + 4.0, count(checks));
    }
    for (index, bar) in (0..).zip(bars).filter(|(_, bar)| **bar != Bar::default()) {
        let (x, width) = (LEFT + index as f64 * pitch, (pitch * 0.84).min(48.0));
        let at = time((series.start + index * series.width) as i64);
        svg += &format!("\n<g><title>{at}: {} granted, {} denied</title>", count(bar.granted), count(bar.denied));
        let mut y = BOTTOM;
        for (class, checks) in [("granted", bar.granted), ("denied", bar.denied)].into_iter().filter(|part| part.1 > 0)
        {
            let height = height(checks);
            y -= height;
            svg += &format!(r#"<rect class="{class}" x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}"/>"#);
        }
        svg += "</g>";
    }
    format!(
        r#"<figure><figcaption><span><i class="granted"></i>granted</span><span><i class="denied"></i>denied</span>per {}, UTC</figcaption>
<div class="scroll"><svg viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="Granted and denied checks over time">
{svg}
{}</svg></div></figure>
"#,
        duration(series.width),
        time_axis(series, bars.len() as u64, pitch)
    )
}

/// Returns 1, 2, 5, 10, 20, 50 and so on.
fn round_steps() -> impl Iterator<Item = u64> {
    (0..18).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power)))
}

/// Returns labels at round times. The date appears wherever it changes.
fn time_axis(series: &Series, intervals: u64, pitch: f64) -> String {
    let span = intervals * series.width;
    let within_a_day = [1, 2, 5, 10, 15, 30].map(|n| n * 1_000_000).into_iter();
    let within_a_day = within_a_day.chain([1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720].map(|n| n * MINUTE_US));
    let mut steps = [10_000, 50_000, 200_000]
        .into_iter()
        .chain(within_a_day)
        .chain(round_steps().map(|n| n.saturating_mul(DAY_US)));
    let step = steps.find(|step| *step >= series.width && span / step < TIME_LABELS).unwrap_or(span);
    let (mut svg, mut last_date) = (String::new(), String::new());
    let mut at = series.start.next_multiple_of(step);
    while at < series.start + span {
        let x = LEFT + (at - series.start) as f64 / series.width as f64 * pitch;
        let text = time(at as i64);
        let (date, clock) = text.trim_end_matches(" UTC").split_once(' ').unwrap_or_default();
        let clock = &clock[..clock.len().min(if step >= MINUTE_US { "00:00".len() } else { "00:00:00.00".len() })];
        let labels = [(step < DAY_US).then_some(clock), (date != last_date).then_some(date)];
        svg += &format!(r#"<line x1="{x:.1}" x2="{x:.1}" y1="{BOTTOM}" y2="{}"/>"#, BOTTOM + 5.0);
        for (y, label) in [BOTTOM + 19.0, BOTTOM + 35.0].into_iter().zip(labels.into_iter().flatten()) {
            svg += &format!(r#"<text x="{x:.1}" y="{y}" text-anchor="middle">{label}</text>"#);
        }
        (last_date, at) = (date.to_owned(), at + step);
    }
    svg
}
