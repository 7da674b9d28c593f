//! Tests of the judgment, on a model of nodes that probe each other.

use quorate_core::GroupId;

use super::Verdict::{Equal, Needed, Preferred, Worse};
use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Node `n` has the index `n`.
struct Model {
    nodes: Vec<Fitness>,
    rounds: Vec<Round>,
    cpu: Vec<CpuUse>,
    /// The sender and the receiver of a bulk transfer.
    transfer: Option<(usize, usize)>,
    /// The node that cannot call out.
    mute: Option<usize>,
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
            transfer: None,
            mute: None,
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
                    if self.transfer == Some((from, to)) {
                        self.nodes[from].record_transfer(NodeId(to as u64), Some(self.now));
                    }
                    let (peer, sent) = (NodeId(to as u64), self.nodes[to].observations().clone());
                    // The receiver's probes take a connection of their own.
                    let is_receiver = self.transfer == Some((to, from));
                    let took = if is_receiver { Some(1) } else { round_trip([from.min(to), from.max(to)], round) };
                    match took.filter(|_| self.mute != Some(from)) {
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
        self.nodes.iter().map(|node| node.problem().or(node.link_problem()).unwrap_or_default().code).collect()
    }

    /// Returns the successors of `leader` in a shard on `replicas`, as that node ranks them.
    fn successors(&self, leader: usize, replicas: &[u64]) -> Vec<(u64, Verdict)> {
        let replicas = Vec::from_iter(replicas.iter().copied().map(NodeId));
        let successors = self.nodes[leader].ranking().successors(GroupId(1), NodeId(leader as u64), &replicas);
        successors.iter().map(|successor| (successor.node.0, successor.verdict)).collect()
    }

