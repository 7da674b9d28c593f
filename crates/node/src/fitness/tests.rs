//! Tests of the judgment, on a model of nodes that probe each other.

use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Node `n` has the index `n`.
struct Model {
    nodes: Vec<Fitness>,
    rounds: Vec<Round>,
    cpu: Vec<CpuUse>,
    now: Instant,
}

impl Model {
    fn new(count: u64) -> Model {
        let node = |me| {
            let mut fitness = Fitness::new(NodeId(me), me + 1);
            fitness.set_peers(&(0..count).filter(|peer| *peer != me).map(NodeId).collect());
            fitness
        };
        let mut model = Model {
            nodes: (0..count).map(node).collect(),
            rounds: vec![Round::default(); count as usize],
            cpu: vec![CpuUse { used_percent: 1, quota_percent: None, is_saturated: false }; count as usize],
            now: Instant::now(),
        };
        model.run(6, |_, _| Some(1));
        model
    }

    /// Runs for some seconds. `round_trip` maps a link, lower node first, and the number of the round to milliseconds.
    fn run(&mut self, seconds: u64, round_trip: impl Fn([usize; 2], u64) -> Option<u64>) -> &mut Model {
        for round in 0..seconds * 1_000_000 / micros(caps::PROBE_INTERVAL) {
            self.now += caps::PROBE_INTERVAL;
            for from in 0..self.nodes.len() {
                for to in 0..self.nodes.len() {
                    let (peer, sent) = (NodeId(to as u64), self.nodes[to].observations().clone());
                    match round_trip([from.min(to), from.max(to)], round) {
                        Some(took) => self.nodes[from].record_response(peer, ms(took), Some(sent), self.now),
                        None => self.nodes[from].record_lost_probe(peer),
                    }
                }
                self.nodes[from].record_cpu(self.cpu[from], self.now);
                self.nodes[from].judge(self.rounds[from], self.now);
            }
        }
        self
    }

    fn codes(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.problem().unwrap_or_default().code).collect()
    }

    fn was_never_unfit(&self, node: usize) -> bool {
        self.nodes[node].status(self.now).probation_us == 0
    }
}

fn first_is_lossy([low, _]: [usize; 2], round: u64) -> Option<u64> {
    Some(if low == 0 && round.is_multiple_of(2) { 220 } else { 1 })
}

fn first_is_far([low, _]: [usize; 2], _: u64) -> Option<u64> {
    Some(if low == 0 { 60 } else { 2 })
}

#[tokio::test]
async fn only_the_sick_node_is_unfit() {
    assert_eq!(Model::new(3).run(6, first_is_lossy).codes(), ["network_unstable", "", ""]);
    assert_eq!(Model::new(5).run(6, first_is_lossy).codes(), ["network_unstable", "", "", "", ""]);
    let mut model = Model::new(3);
    model.rounds[0].delay = ms(90);
    assert_eq!(model.run(4, first_is_lossy).codes(), ["starved", "", ""]);
    assert!(model.nodes[0].delays_callers());
    assert_eq!(model.nodes[1].successors(), [NodeId(2)]);
    model.rounds[0] = Round { latest_sync: ms(60), ..Round::default() };
    assert_eq!(model.run(6, |_, _| Some(1)).codes(), ["disk_slow", "", ""]);
}

#[tokio::test]
async fn unstable_node_stays_unfit_until_nearly_all_probes_are_timely() {
    let rarely = |[low, _]: [usize; 2], round: u64| Some(if low == 0 && round.is_multiple_of(8) { 220 } else { 1 });
    let mut model = Model::new(3);
    assert_eq!(model.run(9, rarely).codes()[0], "");
    assert_eq!(model.run(6, first_is_lossy).run(9, rarely).codes()[0], "network_unstable");
    assert_eq!(model.run(6, |_, _| Some(1)).codes()[0], "");
    assert_eq!(model.nodes[0].advice(model.now).unwrap().code, "probation");
}

#[tokio::test]
async fn survivor_of_all_others_does_not_blame_itself() {
    assert!(Model::new(3).run(9, |_, _| None).was_never_unfit(0));
}

