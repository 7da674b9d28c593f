//! Tests of the rates, and snapshots of the screen in `golden/`.
//!
//! Regenerate the snapshots with `QUORATE_BLESS=1 cargo test -p quorate-cli --lib top`.

use std::path::Path;
use std::time::Duration;

use quorate_client::admin::{Activity, TopKeys};
use quorate_proto::v1;
use quorate_proto::v1::node_report::Report::{Activity as Counters, Problem};
use ratatui::buffer::{Buffer, CellWidth as _};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::Rect;
use ratatui::style::Color;

use super::controls::{Action, Controls, PAGES};
use super::rates::{Meter, Point};
use super::state::{State, Timing, Update};
use super::{Report, format, screen};
use crate::exit::{Code, Failure};
use crate::output::View as _;
use crate::views::fixtures::{kill, status, view, warn};

const SECOND: Duration = Duration::from_secs(1);
/// Each policy's name, and its grants and denials per node and second.
const POLICIES: [(&str, u64, u64); 5] = [
    ("per-user", 4_000, 90),
    ("login", 3, 11),
    ("search-by-customer-and-region", 700, 0),
    ("trial", 60, 8),
    ("idle", 0, 0),
];

/// Three nodes under a load that rises and falls, and the state of a `top` that watches them.
struct Watched {
    state: State,
    nodes: Vec<v1::NodeActivity>,
    status: v1::ClusterStatusResponse,
}

fn process(process: u64) -> v1::NodeActivity {
    let policy = |policy| v1::PolicyActivity { policy, latency: vec![0; 4], ..Default::default() };
    v1::NodeActivity {
        process,
        resident_bytes: 48 << 20,
        latency_bounds_us: vec![100, 1_000, 10_000],
        policies: (1..=4).map(policy).collect(),
        ..Default::default()
    }
}

fn activity(reports: impl IntoIterator<Item = v1::node_report::Report>) -> Activity {
    let label = |(id, (name, ..)): (u32, (&str, u64, u64))| {
        let mode = if name == "trial" { v1::Mode::Shadow } else { v1::Mode::Enforce };
        v1::PolicyLabel { id, name: name.into(), mode: mode.into() }
    };
    let nodes =
        (1..).zip(reports).map(|(id, report)| v1::NodeReport { id, report: Some(report), ..Default::default() });
    Activity::from_proto(v1::ActivityResponse {
        policies: (1..).zip(POLICIES).map(label).collect(),
        nodes: nodes.collect(),
    })
}

fn keys(keys: &[(&str, &str, u64, u64)]) -> Result<TopKeys, Failure> {
    let keys = keys.iter().map(|&(policy, key, checks, denials)| v1::TopKey {
        policy: policy.into(),
        key: key.into(),
        checks,
        denials,
        ..Default::default()
    });
    Ok(TopKeys::from_proto(v1::TopResponse { keys: keys.collect(), window_us: 10_000_000, ..Default::default() }))
}

fn empty_state() -> State {
    State::new(Timing { interval: SECOND, window: 10 * SECOND })
}

impl Watched {
    fn for_seconds(seconds: u64) -> Watched {
        let status = status(3, &[&[1, 2, 3], &[2, 1, 3], &[2, 3, 1]]);
        let mut watched = Watched { state: empty_state(), nodes: (1..=3).map(process).collect(), status };
        watched.run(seconds);
        watched
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.state.now += SECOND;
            let load = 3 + (self.state.now.as_secs() % 12).abs_diff(6);
            for node in &mut self.nodes {
                (node.uptime_us, node.cpu_us) = (node.uptime_us + 1_000_000, node.cpu_us + 20_000 * load);
                for (policy, (name, granted, denied)) in node.policies.iter_mut().zip(POLICIES) {
                    policy.allowed += granted * load / 6;
                    *(if name == "trial" { &mut policy.shadow_denied } else { &mut policy.denied }) +=
                        denied * load / 6;
                    policy.latency[1] += granted;
                    policy.latency[2] += granted * load / 400;
                }
            }
            let is_up = |id| self.status.nodes.iter().any(|node| node.id == id && node.reachable);
            let report = |(id, node): (u64, &v1::NodeActivity)| {
                if is_up(id) { Counters(node.clone()) } else { Problem("connection refused".into()) }
            };
            self.state.apply(Update::Activity(Ok(activity((1..).zip(&self.nodes).map(report)))));
            self.state.apply(Update::Status(Ok(view(self.status.clone()))));
            let (crawler, login) =
                (("per-user", "crawler-7", 9_150, 2_700), ("login", "2001:db8:85a3::8a2e:370", 335, 330));
            self.state.apply(Update::HotKeys(keys(&[crawler, ("per-user", "alice", 1_204, 0), login])));
            self.state.apply(Update::DeniedKeys(keys(&[crawler, login, ("trial", "bob", 9, 4)])));
        }
    }

    fn lose_contact(&mut self, seconds: u64) {
        fn lost<T>() -> Result<T, Failure> {
            Err(Failure::new(Code::Unreachable, "no node can be reached (a:7600: connection refused)"))
        }
        for _ in 0..seconds {
            self.state.now += SECOND;
            for update in
                [Update::Status(lost()), Update::Activity(lost()), Update::HotKeys(lost()), Update::DeniedKeys(lost())]
            {
                self.state.apply(update);
            }
        }
    }
}