    /// Returns three regions that are 150 ms apart, with the callers beside node 0.
    fn regions() -> Model {
        let mut model = Model::new(3);
        model.rounds[0].is_in_leader_zone = true;
        model.run(9, |_, _| Some(150));
        model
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
async fn leaving_leader_keeps_a_shard_that_only_a_far_slower_node_could_lead() {
    let verdict_of_first = |round_trip: fn([usize; 2], u64) -> Option<u64>| {
        let mut model = Model::new(3);
        model.mute = Some(2);
        let mut ranking = model.run(9, round_trip).nodes[1].ranking();
        let status = |id| quorate_proto::v1::NodeStatus { id, reachable: true, ..Default::default() };
        ranking.update(&status(0), false, false);
        ranking.update(&status(1), true, false);
        let successors = ranking.successors(GroupId(1), NodeId(1), &[0, 1, 2].map(NodeId));
        successors.iter().find(|successor| successor.node == NodeId(0)).unwrap().verdict
    };
    assert_eq!([verdict_of_first(first_is_far), verdict_of_first(|_, _| Some(2))], [Worse, Needed]);
}

#[tokio::test]
async fn only_the_sick_node_is_unfit() {
    assert_eq!(Model::new(3).run(6, first_is_lossy).codes(), ["network_unstable", "", ""]);
    assert_eq!(Model::new(5).run(6, first_is_lossy).codes(), ["network_unstable", "", "", "", ""]);
    let mut model = Model::new(3);
    model.rounds[0].delay = ms(90);
    assert_eq!(model.run(4, first_is_lossy).codes(), ["starved", "", ""]);
    assert!(model.nodes[0].delays_callers());
    assert_eq!(model.successors(1, &[0, 1, 2]), [(2, Equal), (0, Worse)]);
    assert_eq!(model.successors(0, &[0, 1, 2]), [(1, Needed), (2, Needed)]);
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
async fn unstable_node_stays_unfit_if_one_of_its_links_stalls() {
    let mut model = Model::new(3);
    model.run(6, first_is_lossy).run(20, |link, round| first_is_lossy(link, round).filter(|_| link != [0, 2]));
    assert_eq!(model.codes()[0], "network_unstable");
    model.run(9, |link, _| (link != [0, 2]).then_some(1));
    assert!(!model.nodes[0].status(model.now).unfit);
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
    assert_eq!(model.successors(0, &[0, 1, 2]), [(2, Needed), (1, Equal)]);
    assert_eq!(model.successors(2, &[0, 1, 2]), [(0, Worse), (1, Worse)]);
    assert!(model.nodes[0].gives_way() && model.was_never_unfit(0));
    assert_eq!(model.run(6, |_, _| Some(1)).nodes[0].detour(NodeId(1)), None);
    assert_eq!(model.successors(2, &[0, 1, 2]), [(0, Worse), (1, Worse)], "both ends are on probation");
}

#[tokio::test]
async fn calls_take_a_detour_around_a_silent_link_within_a_second_but_not_to_a_silent_node() {
    for (is_node_silent, detour) in [(false, Some(NodeId(2))), (true, None)] {
        let mut model = Model::new(3);
        let is_lost = |link: [usize; 2]| link == [0, 1] || (is_node_silent && link.contains(&1));
        assert_eq!(model.run(1, |link, _| (!is_lost(link)).then_some(1)).nodes[0].detour(NodeId(1)), detour);
    }
}

#[tokio::test]
async fn firewall_counts_against_its_node_and_only_in_the_shards_that_it_holds() {
    let mut model = Model::new(5);
    model.run(15, |[low, high], _| (high != 4 || low == 0 || low == 4).then_some(1));
    assert_eq!(model.codes(), ["", "", "", "", "link_down"]);
    assert!((0..4).all(|node| model.was_never_unfit(node) && model.nodes[node].warning().is_none()));
    assert_eq!(model.successors(1, &[0, 1, 2]), [(0, Equal), (2, Equal)]);
    assert_eq!(model.successors(1, &[0, 1, 4])[0], (0, Needed));
}

#[tokio::test]
async fn follower_that_catches_up_breaks_no_link() {
    // The probes of the leader are late or lost, and those of the third node share a queue with the entries.
    for (of_leader, of_third) in [(Some(700), 1), (None, 1), (Some(1), 160)] {
        let mut model = Model::new(3);
        model.transfer = Some((0, 2));
        let round_trip = |link: [usize; 2], _: u64| match link {
            [0, 2] => of_leader,
            [1, 2] => Some(of_third),
            _ => Some(1),
        };
        assert_eq!(model.run(20, round_trip).codes(), ["", "", ""]);
        assert!(model.successors(0, &[0, 1, 2]).iter().all(|(_, verdict)| *verdict <= Equal));
        model.transfer = None;
        assert_eq!(model.run(13, round_trip).codes()[2], "link_down", "nothing explains the delay any more");
    }
}

#[tokio::test]
async fn slow_disk_moves_leaders_only_if_that_makes_checks_faster() {
    for (sync, condition, verdict) in [
        (60, Condition::Fit, Worse),
        (120, Condition::SuspectDisk, Worse),
        (250, Condition::SlowDisk, Worse),
        (400, Condition::SlowDisk, Needed),
    ] {
        let mut model = Model::regions();
        model.rounds[0] = Round { latest_sync: ms(sync), longest_recent_sync: ms(sync), condition, ..model.rounds[0] };
        model.run(9, |_, _| Some(150));
        assert_eq!(model.successors(0, &[0, 1, 2]), [(1, verdict), (2, verdict)], "{sync} ms");
        assert_eq!(model.was_never_unfit(0), verdict == Worse, "{sync} ms");
        assert_eq!(model.successors(1, &[0, 1, 2]).contains(&(0, Preferred)), verdict == Worse, "{sync} ms");
        assert_eq!(model.nodes[0].advice(model.now).unwrap().code, "disk_slow");
    }
}

#[tokio::test]
async fn leader_beside_the_callers_keeps_its_shards_despite_a_broken_link_to_another_region() {
    let mut model = Model::regions();
    model.run(9, |link, _| (link != [0, 1]).then_some(150));
    assert_eq!(model.codes(), ["link_down", "link_down", ""]);
    assert_eq!(model.successors(0, &[0, 1, 2]), [(2, Worse), (1, Worse)]);
    let control = model.nodes[0].ranking().successors(GroupId::CONTROL, NodeId(0), &[0, 1, 2].map(NodeId));
    assert_eq!((control[0].node, control[0].verdict), (NodeId(2), Needed));
}

#[tokio::test]
async fn successor_of_a_stopping_node_is_fit_and_near_the_callers() {
    let mut model = Model::new(3);
    model.rounds[2].condition = Condition::Unable;
    assert_eq!(model.run(9, first_is_far).successors(2, &[0, 1, 2]), [(1, Needed), (0, Worse)]);
    let mut model = Model::regions();
    model.run(9, |link, _| Some(if link == [0, 2] { 90 } else { 150 }));
    assert_eq!(model.successors(0, &[0, 1, 2]), [(2, Worse), (1, Worse)]);
    assert_eq!(model.successors(2, &[0, 1, 2]), [(0, Preferred), (1, Worse)]);
}

#[tokio::test]
async fn distant_node_gets_no_leadership_although_a_dead_node_hides_its_symptom() {
    let mut model = Model::new(4);
    model.run(30, |link, round| if link[1] == 3 { None } else { first_is_far(link, round) });
    assert_eq!(model.codes()[0], "");
    assert_eq!(model.successors(1, &[0, 1, 2]), [(2, Equal), (0, Worse)]);
}

#[tokio::test]
async fn distant_leader_gives_way_to_the_node_beside_a_follower_that_cannot_call_out() {
    let mut model = Model::new(3);
    model.mute = Some(1);
    model.run(9, |_, _| Some(1));
    assert_eq!(model.successors(0, &[0, 1, 2]), [(2, Equal), (1, Worse)]);
    model.run(9, first_is_far);
    assert!(model.successors(0, &[0, 1, 2]).contains(&(2, Needed)));
    assert!(model.successors(2, &[0, 1, 2]).iter().all(|(_, verdict)| *verdict == Worse));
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