#[tokio::test]
async fn trouble_of_all_nodes_makes_none_unfit() {
    let mut model = Model::new(3);
    model.rounds.fill(Round { delay: ms(90), latest_sync: ms(400), longest_recent_sync: ms(400), ..Round::default() });
    model.run(9, |_, round| Some(150 + round % 2 * 300));
    assert!((0..3).all(|node| model.was_never_unfit(node)));
}

#[tokio::test]
async fn overloaded_leader_is_not_starved_unless_its_peers_get_much_more_cpu() {
    for (used_percent, quotas, code) in
        [(95, [None; 3], ""), (10, [Some(10); 3], ""), (10, [Some(10), None, None], "starved")]
    {
        let mut model = Model::new(3);
        model.cpu = quotas.map(|quota_percent| CpuUse { used_percent: 1, quota_percent, is_saturated: false }).into();
        model.cpu[0] = CpuUse { used_percent, quota_percent: quotas[0], is_saturated: true };
        model.rounds[0].delay = ms(90);
        assert_eq!(model.run(9, first_is_lossy).codes(), [code, "", ""], "{quotas:?}");
    }
}

#[tokio::test]
async fn both_ends_of_a_broken_link_give_way_to_the_third_node_and_call_through_it() {
    let mut model = Model::new(3);
    assert_eq!(model.run(4, |link, _| (link != [0, 1]).then_some(1)).codes(), ["link_down", "link_down", ""]);
    assert_eq!([1, 2].map(|peer| model.nodes[0].detour(NodeId(peer))), [Some(NodeId(2)), None]);
    assert_eq!(model.nodes[0].successors(), [NodeId(2)]);
    assert_eq!(model.run(6, |_, _| Some(1)).nodes[0].detour(NodeId(1)), None);
}

#[tokio::test]
async fn stalled_link_of_a_lossy_node_does_not_count_against_its_other_end() {
    let mut model = Model::new(3);
    model.run(6, |link, round| if link == [0, 1] { None } else { first_is_lossy(link, round) });
    assert_eq!(model.codes(), ["network_unstable", "", ""]);
}

#[tokio::test]
async fn restart_makes_no_node_unfit() {
    let mut model = Model::new(3);
    model.run(5, |[low, _], _| (low != 0).then_some(1));
    assert!(!model.nodes[1].is_responsive(NodeId(0)));
    model.nodes[0] = Fitness::new(NodeId(0), 99);
    model.nodes[0].set_peers(&[NodeId(1), NodeId(2)].into());
    model.run(5, |link, round| (link != [0, 1] || round > 3).then_some(1));
    assert!((0..3).all(|node| model.was_never_unfit(node)));
}

#[tokio::test]
async fn distant_node_gets_advice_unless_it_is_the_best_of_the_leader_zone() {
    for (zone, code) in [(0, "distant"), (1, ""), (2, "distant")] {
        let mut model = Model::new(3);
        model.rounds[..zone].fill(Round { is_in_leader_zone: true, ..Round::default() });
        assert_eq!(model.run(9, first_is_far).codes(), [code, "", ""], "{zone} nodes in the zone");
        assert_eq!(model.nodes[0].warning(), None);
    }
}

#[tokio::test]
async fn step_to_a_longer_round_trip_is_never_a_warning() {
    let mut model = Model::new(3);
    for second in 1..=9 {
        assert_eq!(model.run(1, first_is_far).nodes[0].warning(), None, "after {second} s");
    }
    assert_eq!(model.codes(), ["distant", "", ""]);
}

#[tokio::test]
async fn unsupported_round_trip_gets_advice_with_settings() {
    let mut model = Model::new(3);
    assert_eq!(model.run(6, |_, _| Some(150)).nodes[0].advice_on_distance(ms(200)), None);
    let advice = model.run(6, |_, _| Some(280)).nodes[0].advice_on_distance(ms(200)).unwrap();
    assert!(advice.remedy.contains("min_ms = 600` and `raft.election_max_ms = 1500"), "{advice}");
}

#[tokio::test]
async fn probation_doubles_with_each_relapse_and_decays() {
    let (mut probation, mut now) = (Probation::default(), Instant::now());
    let lengths = [0, 1, 30, 30, 30, 30, 30, 30, 1_800, 6_000].map(|pause| {
        now += Duration::from_secs(pause);
        probation.record_trouble(now);
        probation.remaining(now).as_secs()
    });
    assert_eq!(lengths, [10, 10, 20, 40, 80, 160, 300, 300, 80, 10]);
}