fn draw(state: &State, controls: &mut Controls, (width, height): (u16, u16), color: bool) -> Buffer {
    let mut buffer = Buffer::empty(Rect::new(0, 0, width, height));
    screen::draw(state, controls, color, &mut buffer);
    buffer
}

/// Returns the screen's text after the `keys` have been pressed.
fn text(state: &State, size: (u16, u16), keys: &[KeyCode]) -> String {
    let mut controls = Controls::default();
    let mut buffer = draw(state, &mut controls, size, true);
    for key in keys {
        controls.press((*key).into());
        buffer = draw(state, &mut controls, size, true);
    }
    let line = |cells: &[ratatui::buffer::Cell]| {
        let (mut line, mut at) = (String::new(), 0);
        while let Some(cell) = cells.get(at) {
            line += cell.symbol();
            at += usize::from(cell.symbol().cell_width().max(1));
        }
        format!("{}\n", line.trim_end())
    };
    buffer.content.chunks(size.0.into()).map(line).collect()
}

fn assert_golden(name: &str, shown: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/top/golden/{name}.txt"));
    if std::env::var_os("QUORATE_BLESS").is_some() {
        std::fs::write(&file, shown).unwrap();
    }
    let golden = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(golden == shown, "{name} differs; if the new screen is correct, rerun with QUORATE_BLESS=1:\n{shown}");
}

#[test]
fn healthy_cluster_fits_small_and_large_screens() {
    let state = Watched::for_seconds(40).state;
    for size in [(80, 24), (140, 36), (50, 20), (30, 8)] {
        assert_golden(&format!("healthy-{}x{}", size.0, size.1), &text(&state, size, &[]));
    }
}

#[test]
fn lost_node_is_a_problem_and_its_restart_is_no_spike() {
    let mut watched = Watched::for_seconds(24);
    let healthy = watched.status.clone();
    kill(&mut watched.status, 3);
    watched.run(3);
    assert_golden("node-lost", &text(&watched.state, (80, 24), &[]));
    assert_golden("problems-page", &text(&watched.state, (80, 12), &[KeyCode::Char('6')]));

    // The new process has counted more than the old one by the time it is first seen.
    watched.nodes[2].process = 9;
    watched.nodes[2].policies[0].allowed *= 100;
    watched.status = healthy;
    watched.run(3);
    let rates = watched.state.history(quorate_core::PolicyId(1)).flatten().map(|point| point.granted_per_second);
    assert_eq!(rates.fold(0.0, f64::max), 18_000.0);
}

#[test]
fn lost_cluster_is_marked_as_stale_and_leaves_a_gap() {
    let mut watched = Watched::for_seconds(20);
    watched.lose_contact(3);
    assert_golden("cluster-lost", &text(&watched.state, (80, 24), &[]));
    watched.run(3);
    assert_golden("cluster-back", &text(&watched.state, (80, 9), &[KeyCode::Char('2')]));
}

#[test]
fn answers_that_hang_make_the_data_stale() {
    let mut state = Watched::for_seconds(3).state;
    state.now += 4 * SECOND;
    assert!(!text(&state, (80, 24), &[]).contains("stale"));
    state.now += 2 * SECOND;
    let shown = text(&state, (80, 24), &[]);
    assert!(shown.contains("NO CONTACT for 6s") && shown.matches("(stale: 6s old)").count() == 5, "{shown}");
}

#[test]
fn failed_feeds_are_shown_with_their_error() {
    fn failed<T>() -> Result<T, Failure> {
        Err(Failure::new(Code::Conflict, "the node serves no calls yet; retry in a moment"))
    }
    let mut state = empty_state();
    let status = Update::Status(Ok(view(status(3, &[&[1, 2, 3]]))));
    for update in [status, Update::Activity(failed()), Update::HotKeys(failed()), Update::DeniedKeys(failed())] {
        state.apply(update);
    }
    assert_golden("failed-feeds", &text(&state, (80, 24), &[]));
    state.apply(Update::Activity(Ok(activity([Counters(process(1)), Problem("unknown call".into())]))));
    assert!(text(&state, (80, 24), &[]).contains("* the rates omit n2: unknown call"));
}

#[test]
fn text_from_users_is_escaped_and_keeps_its_column() {
    let mut watched = Watched::for_seconds(2);
    let texts = [
        "\u{1b}[2J\u{1b}]0;x\u{7}",
        "two\nlines",
        "\u{202e}txet",
        "顧客顧客顧客顧客顧客顧客顧客顧客",
        &"k".repeat(1024),
    ];
    watched.state.apply(Update::HotKeys(keys(&texts.map(|key| ("api", key, 10, 0)))));
    assert_golden("escaped", &text(&watched.state, (80, 14), &[KeyCode::Char('3')]));

    watched.status.name = texts[0].into();
    warn(&mut watched.status.nodes[0], &texts[..3].concat(), "");
    watched.status.nodes[1].zone = texts[0].into();
    watched.state.apply(Update::Status(Ok(view(watched.status))));
    watched.state.denied_keys.value = None;
    watched.state.apply(Update::DeniedKeys(Err(Failure::failed(texts[0]))));
    let shown = text(&watched.state, (250, 40), &[]);
    assert_eq!(shown.matches("\\u001b[2J").count(), 5, "{shown}");
    assert_eq!(quorate_core::text::escape::lines(&shown), shown);
}

#[test]
fn every_page_draws_at_every_size_and_without_color() {
    let mut watched = Watched::for_seconds(3);
    kill(&mut watched.status, 3);
    watched.run(1);
    let sizes = [0, 1, 2, 3, 9, 72].into_iter().flat_map(|width| [0, 1, 2, 5, 28].map(|height| (width, height)));
    for (size, (page, _)) in sizes.flat_map(|size| PAGES.map(|page| (size, page))) {
        let buffer = draw(&watched.state, &mut Controls { page, scroll: 2, ..Controls::default() }, size, false);
        assert!(buffer.content.iter().all(|cell| (cell.fg, cell.bg) == (Color::Reset, Color::Reset)));
    }
    let colored = draw(&watched.state, &mut Controls::default(), (80, 24), true);
    assert!(colored.content.iter().any(|cell| cell.fg == Color::Red));
}

#[test]
fn keys_sort_scroll_and_quit() {
    let state = Watched::for_seconds(5).state;
    let first_row = |keys: &[KeyCode]| {
        let shown = text(&state, (80, 6), &[&[KeyCode::Tab], keys].concat());
        shown.lines().nth(3).unwrap().split_whitespace().next().unwrap().to_owned()
    };
    let sort = KeyCode::Char('s');
    assert_eq!(first_row(&[]), "per-user");
    assert_eq!(first_row(&[sort, KeyCode::Down]), "login");
    assert_eq!(first_row(&[sort, sort, sort]), "idle");
    assert_eq!(first_row(&[KeyCode::PageDown]), "trial");
    assert_eq!(first_row(&[KeyCode::End, KeyCode::Down, KeyCode::Up]), "trial");
    for key in [KeyCode::Char('q').into(), KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL)] {
        assert_eq!(Controls::default().press(key), Action::Quit);
    }
}

#[test]
fn one_interval_prints_as_text_and_json() {
    let report = Report(Watched::for_seconds(3).state);
    assert_golden("once", &report.table());
    let json = serde_json::to_value(&report).unwrap();
    let expected = r#"{"name": "login", "granted_per_second": 9.0, "denied_per_second": 33.0,
        "shadow_denied_per_second": 0.0, "p50_us": 550, "p99_us": 991}"#;
    assert_eq!(json["policies"][1], serde_json::from_str::<serde_json::Value>(expected).unwrap());
    assert_eq!((&json["healthy"], &json["hot_keys"][0]["checks_per_second"]), (&true.into(), &915.0.into()));
}

#[test]
fn rates_follow_the_clock_of_each_node() {
    let at = |seconds: u64, allowed, latency: &[u64]| {
        let policies = vec![v1::PolicyActivity { policy: 1, allowed, latency: latency.into(), ..Default::default() }];
        Counters(v1::NodeActivity { uptime_us: seconds * 1_000_000, policies, ..process(7) })
    };
    let mut meter = Meter::default();
    let mut measure = |nodes: [_; 2]| meter.measure(activity(nodes)).policies[0].point;
    let point =
        |granted_per_second, p50_us, p99_us| Some(Point { granted_per_second, p50_us, p99_us, ..Point::default() });
    assert_eq!(measure([at(100, 5_000, &[7]), at(5, 0, &[])]), None);
    assert_eq!(measure([at(102, 5_100, &[107]), Problem("down".into())]), point(50.0, Some(50), Some(99)));
    // The second node's increase is spread over the whole time for which it was missing.
    assert_eq!(measure([at(103, 5_100, &[107]), at(15, 100, &[0, 50, 0, 50])]), point(10.0, Some(1_000), Some(10_000)));
    assert_eq!(measure([at(104, 0, &[]), at(15, 900, &[])]), point(0.0, None, None));
}

#[test]
fn numbers_are_short_and_sparklines_tell_zero_from_little_and_from_nothing() {
    assert_eq!(
        [0.0, 0.01, 9.94, 9.96, 999_999.0, 1_234_567.0].map(format::rate),
        ["0", "<0.1", "9.9", "10", "999,999", "1.23M"]
    );
    assert_eq!([999, 1_000, 9_950, 999_499, 999_500].map(format::latency), ["999µs", "1.0ms", "10ms", "999ms", "1.0s"]);
    let values = [Some(1e9), Some(0.0), Some(0.1), None, Some(50.0), Some(100.0)];
    assert_eq!([format::sparkline(&values, 5), format::sparkline(&values[5..], 3)], ["▁▂ ▄▇", "  ▇"]);
}
